//! An async listener handles thousands of messages at a time on a few threads, in order per key.
//!
//! `cargo run -p keylane --features tokio --example futures`
#![expect(clippy::print_stdout, reason = "an example prints what it does")]

use std::time::Duration;

use keylane::log::{Log, Record};
use keylane::{BoxError, Consumer, Outcome, listen};

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    env_logger::init_from_env(env_logger::Env::new().default_filter_or("warn"));
    let folder = tempfile::tempdir()?;
    let log = Log::open(folder.path())?;
    log.create_topic("changes", 4)?;
    let producer = log.producer("changes")?;
    let mut batch = producer.batch();
    for n in 0..10_000 {
        let account = format!("account-{}", n % 2_500);
        batch.push(&Record::new().with_key(&account).with_payload(&n.to_string()))?;
    }
    producer.append(&mut batch)?;

    let began = tokio::time::Instant::now();
    let listener = listen::async_handler((), async |message, ()| {
        tokio::time::sleep(Duration::from_millis(50)).await; // A database, or another service.
        if message.payload() == Some(b"9999") {
            println!("{} is the last change", message.offset());
        }
        Outcome::Done
    });
    let consumer =
        Consumer::builder(log.source("changes", "billing")?).start(listener.open_max(2_500))?;
    while consumer.metrics().succeeded < 10_000 {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    println!("10,000 messages of 50 ms each in {:.1?}", began.elapsed());
    println!("{}", consumer.shut_down_gracefully(Duration::from_secs(25)).await?);
    Ok(())
}
