//! Counts the invalid messages that wait for a token of the dead-letter budget.
//!
//! A message holds its [`Claim`] until it is finished or dropped, so the counts follow every path
//! by which it can leave a shard. The atomics are relaxed: the budget's lock orders the decisions
//! that hand out tokens, and any other stale value only delays a message until its next check.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64};

use super::topic::Topic;

/// A topic's waiting messages get one call without a token for this many successes. With the turns
/// of their queues, such *rechecks* stay below 5 % of the topic's calls.
const SUCCESSES_PER_RECHECK: u64 = 25;

/// The waiting messages of a topic or of the consumer.
#[derive(Debug, Default)]
pub(crate) struct Waiters {
    waiting: AtomicU32,
    reserved: AtomicU32,
    /// How many have stopped waiting without a dead letter, usually because they have succeeded.
    recovered: AtomicU64,
    /// The number of successes from which the next recheck may run.
    recheck_from: AtomicU64,
}

impl Waiters {
    pub(crate) fn waiting(&self) -> u32 {
        self.waiting.load(Relaxed)
    }

    /// Returns how many have reserved a token for their next call.
    pub(crate) fn reserved(&self) -> u32 {
        self.reserved.load(Relaxed)
    }
}

/// One message's wait for a token.
#[derive(Debug)]
pub(crate) struct Claim {
    topic: Arc<Topic>,
    has_reserved: AtomicBool,
    is_admitted: AtomicBool,
    /// The topic's counts at the message's last failure.
    successes: AtomicU64,
    recovered: AtomicU64,
}

impl Claim {
    pub(crate) fn new(topic: Arc<Topic>) -> Self {
        for waiters in topic.waiters() {
            waiters.waiting.fetch_add(1, Relaxed);
        }
        Self {
            successes: topic.successes().into(),
            recovered: recovered(&topic).into(),
            has_reserved: false.into(),
            is_admitted: false.into(),
            topic,
        }
    }

    /// Keeps a token from other messages, so that one free token wakes only one of them.
    pub(crate) fn reserve(&self) {
        if !self.has_reserved.swap(true, Relaxed) {
            for waiters in self.topic.waiters() {
                waiters.reserved.fetch_add(1, Relaxed);
            }
        }
    }

    /// Ends the reservation, because the message's call has ended.
    pub(crate) fn release(&self) {
        self.successes.store(self.topic.successes(), Relaxed);
        self.recovered.store(recovered(&self.topic), Relaxed);
        if self.has_reserved.swap(false, Relaxed) {
            for waiters in self.topic.waiters() {
                waiters.reserved.fetch_sub(1, Relaxed);
            }
        }
    }

    /// Records that the message is given up, so that the end of its wait is no recovery.
    pub(crate) fn admit(&self) {
        self.is_admitted.store(true, Relaxed);
    }

    /// Returns whether a message of the topic has succeeded since this one last failed.
    pub(crate) fn has_topic_succeeded(&self) -> bool {
        self.topic.successes() > self.successes.load(Relaxed)
    }

    /// Returns whether the topic's successes have earned another recheck, and uses it up if so.
    pub(crate) fn take_recheck(&self) -> bool {
        let successes = self.topic.successes();
        let take = |from| (successes >= from).then_some(successes + SUCCESSES_PER_RECHECK);
        let [of_topic, _] = self.topic.waiters();
        of_topic.recheck_from.try_update(Relaxed, Relaxed, take).is_ok()
    }

    /// Returns whether another waiting message of the topic has recovered since this one last
    /// failed.
    pub(crate) fn has_peer_recovered(&self) -> bool {
        recovered(&self.topic) > self.recovered.load(Relaxed)
    }
}

fn recovered(topic: &Topic) -> u64 {
    let [of_topic, _] = topic.waiters();
    of_topic.recovered.load(Relaxed)
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.release();
        let has_recovered = !self.is_admitted.load(Relaxed);
        for waiters in self.topic.waiters() {
            waiters.waiting.fetch_sub(1, Relaxed);
            waiters.recovered.fetch_add(has_recovered.into(), Relaxed);
        }
    }
}
