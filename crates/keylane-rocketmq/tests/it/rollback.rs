//! `Rollback` with auto-commit on, which Java's client acknowledges.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use keylane::{Consumer, Message, OrderlyContext, OrderlyListener, OrderlyStatus, listen};
use keylane_rocketmq::RocketMqSource;

use crate::broker::Put;
use crate::engine::until;
use crate::logs;
use crate::member::{cluster, unsubscribed};

/// Rolls back the first call of offsets 0 and 1.
#[derive(Clone)]
struct RollsBack {
    calls: Arc<Mutex<Vec<u64>>>,
    auto_commit: bool,
}

impl OrderlyListener for RollsBack {
    fn consume(&mut self, messages: &[Message], context: &mut OrderlyContext) -> OrderlyStatus {
        let (mut calls, offset) = (self.calls.lock().unwrap(), messages[0].offset().get());
        let rolls_back = offset < 2 && !calls.contains(&offset);
        calls.push(offset);
        context.set_auto_commit(self.auto_commit);
        context.set_suspend_current_queue_time(Duration::ZERO);
        if rolls_back { OrderlyStatus::Rollback } else { OrderlyStatus::Commit }
    }
}

#[test]
fn an_option_selects_javas_behaviour_and_one_warning_is_logged() {
    logs::capture();
    let (redelivered, acknowledged) = (&[0, 0, 1, 1, 2][..], &[0, 1, 2][..]);
    for (topic, acknowledges, auto_commit, expected, warnings) in [
        ("rollback-default", false, true, redelivered, 1),
        ("rollback-java", true, true, acknowledged, 1),
        ("rollback-per-shard", true, true, acknowledged, 1),
        ("rollback-manual", true, false, redelivered, 0),
    ] {
        let cluster = cluster(1);
        cluster.topic("a", topic, 1);
        (0..3).for_each(|_| _ = cluster.put("a", topic, 0, Put::new("x").with("KEYS", "k")));
        let source = RocketMqSource::new(unsubscribed(&cluster).subscribe(topic, "*")).unwrap();
        let builder = Consumer::builder(source).batch_max(1).commit_count(1);
        let listener = RollsBack { calls: Arc::default(), auto_commit };
        let calls = Arc::clone(&listener.calls);
        let _consumer = if topic == "rollback-per-shard" {
            let listener = listen::per_shard(move |_| listener.clone());
            builder.start(listener.rollback_acknowledges(acknowledges))
        } else {
            let listener = listen::orderly(move |messages, context| {
                listener.clone().consume(messages, context)
            });
            builder.start(listener.rollback_acknowledges(acknowledges))
        };
        until("all are committed", || match cluster.committed("a", "g", topic, 0) {
            Some(3) => Ok(()),
            other => Err(format!("{other:?}")),
        });
        assert_eq!(*calls.lock().unwrap(), expected, "{topic}");
        assert_eq!(logs::count(&[topic, "rollback_acknowledges"]), warnings, "{topic}");
    }
}
