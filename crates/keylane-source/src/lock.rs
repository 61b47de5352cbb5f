//! Locks on queues, for brokers that have them.

use std::time::Duration;

use crate::{QueueId, SourceError};

/// A broker's lock on a queue: one member of the group holds it, and it expires unless renewed.
///
/// The engine decides when to acquire, renew and release, so that its simulator covers that logic;
/// an adaptor only sends the requests. No call blocks: results arrive as
/// [`SourceEvent::Lock`](crate::SourceEvent::Lock).
///
/// RocketMQ's broker grants such locks (`LOCK_BATCH_MQ`) for 60 s; its client trusts one for 30 s
/// and renews every 10 s.
pub trait QueueLocks {
    /// Returns how long a lock is valid, measured from when it was *requested*. The duration must
    /// be shorter than the broker's own expiry.
    fn lease(&self) -> Duration;

    /// Acquires or renews the locks of these queues. Each queue gets a response with this tag.
    fn acquire(&mut self, queues: &[QueueId], tag: LockTag);

    /// Releases these locks. There is no response: if the request fails, they expire at the broker.
    fn release(&mut self, queues: &[QueueId]);

    /// Leaves the group during a stop that waits for a long call, so that other members take over
    /// each queue as soon as its lock is released. Until the source is closed, it must still renew
    /// the remaining locks, accept their commits, and assign no further queue.
    ///
    /// By default, the member leaves only when the source is closed.
    fn leave_group(&mut self) {}
}

/// Correlates a lock request with its responses, which may arrive out of order. The engine chooses
/// the tag.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LockTag(pub u64);

/// The result of a lock request.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub enum LockReply {
    /// The lock was granted or renewed. It is valid for [`QueueLocks::lease`] from the time of the
    /// request.
    Held,
    /// Another member holds the lock.
    Refused,
    /// A lock that was held is lost: nothing more may be delivered from the queue.
    Lost,
    /// The request failed. A lock that is held stays valid until its lease ends.
    Failed(SourceError),
}
