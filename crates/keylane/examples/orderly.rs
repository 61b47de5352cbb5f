//! A listener modelled on RocketMQ's `MessageListenerOrderly`, with order per key. The steps of a
//! transfer stay uncommitted until its last step. One transfer is rolled back and handled again.
//!
//! `cargo run -p keylane --example orderly`
#![expect(clippy::print_stdout, reason = "an example shows what it does")]

use std::collections::HashMap;
use std::sync::mpsc::{self, Sender};
use std::time::Duration;

use keylane::log::{Log, Record};
use keylane::{BoxError, Consumer, Message, QueueId, listen};
use keylane::{OrderlyContext, OrderlyListener, OrderlyStatus};

const WAIT: Duration = Duration::from_secs(30);

/// A shard's listener, which tracks each transfer's running sum and number of rollbacks.
struct Transfers(HashMap<(QueueId, Vec<u8>), (i64, u32)>, Sender<(String, i64, u32)>);

impl OrderlyListener for Transfers {
    fn consume(&mut self, messages: &[Message], context: &mut OrderlyContext) -> OrderlyStatus {
        context.set_auto_commit(false);
        context.set_suspend_current_queue_time(Duration::from_millis(20));
        let name = messages[0].key().unwrap_or_default(); // A call has messages of one key.
        let (sum, rollbacks) = self.0.entry((context.queue(), name.to_vec())).or_default();
        match messages[0].payload().unwrap_or_default() {
            b"end" => {
                let name = String::from_utf8_lossy(name).into_owned();
                return match self.1.send((name, *sum, *rollbacks)) {
                    Ok(()) => OrderlyStatus::Commit,
                    Err(_) => OrderlyStatus::SuspendCurrentQueueAMoment,
                };
            }
            b"refused once" if *rollbacks == 0 => {
                (*sum, *rollbacks) = (0, 1);
                return OrderlyStatus::Rollback; // Redelivers all steps after 20 ms.
            }
            step => *sum += step.len() as i64,
        }
        OrderlyStatus::Success // Stays uncommitted until Commit or Rollback.
    }

    /// Uncommitted steps are redelivered after a rebalance, and must not be added twice.
    fn on_revoked(&mut self, revoked: QueueId) {
        self.0.retain(|(queue, _), _| *queue != revoked);
    }
}

fn main() -> Result<(), BoxError> {
    env_logger::init_from_env(env_logger::Env::new().default_filter_or("warn"));
    let folder = tempfile::tempdir()?;
    let log = Log::open(folder.path())?;
    log.create_topic("transfers", 2)?;
    let producer = log.producer("transfers")?;
    for step in ["a one", "b two", "a three", "b refused once", "a end", "b end"] {
        let (name, step) = step.split_once(' ').ok_or("name and step")?;
        producer.send(&Record::new().with_key(name).with_payload(step))?;
    }
    let (sender, ends) = mpsc::channel();
    let consumer = Consumer::builder(log.source("transfers", "bank")?)
        .start(listen::per_shard(move |_| Transfers(HashMap::new(), sender.clone())))?;
    let mut ended = [ends.recv_timeout(WAIT)?, ends.recv_timeout(WAIT)?];
    ended.sort();
    println!("{ended:?}; {}", consumer.stop_gracefully(WAIT)?);
    assert_eq!(ended, [("a".to_owned(), 8, 0), ("b".to_owned(), 15, 1)]);
    Ok(())
}
