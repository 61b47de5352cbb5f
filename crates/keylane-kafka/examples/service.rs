//! The engine alone on Kafka, with an async listener; `keylane-service` adds settings and probes.
//! `cargo run -p keylane-kafka --example service` consumes the topic `orders` of a local broker.
#![expect(clippy::print_stdout, reason = "a program for the terminal")]

use keylane::kafka::KafkaSource;
use keylane::{BoxError, Consumer, Outcome, listen};

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    env_logger::init_from_env(env_logger::Env::new().default_filter_or("warn"));
    let source = KafkaSource::builder("localhost:9092", "billing").subscribe(["orders"]).build()?;
    let listener = listen::async_handler((), async |message, ()| {
        println!("{message:?}"); // Await your database here.
        Outcome::Done
    });
    let consumer = Consumer::builder(source).stop_on_signal(true).start(listener)?;
    println!("{}", consumer.stopped().await?);
    Ok(())
}
