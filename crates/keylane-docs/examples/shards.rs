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
    let builder = Consumer::builder(RocketMqSource::new(config)?).shards(64);
    let consumer = builder.stop_on_signal(true).start(listen::handler(bill))?;
    println!("{}", consumer.wait()?);
    Ok(())
}
