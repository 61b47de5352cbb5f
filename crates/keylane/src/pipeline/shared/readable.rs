//! Distinguishes an isolated malformed message from a change of the message format, within an
//! epoch.
//!
//! A malformed message is *followed* once a later message has succeeded: one with a higher offset
//! in the same queue, or with a newer timestamp in another queue of the topic. Older messages prove
//! nothing, because a lagging queue keeps succeeding long after the producer has changed its
//! format. Tombstones prove nothing either, because they have no payload.
//!
//! Being followed is not enough: in a backlog, the later success may precede a temporary fault. A
//! message is *proven* invalid only if a call of the topic has also started and succeeded while the
//! message waited. The proof covers the rest of its *run*: the followed messages up to the queue's
//! next success. Otherwise a long run of invalid messages would need a success for each burst.
//!
//! A later message that the builder's `decodable` accepts is weaker evidence. It counts only for
//! malformed messages that `decodable` rejects. If `decodable` accepts a malformed message, the
//! listener failed on it for a different reason, which may be temporary.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use keylane_source::Message;
use parking_lot::Mutex;

use super::epoch::Epoch;
use crate::config::IsDecodable;

const NO_TIMESTAMP: i64 = i64::MIN;
/// The shortest time between two calls of a queue's waiting messages while none succeeds. One call
/// shows whether the cause has ended, and calling all of them would slow other topics down.
const TURN_INTERVAL: Duration = Duration::from_secs(5);

/// A time that fits into an atomic: the nanoseconds since an origin that all queues share.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Stamp(u64);

impl Stamp {
    pub(crate) fn new(origin: Instant, at: Instant) -> Self {
        Self(u64::try_from(at.saturating_duration_since(origin).as_nanos()).unwrap_or(u64::MAX))
    }
}

/// Calls the builder's `decodable`. A panic counts as `false`.
pub(crate) fn can_decode(is_decodable: &IsDecodable, message: &Message) -> bool {
    catch_unwind(AssertUnwindSafe(|| is_decodable(message))).unwrap_or(false)
}

/// Tracks the newest messages that the listener has processed successfully. The atomics are
/// relaxed, because a stale value only delays a malformed message until its next check.
#[derive(Debug)]
#[repr(align(128))]
pub(crate) struct Readable {
    /// One past the highest offset that has succeeded. The `timestamp` field holds the timestamp of
    /// the message at that offset.
    end: AtomicU64,
    timestamp: AtomicI64,
    /// The newest timestamp of a success in the topic's other queues. The source thread updates it.
    other_queues_timestamp: AtomicI64,
    /// One past the highest offset that `decodable` has accepted.
    decodable_end: AtomicU64,
    /// Whether a malformed message is waiting for a later message to succeed.
    is_awaited: AtomicBool,
    /// The latest start of a successful call in this queue, as a [`Stamp`].
    succeeded_at: AtomicU64,
    /// The same for the whole topic, but without tombstones. The source thread adds the successes
    /// of the other queues.
    worked_at: AtomicU64,
    /// The offsets of the run of invalid messages that the last proof covers.
    run_start: AtomicU64,
    run_end: AtomicU64,
    burst: Mutex<Option<Burst>>,
    last_turn: Mutex<Option<Instant>>,
}

/// The offset and timestamp of a message.
#[derive(Debug, Clone, Copy)]
struct Place {
    offset: u64,
    timestamp: Option<i64>,
}

/// The queue's malformed messages that were dead-lettered without a proof.
#[derive(Debug, Clone, Copy)]
struct Burst {
    messages: u32,
    began_at: Stamp,
    last: Place,
}

impl Default for Readable {
    fn default() -> Self {
        Self {
            end: AtomicU64::new(0),
            timestamp: AtomicI64::new(NO_TIMESTAMP),
            other_queues_timestamp: AtomicI64::new(NO_TIMESTAMP),
            decodable_end: AtomicU64::new(0),
            is_awaited: AtomicBool::new(false),
            succeeded_at: AtomicU64::new(0),
            worked_at: AtomicU64::new(0),
            run_start: AtomicU64::new(0),
            run_end: AtomicU64::new(0),
            burst: Mutex::new(None),
            last_turn: Mutex::new(None),
        }
    }
}

impl Place {
    fn of(message: &Message) -> Self {
        Self { offset: message.offset().get(), timestamp: message.timestamp_ms() }
    }
}

impl Readable {
    /// Records a success. `started` is the start of its call, or `None` if the consumer has not had
    /// a malformed message yet.
    #[inline]
    pub(crate) fn record_success(&self, message: &Message, started: Option<Stamp>) {
        let end = message.offset().get() + 1;
        if end > self.end.load(Ordering::Relaxed) && message.payload().is_some() {
            self.end.fetch_max(end, Ordering::Relaxed);
            self.timestamp.store(message.timestamp_ms().unwrap_or(NO_TIMESTAMP), Ordering::Relaxed);
        }
        if let Some(started) = started {
            self.record_evidence(message, started);
        }
    }

    fn record_evidence(&self, message: &Message, Stamp(started): Stamp) {
        self.succeeded_at.fetch_max(started, Ordering::Relaxed);
        if message.payload().is_none() {
            return;
        }
        self.worked_at.fetch_max(started, Ordering::Relaxed);
        if self.is_in_run(message) {
            self.run_end.fetch_min(message.offset().get(), Ordering::Relaxed);
        }
    }

    /// Returns whether a call of this queue has started after `since`, and succeeded.
    pub(crate) fn has_succeeded_since(&self, Stamp(since): Stamp) -> bool {
        self.succeeded_at.load(Ordering::Relaxed) > since
    }

    fn has_worked_since(&self, Stamp(since): Stamp) -> bool {
        self.worked_at.load(Ordering::Relaxed) > since
    }

    fn is_in_run(&self, message: &Message) -> bool {
        let run = self.run_start.load(Ordering::Relaxed)..self.run_end.load(Ordering::Relaxed);
        run.contains(&message.offset().get())
    }

    /// Returns whether a malformed message is proven invalid, or belongs to the run of one that is.
    /// `waits_since` is when it began to wait for the dead-letter budget.
    pub(crate) fn is_invalid(&self, message: &Message, waits_since: Option<Stamp>) -> bool {
        self.is_followed(message)
            && (self.is_in_run(message)
                || waits_since.is_some_and(|since| self.has_worked_since(since)))
    }

    /// Records that a message which has waited is dead-lettered as [invalid](Self::is_invalid). If
    /// it has its own proof, that now covers the messages after it.
    pub(crate) fn extend_run(&self, message: &Message, waits_since: Stamp) {
        if !self.has_worked_since(waits_since) {
            return;
        }
        let offset = message.offset().get();
        if offset >= self.run_end.swap(u64::MAX, Ordering::Relaxed) {
            self.run_start.store(offset, Ordering::Relaxed);
        } else {
            self.run_start.fetch_min(offset, Ordering::Relaxed);
        }
    }

    /// Returns whether a waiting message may be called now, to test whether the cause has ended.
    pub(crate) fn take_turn(&self, now: Instant) -> bool {
        let mut last = self.last_turn.lock();
        let is_due = last.is_none_or(|at| now >= at + TURN_INTERVAL);
        if is_due {
            *last = Some(now);
        }
        is_due
    }

    pub(crate) fn record_decodable(&self, message: &Message) {
        self.decodable_end.fetch_max(message.offset().get() + 1, Ordering::Relaxed);
    }

    /// Returns whether `decodable` has accepted a later message of the queue.
    pub(crate) fn precedes_decodable(&self, message: &Message) -> bool {
        self.decodable_end.load(Ordering::Relaxed) > message.offset().get() + 1
    }

    pub(crate) fn await_success(&self) {
        self.is_awaited.store(true, Ordering::Relaxed);
    }

    /// Returns whether a malformed message has begun to wait for a later success, and clears the
    /// flag.
    pub(crate) fn take_awaited(&self) -> bool {
        self.is_awaited.swap(false, Ordering::Relaxed)
    }

    /// Returns the timestamp of the successful message with the highest offset.
    fn timestamp(&self) -> Option<i64> {
        let timestamp = self.timestamp.load(Ordering::Relaxed);
        (timestamp != NO_TIMESTAMP).then_some(timestamp)
    }

    fn is_followed(&self, message: &Message) -> bool {
        self.follows(Place::of(message))
    }

    fn follows(&self, place: Place) -> bool {
        let elsewhere = self.other_queues_timestamp.load(Ordering::Relaxed);
        self.end.load(Ordering::Relaxed) > place.offset
            || place.timestamp.is_some_and(|timestamp| elsewhere > timestamp)
    }

    /// Returns how much of the queue's burst is used. A success during the burst renews it, if the
    /// burst's messages or the `next` malformed message are followed.
    pub(crate) fn burst_used(&self, next: &Message) -> u32 {
        let mut burst = self.burst.lock();
        burst.take_if(|burst| {
            self.has_worked_since(burst.began_at)
                && (self.follows(burst.last) || self.is_followed(next))
        });
        burst.map_or(0, |burst| burst.messages)
    }

    /// Counts a malformed message that is dead-lettered without a proof.
    pub(crate) fn use_burst(&self, message: &Message, now: Stamp) {
        let place = Place::of(message);
        let mut burst = self.burst.lock();
        let burst = burst.get_or_insert(Burst { messages: 0, began_at: now, last: place });
        burst.messages += 1;
        if place.offset > burst.last.offset {
            burst.last = place;
        }
    }
}

/// The successes of a topic's queues.
#[derive(Default)]
struct Topic {
    /// The two newest timestamps, each with its queue's slot, so that every queue finds a timestamp
    /// of another queue.
    newest: [Option<(i64, usize)>; 2],
    worked_at: u64,
}

/// Passes each queue's successes on to the other queues of its topic.
pub(crate) fn share<'a>(epochs: impl Iterator<Item = &'a Epoch> + Clone) {
    let mut topics = BTreeMap::<&str, Topic>::new();
    for epoch in epochs.clone() {
        let topic = topics.entry(epoch.queue.topic()).or_default();
        topic.worked_at = topic.worked_at.max(epoch.readable.worked_at.load(Ordering::Relaxed));
        let [first, second] = &mut topic.newest;
        *second = (*second).max(epoch.readable.timestamp().map(|at| (at, epoch.slot)));
        if second > first {
            std::mem::swap(first, second);
        }
    }
    for epoch in epochs {
        let topic = &topics[epoch.queue.topic()];
        epoch.readable.worked_at.fetch_max(topic.worked_at, Ordering::Relaxed);
        let mut newest = topic.newest.iter().flatten();
        if let Some((timestamp, _)) = newest.find(|(_, slot)| *slot != epoch.slot) {
            epoch.readable.other_queues_timestamp.store(*timestamp, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use keylane_source::{Offset, QueueId};

    use super::*;

    fn message(offset: u64) -> Message {
        let message = Message::new(QueueId::new("readable", 0), Offset::new(offset).unwrap());
        message.with_payload("x").with_timestamp_ms(i64::try_from(offset).unwrap())
    }

    #[test]
    fn a_proof_needs_a_later_message_of_the_topic_and_a_success_during_the_wait() {
        let queues = [("readable", 0), ("readable", 1), ("other", 0)];
        let epochs: Vec<_> = (0..)
            .zip(queues)
            .map(|(slot, (topic, index))| Epoch::new(QueueId::new(topic, index), 1, slot, None))
            .collect();
        let is_invalid_after = |queue: usize, offset, started| {
            epochs[queue].readable.record_success(&message(offset), Some(Stamp(started)));
            share(epochs.iter());
            [100, 300].map(|at| epochs[0].readable.is_invalid(&message(at), Some(Stamp(10))))
        };
        assert_eq!(is_invalid_after(1, 200, 9), [false, false], "it preceded the wait");
        assert_eq!(is_invalid_after(2, 400, 11), [false, false], "it is of another topic");
        assert_eq!(is_invalid_after(1, 50, 11), [true, false]);
    }

    #[test]
    fn a_proof_covers_its_run_up_to_the_next_success() {
        let queue = Readable::default();
        let covered = || [10, 30, 70].map(|offset| queue.is_invalid(&message(offset), None));
        queue.record_success(&message(100), Some(Stamp(2)));
        queue.extend_run(&message(20), Stamp(2));
        assert_eq!(covered(), [false; 3]);
        queue.extend_run(&message(20), Stamp(1));
        assert_eq!(covered(), [false, true, true]);
        queue.record_success(&message(50), Some(Stamp(3)));
        assert_eq!(covered(), [false, true, false]);
    }

    #[test]
    fn older_messages_do_not_renew_the_burst() {
        let queue = Readable::default();
        queue.use_burst(&message(100), Stamp(5));
        queue.record_success(&message(99), Some(Stamp(6)));
        assert_eq!(queue.burst_used(&message(101)), 1);
        queue.record_success(&message(102), Some(Stamp(4)));
        assert_eq!(queue.burst_used(&message(103)), 0);
    }
}
