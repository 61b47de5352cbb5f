//! The first program of the README, which needs no broker.
#![expect(clippy::print_stdout, reason = "it stands for a database call")]

use keylane::log::{Log, Record};
use keylane::{Consumer, Message, listen};

// Runs on 64 threads. Ann's changes stay in order, and Bob does not wait for them.
fn apply(change: &Message) -> anyhow::Result<()> {
    println!("{}: {}", change.key_text()?, change.payload_text()?);
    Ok(()) // An error is logged and retried, and only its key waits.
}

fn main() -> anyhow::Result<()> {
    env_logger::init();
    let log = Log::open(std::env::temp_dir().join("keylane-accounts"))?;
    log.ensure_topic("changes", 1)?;
    for (account, amount) in [("ann", "+100"), ("bob", "+50"), ("ann", "-80")] {
        log.producer("changes")?.send(&Record::new().with_key(account).with_payload(amount))?;
    }
    let source = log.source("changes", "billing")?;
    Consumer::builder(source).shards(64).stop_at_end(true).start(listen::handler(apply))?.wait()?;
    Ok(())
}
