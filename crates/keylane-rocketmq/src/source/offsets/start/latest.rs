//! Notes where the queues end when a consumer starts with `Latest`.
//!
//! The start positions are stored only once the member holds a lock, and messages can arrive until
//! then.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::mpsc::{self, Sender};
use std::time::{Duration, Instant};

use keylane_source::{Position, QueueId};

use super::settling::{bound, run_concurrently};
use crate::client::{Client, now_ms};
use crate::source::Member;
use crate::source::offsets::probe::Bound;

const RETRY_AFTER: Duration = Duration::from_millis(100);

/// The moment that `Latest` refers to.
#[derive(Debug)]
pub(super) struct Latest {
    started_ms: i64,
    /// The ends that the brokers have reported in time.
    ends: HashMap<QueueId, Position>,
}

impl Latest {
    pub(super) fn started_ms(&self) -> i64 {
        self.started_ms
    }

    pub(super) fn end(&self, queue: QueueId) -> Option<Position> {
        self.ends.get(&queue).copied()
    }
}

impl Member {
    /// Looks up the ends of all subscribed queues. Blocks for at most `timeout`.
    pub(crate) fn note_ends(&mut self, timeout: Duration) {
        let started_ms = now_ms();
        let deadline = Instant::now() + timeout;
        let (sender, receiver) = mpsc::channel();
        for (topic, _) in &self.config.subscriptions {
            if timeout.is_zero() || self.group.was_unknown(topic) {
                continue;
            }
            let topic = topic.clone();
            let group = self.config.group.clone();
            let sender = sender.clone();
            let send = move |client: &Client| send_ends(client, &group, &topic, deadline, &sender);
            // Without a thread, the topic's queues start by time.
            drop(self.client.spawn_blocking("rocketmq-start", send));
        }
        drop(sender);
        let next =
            || receiver.recv_timeout(deadline.saturating_duration_since(Instant::now())).ok();
        let ends = std::iter::from_fn(next).collect();
        self.offsets.starts.latest = Some(Arc::new(Latest { started_ms, ends }));
    }
}

fn send_ends(
    client: &Client,
    group: &str,
    topic: &str,
    deadline: Instant,
    sender: &Sender<(QueueId, Position)>,
) {
    let Ok(route) = client.route(topic) else { return };
    let send = |queue| {
        while Instant::now() < deadline {
            match bound(client, group, queue, Bound::End) {
                Ok(end) => {
                    // The receiver is gone if the response came too late.
                    _ = sender.send((queue, end));
                    break;
                }
                Err(error) if error.is_denied() => break,
                Err(_) => std::thread::sleep(RETRY_AFTER),
            }
        }
        Ok(())
    };
    drop(run_concurrently(route.readable(), send));
}
