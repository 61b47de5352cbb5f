//! The first program of the README, which needs no broker.
#![expect(clippy::print_stdout, reason = "it stands for a database call")]

use keylane::log::{Log, Record};
use keylane::{BoxError, Consumer, Outcome, listen};

fn main() -> Result<(), BoxError> {
    let log = Log::open(std::env::temp_dir().join("keylane-accounts"))?;
    log.ensure_topic("changes", 1)?;
    for (account, amount) in [("ann", "+100"), ("bob", "+50"), ("ann", "-80")] {
        log.producer("changes")?.send(&Record::new().with_key(account).with_payload(amount))?;
    }
    // Runs on 64 threads. Ann's changes stay in order, and Bob does not wait for them.
    let listener = listen::each(|message, _context| {
        println!("{}", str::from_utf8(message.payload().unwrap_or_default())?);
        Ok(Outcome::Done)
    });
    let source = log.source("changes", "billing")?;
    Consumer::builder(source).shards(64).stop_at_end(true).start(listener)?.wait()?;
    Ok(())
}
