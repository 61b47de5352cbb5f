//! The README's async listener on Kafka.
#![expect(clippy::print_stdout, reason = "it stands for a database call")]

use keylane::kafka::KafkaSource;
use keylane::{Consumer, Message, listen};

#[derive(Clone)]
struct Pool; // Your connection pool or client.

async fn bill(order: Message, _pool: Pool) -> anyhow::Result<()> {
    println!("{order:?}"); // Your async work: one future per key at a time.
    Ok(())
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    env_logger::init();
    let source = KafkaSource::builder("localhost:9092", "billing").subscribe(["orders"]).build()?;
    let listener = listen::async_handler(Pool, bill).open_max(32); // Your pool's size.
    let consumer = Consumer::builder(source).stop_on_signal(true).start(listener)?;
    println!("{}", consumer.stopped().await?);
    Ok(())
}
