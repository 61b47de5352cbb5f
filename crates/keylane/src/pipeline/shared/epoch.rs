//! The state of one epoch of a queue, shared between the source thread and the shards.
//!
//! An *epoch* is a period in which the consumer reads a queue without interruption. It ends when
//! the queue is reset, lost or revoked. A queue that is read again gets a new `Arc<Epoch>`, tracker
//! and completion pages, so a listener call that finishes late cannot affect the next epoch.
//!
//! | field | written by | read by |
//! | --- | --- | --- |
//! | phase | source thread; a shard that finds the queue's lock expired | shards, before a call |
//! | finished messages and bytes | shards, which only increase them | source thread |
//! | notified flag | shards set it, the source thread clears it | both |
//! | outputs | shards add, the source thread takes | both |
//! | reported losses | listeners that read their cancellation reason | the thread that settles the call |
//! | lease, ceiling, lag | source thread | shards, before a call |
//! | end of the lifted budget | the handle | shards, after a failure |
//! | end of the remainder | source thread | shards, after a failure |
//!
//! The shard's mutex resolves the race between the start of a call and the end of an epoch. A shard
//! reads `phase` and records the call under its mutex. The source thread writes `phase`, then locks
//! each shard. If the shard locks first, the source thread sees the call. Otherwise the shard sees
//! the new phase, and starts no call. So the source thread never misses a running call.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use keylane_source::{Offset, Position, QueueId};

use super::history::FailureHistory;
use super::outputs::Outputs;
use super::readable::Readable;
use super::reported_losses::ReportedLosses;
use super::tenant_progress::TenantProgress;
use super::topic::Topic;
use super::turn::SharedLag;
use super::turnstile::Turnstile;
use crate::sync::{AtomicBool, AtomicU8, AtomicU64, Ordering};

/// One uninterrupted period of consuming a queue: whether calls may start, and how much has
/// finished.
#[derive(Debug)]
pub(crate) struct Epoch {
    pub(crate) queue: QueueId,
    /// The epoch's id, which is unique across all queues. Later epochs have larger numbers.
    pub(crate) number: u64,
    /// The queue's index in the source thread's list of queues.
    pub(crate) slot: usize,
    /// The salt for the key hashes in commit metadata.
    pub(crate) salt: u64,
    /// Whether commit metadata lists messages by their own keys instead of their lanes. See
    /// [`Config::adopt_default_order`](crate::config::Config::adopt_default_order).
    pub(crate) lists_own_keys: bool,
    phase: AtomicU8,
    pub(crate) lag: SharedLag,
    /// The deadline until which the queue's lock or group membership is known to be valid. If there
    /// is a deadline, it is set before the first message is admitted.
    lease: OnceLock<Lease>,
    /// Only the messages below this offset may start. The value is `u64::MAX` unless the queue is
    /// being *levelled*, which means being prepared for its next owner. The shards' mutexes order
    /// accesses.
    ceiling: AtomicU64,
    /// The dead-letter budget does not apply to the messages below this offset. The shards' mutexes
    /// order accesses.
    lifted_end: AtomicU64,
    /// The messages below this offset may use the successes that the budget has forgotten.
    remainder_end: AtomicU64,
    done: FinishedCounters,
    /// The records that listeners have produced, until they are stored.
    pub(crate) outputs: Outputs,
    /// Keeps messages from running until the source thread allows it. Used only during crash
    /// isolation, the search for a message that kills the process.
    pub(crate) turnstile: Turnstile,
    pub(crate) readable: Readable,
    /// The record of the queue's topic, once flow control has looked it up.
    pub(crate) topic: OnceLock<Option<Arc<Topic>>>,
    /// Each tenant's highest finished offset.
    pub(crate) tenants: TenantProgress,
    pub(crate) reported_losses: ReportedLosses,
    /// The failures from the queue's earlier epochs.
    pub(crate) history: Arc<FailureHistory>,
}

/// A deadline that can only be extended, and that shards read without a lock.
#[derive(Debug)]
struct Lease {
    first: Instant,
    extra_nanos: AtomicU64,
}

impl Lease {
    fn new(first: Instant) -> Self {
        Self { first, extra_nanos: AtomicU64::new(0) }
    }

    fn until(&self) -> Instant {
        self.first + Duration::from_nanos(self.extra_nanos.load(Ordering::Relaxed))
    }

    /// Extends the deadline to `until`. Only the source thread calls this, so the update cannot
    /// race.
    fn extend(&self, until: Instant) {
        let extra = until.max(self.until()).duration_since(self.first).as_nanos();
        self.extra_nanos.store(u64::try_from(extra).unwrap_or(u64::MAX), Ordering::Relaxed);
    }
}

/// The counters of finished messages. Every shard writes them, so they have their own cache lines.
#[derive(Debug, Default)]
#[repr(align(128))]
struct FinishedCounters {
    messages: AtomicU64,
    bytes: AtomicU64,
    superseded: AtomicU64,
    is_notified: AtomicBool,
}

/// The phase of an epoch. It only advances, in the order of the variants.
///
/// | phase | `starts_calls` | `keeps_unfinished` | `counts_results` |
/// | --- | --- | --- | --- |
/// | `Open` | yes | yes | yes |
/// | `Expired` | no | no | yes |
/// | `Closing` | no | no | yes |
/// | `Fenced` | no | no | no |
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub(crate) enum Phase {
    Open = 0,
    /// The queue's lock or lease expired before it was renewed. After a lock, the epoch is fenced.
    /// After a lease, it can still move on to `Closing` and commit its results: if a revocation is
    /// pending, or the broker proves that the lease was continuous.
    Expired = 1,
    /// Running calls are awaited, and their results can still be committed.
    Closing = 2,
    /// Nothing that finishes from now on is committed.
    Fenced = 3,
}

impl Phase {
    fn from_bits(bits: u8) -> Self {
        match bits {
            0 => Self::Open,
            1 => Self::Expired,
            2 => Self::Closing,
            _ => Self::Fenced,
        }
    }

    /// Returns whether a call may start, provided that the lease is valid.
    pub(crate) fn starts_calls(self) -> bool {
        match self {
            Self::Open => true,
            Self::Expired | Self::Closing | Self::Fenced => false,
        }
    }

    /// Returns whether the shards keep the epoch's unfinished messages, to run or retry them.
    /// Otherwise they drop these messages, and a later epoch redelivers them.
    pub(crate) fn keeps_unfinished(self) -> bool {
        match self {
            Self::Open => true,
            Self::Expired | Self::Closing | Self::Fenced => false,
        }
    }

    /// Returns whether a running call's result finishes its messages, so that a commit can pass
    /// them. Otherwise the result is stale, and the call may be aborted. In any phase, a result does
    /// not count if its listener has seen that the queue was lost: see `Reply::unless_lost`.
    pub(crate) fn counts_results(self) -> bool {
        match self {
            Self::Open | Self::Expired | Self::Closing => true,
            Self::Fenced => false,
        }
    }

    /// Returns whether the lock or lease has expired, and the epoch is neither resumed nor fenced.
    pub(crate) fn is_expired(self) -> bool {
        self == Self::Expired
    }
}

impl Epoch {
    pub(crate) fn new(queue: QueueId, number: u64, slot: usize, lock: Option<Instant>) -> Self {
        let phase = AtomicU8::new(Phase::Open as u8);
        let lease = lock.map_or_else(OnceLock::new, |until| Lease::new(until).into());
        Self {
            queue,
            number,
            slot,
            salt: 0,
            lists_own_keys: false,
            phase,
            lag: SharedLag::default(),
            lease,
            ceiling: AtomicU64::new(u64::MAX),
            lifted_end: AtomicU64::new(0),
            remainder_end: AtomicU64::new(0),
            done: FinishedCounters::default(),
            outputs: Outputs::default(),
            turnstile: Turnstile::default(),
            readable: Readable::default(),
            topic: OnceLock::new(),
            tenants: TenantProgress::default(),
            reported_losses: ReportedLosses::default(),
            history: Arc::default(),
        }
    }

    pub(crate) fn phase(&self) -> Phase {
        Phase::from_bits(self.phase.load(Ordering::Acquire))
    }

    /// Returns whether the phase allows calls to start. This does not check the lease.
    pub(crate) fn is_open(&self) -> bool {
        Phase::from_bits(self.phase.load(Ordering::Relaxed)).starts_calls()
    }

    /// Advances to `phase`, unless the epoch is already in a later phase.
    pub(crate) fn move_to(&self, phase: Phase) {
        self.phase.fetch_max(phase as u8, Ordering::AcqRel);
    }

    /// Returns whether a call may start now. Must be called under the shard's mutex.
    ///
    /// After its lease has expired, the epoch never starts another call. A shard may have skipped
    /// messages because of the expiry, and a late renewal must not let later messages overtake them.
    pub(crate) fn admits(&self, now: Instant) -> bool {
        if !self.phase().starts_calls() {
            return false;
        }
        match self.lease.get() {
            Some(lease) if lease.until() <= now => {
                self.move_to(Phase::Expired);
                false
            }
            _ => true,
        }
    }

    /// Returns the offset from which no message may start, if the queue is being levelled.
    #[inline]
    pub(crate) fn ceiling(&self) -> Option<u64> {
        Some(self.ceiling.load(Ordering::Relaxed)).filter(|ceiling| *ceiling != u64::MAX)
    }

    #[inline]
    pub(crate) fn is_below_ceiling(&self, offset: Offset) -> bool {
        offset.get() < self.ceiling.load(Ordering::Relaxed)
    }

    /// Lowers the ceiling to `offset`. The ceiling never rises, because lanes that have stopped at
    /// the ceiling are not woken again.
    pub(crate) fn lower_ceiling(&self, offset: u64) {
        self.ceiling.fetch_min(offset, Ordering::Relaxed);
    }

    /// Exempts the messages below `end` from the dead-letter budget, at an operator's request.
    pub(crate) fn lift_budget(&self, end: Position) {
        self.lifted_end.store(end.get(), Ordering::Relaxed);
    }

    pub(crate) fn is_budget_lifted(&self, offset: Offset) -> bool {
        offset.get() < self.lifted_end.load(Ordering::Relaxed)
    }

    /// Makes the unfinished messages below `end` the remainder of a backlog. Returns whether that
    /// has added any.
    pub(crate) fn extend_remainder(&self, end: Position) -> bool {
        let grows = self.remainder_end.load(Ordering::Relaxed) < end.get();
        if grows {
            self.remainder_end.store(end.get(), Ordering::Relaxed);
        }
        grows
    }

    pub(crate) fn is_remainder(&self, offset: Offset) -> bool {
        offset.get() < self.remainder_end.load(Ordering::Relaxed)
    }

    /// Sets or extends the lease.
    pub(crate) fn renew(&self, until: Instant) {
        self.lease.get_or_init(|| Lease::new(until)).extend(until);
    }

    /// Counts finished messages, so that the source thread can release their budget. Returns `true`
    /// if these are the first finished messages since that thread's last check. The caller must
    /// then notify the source thread.
    pub(crate) fn finish(&self, messages: u64, bytes: u64) -> bool {
        self.done.messages.fetch_add(messages, Ordering::Relaxed);
        self.done.bytes.fetch_add(bytes, Ordering::Relaxed);
        // `AcqRel` pairs with the swap in `read_finished`. If the flag was already set, the source
        // thread has yet to clear it, and will see both additions when it does.
        !self.done.is_notified.swap(true, Ordering::AcqRel)
    }

    /// Counts a message that `newest_per_key` has replaced with a newer one. Must be called before
    /// the message's completion bit is set, because setting the bit publishes the count.
    pub(crate) fn supersede(&self) {
        self.done.superseded.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn superseded(&self) -> u64 {
        self.done.superseded.load(Ordering::Relaxed)
    }

    /// Clears the `is_notified` flag, and returns the total messages and bytes finished in this
    /// epoch.
    pub(crate) fn read_finished(&self) -> (u64, u64) {
        self.done.is_notified.swap(false, Ordering::AcqRel);
        (self.done.messages.load(Ordering::Relaxed), self.done.bytes.load(Ordering::Relaxed))
    }
}
