//! The README's blocking listener on RocketMQ.
#![expect(clippy::print_stdout, reason = "it stands for a database call")]

use keylane::rocketmq::{Config, RocketMqSource};
use keylane::{BoxError, Consumer, Outcome, listen};

fn main() -> Result<(), BoxError> {
    env_logger::init_from_env(env_logger::Env::new().default_filter_or("warn"));
    let config = Config::new(["localhost:9876"], "billing")
        .subscribe("orders", "*")
        .state_topic("billing-state"); // Stores what is finished, so a deploy repeats nothing.
    let listener = listen::each(|message, _context| {
        println!("{message:?}"); // Your blocking work. An error is retried, and its key waits.
        Ok(Outcome::Done)
    });
    let consumer = Consumer::builder(RocketMqSource::new(config)?).shards(64).start(listener)?;
    let stopper = consumer.stopper();
    ctrlc::set_handler(move || stopper.stop_gracefully())?;
    println!("{}", consumer.wait()?);
    Ok(())
}
