//! The README's blocking listener on RocketMQ.
#![expect(clippy::print_stdout, reason = "it stands for a database call")]

use keylane::rocketmq::{Config, KeyFrom, RocketMqSource};
use keylane::{Consumer, Message, listen};

fn bill(order: &Message) -> anyhow::Result<()> {
    println!("{order:?}"); // Your blocking work.
    Ok(())
}

fn main() -> anyhow::Result<()> {
    env_logger::init();
    let config = Config::new(["localhost:9876"], "billing")
        .subscribe("orders", "*")
        .key(KeyFrom::Keys) // KEYS holds the entity's id, such as an order number.
        .state_topic("billing-state"); // Stores what is finished, so a deploy repeats nothing.
    let source = RocketMqSource::new(config)?;
    let consumer = Consumer::builder(source).shards(64).start(listen::handler(bill))?;
    let stopper = consumer.stopper();
    ctrlc::set_handler(move || stopper.interrupt())?;
    println!("{}", consumer.wait()?);
    Ok(())
}
