//! Decides when a queue may have reused its offsets, because its broker has lost messages or its
//! topic was recreated. It has no clock and no I/O.
//!
//! Offsets alone do not show that once producers have refilled them. So the member remembers a
//! *witness*, the newest message that it has seen in the queue. While that message is still at its
//! offset, so are all before it. Before a response counts, the witness is checked in two cases:
//!
//! - After a *disruption*: a failed pull, a lost connection or a new master.
//! - After a silence, in a queue that begins at offset 0. A topic can be recreated while the broker
//!   holds a long poll, and then no request fails.
//!
//! Neither applies if the response's first message was stored right after the witness. A single
//! live message after a silence does not wait for its check: only [its commit](super::verification)
//! does.
//!
//! A witness outlives seeks and the queue's absence from the route, because after a long outage the
//! engine starts again at the committed offset. It ends when another member gets the queue, which
//! inherits it only through a record in the state topic.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use keylane_source::{Position, QueueId};
use parking_lot::Mutex;

use super::decode::MasterId;

/// Recreating and refilling a topic is assumed to take at least this long, and so is a broker's
/// restart. A shorter time would add a request to more pulls of a quiet queue.
const GAP_MIN: Duration = Duration::from_millis(500);

/// Identifies a stored message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Stamp {
    pub(crate) offset: Position,
    pub(crate) stored_ms: i64,
    pub(crate) master: MasterId,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Witness {
    Message(Stamp),
    /// All messages had expired, so the queue began after offset 0.
    Expired,
}

/// The finding that a queue has reused its offsets.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Divergence {
    /// The message that is gone, unless all had expired.
    pub(crate) lost: Option<Stamp>,
    pub(crate) begin: Position,
    pub(crate) end: Position,
}

/// What a pull's response shows.
#[derive(Debug, Clone, Copy)]
pub(super) struct Sighting {
    pub(super) begin: Position,
    pub(super) first: Option<Stamp>,
    /// Whether the response moves the position.
    pub(super) advances: bool,
    /// Whether a long poll has returned one message, which is the queue's last.
    pub(super) is_live: bool,
}

/// What must happen before a response counts.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Check {
    None,
    /// The queue's first message must be at least as old as this one.
    FirstMessage(Stamp),
    /// This message must still be stored.
    Message(Stamp),
    /// The queue was recreated.
    Failed,
}

/// The witness of each queue. The threads that read responses check and update it.
#[derive(Debug, Clone, Default)]
pub(crate) struct Witnesses(Arc<Mutex<HashMap<QueueId, Entry>>>);

#[derive(Debug, Default)]
struct Entry {
    /// The witness, and when it was recorded.
    witness: Option<(Witness, Instant)>,
    /// When a response that moved the position was last accepted.
    advanced_at: Option<Instant>,
    disrupted_at: Option<Instant>,
    /// Pulls that were sent earlier may have read the queue before its offsets were reused.
    forgotten_at: Option<Instant>,
    deferred: Option<Deferred>,
}

/// A check that a delivered message has not waited for.
#[derive(Debug)]
struct Deferred {
    witness: Stamp,
    is_in_flight: bool,
}

impl Witnesses {
    pub(super) fn check(&self, queue: QueueId, sighting: Sighting, now: Instant) -> Check {
        let mut entries = self.0.lock();
        let Some(entry) = entries.get_mut(&queue) else { return Check::None };
        let is_young = sighting.begin == Position::ZERO;
        if let Some(deferred) = &entry.deferred
            && sighting.advances
            && deferred.witness.offset >= sighting.begin
        {
            // The newer witness is the message that has yet to be verified.
            return Check::Message(deferred.witness);
        }
        let stamp = match entry.witness {
            Some((Witness::Message(stamp), _)) => stamp,
            Some((Witness::Expired, _)) if is_young => return Check::Failed,
            _ => return Check::None,
        };
        let was_silent = entry.advanced_at.is_none_or(|at| now >= at + GAP_MIN);
        if stamp.offset < sighting.begin || sighting.first.is_some_and(|first| first.follows(stamp))
        {
            Check::None
        } else if entry.disrupted_at.is_some() {
            Check::Message(stamp)
        } else if !(is_young && was_silent && sighting.advances) {
            Check::None
        } else if sighting.is_live && entry.deferred.is_none() {
            entry.deferred = Some(Deferred { witness: stamp, is_in_flight: false });
            Check::None
        } else {
            Check::FirstMessage(stamp)
        }
    }

    /// Returns whether a delivered message still awaits its check.
    pub(crate) fn has_deferred(&self, queue: QueueId) -> bool {
        self.0.lock().get(&queue).is_some_and(|entry| entry.deferred.is_some())
    }

    /// Returns the witness of the deferred check, unless that check is already in flight.
    pub(super) fn start_deferred(&self, queue: QueueId) -> Option<Stamp> {
        let mut entries = self.0.lock();
        let deferred = entries.get_mut(&queue)?.deferred.as_mut()?;
        let was_in_flight = std::mem::replace(&mut deferred.is_in_flight, true);
        (!was_in_flight).then_some(deferred.witness)
    }

    /// Records the end of a deferred check, which stays due unless it has passed. Returns false if
    /// the `witness` was forgotten meanwhile.
    pub(super) fn end_deferred(&self, queue: QueueId, witness: Stamp, has_passed: bool) -> bool {
        let mut entries = self.0.lock();
        let Some(Entry { deferred, .. }) = entries.get_mut(&queue) else { return false };
        let is_current = deferred.as_ref().is_some_and(|deferred| deferred.witness == witness);
        if is_current {
            *deferred = (!has_passed).then_some(Deferred { witness, is_in_flight: false });
        }
        is_current
    }

    /// Records that the response to a pull that was `sent` at that time has passed its check.
    pub(super) fn accept(&self, queue: QueueId, advances: bool, sent: Instant, now: Instant) {
        let mut entries = self.0.lock();
        let entry = entries.entry(queue).or_default();
        entry.disrupted_at.take_if(|at| *at <= sent);
        if advances {
            entry.advanced_at = Some(now);
        }
    }

    /// Offers a witness from an accepted response. The one with the highest offset stays.
    pub(super) fn offer(&self, queue: QueueId, witness: Witness, sent: Instant, now: Instant) {
        let mut entries = self.0.lock();
        let entry = entries.entry(queue).or_default();
        let is_newer = entry.witness.is_none_or(|(known, _)| known.offset() < witness.offset());
        if is_newer && entry.forgotten_at.is_none_or(|at| at <= sent) {
            entry.witness = Some((witness, now));
        }
    }

    /// Adopts the previous owner's witness, unless this member has its own or has lost the queue
    /// since `locked_at`. The first response checks it, unless it `is_verified`.
    pub(crate) fn inherit(
        &self,
        queue: QueueId,
        stamp: Stamp,
        is_verified: bool,
        locked_at: Instant,
    ) {
        let mut entries = self.0.lock();
        let entry = entries.entry(queue).or_default();
        if entry.witness.is_some() || entry.forgotten_at.is_some_and(|at| at > locked_at) {
            return;
        }
        entry.witness = Some((Witness::Message(stamp), locked_at));
        if !is_verified {
            entry.disrupted_at = Some(locked_at);
        }
    }

    /// Returns the newest message that this member has seen and verified in the queue.
    pub(crate) fn newest(&self, queue: QueueId) -> Option<Stamp> {
        let entries = self.0.lock();
        let entry = entries.get(&queue)?;
        match (&entry.deferred, entry.witness?) {
            (Some(deferred), _) => Some(deferred.witness),
            (None, (Witness::Message(stamp), _)) => Some(stamp),
            (None, (Witness::Expired, _)) => None,
        }
    }

    /// Returns whether to fetch the message before the queue's `end` as the witness. No response
    /// has had it if the member started at the end, or if its filter has skipped that message.
    pub(super) fn lacks_last(&self, queue: QueueId, end: Position, now: Instant) -> bool {
        let Some((witness, at)) = self.0.lock().get(&queue).and_then(|entry| entry.witness) else {
            return true;
        };
        now >= at + GAP_MIN && witness.offset().is_none_or(|offset| offset.get() + 1 < end.get())
    }

    /// Records a disruption of the queues that `is_affected` selects.
    pub(crate) fn disrupt(&self, is_affected: impl Fn(QueueId) -> bool, now: Instant) {
        for (queue, entry) in self.0.lock().iter_mut() {
            if is_affected(*queue) {
                entry.disrupted_at = Some(now);
            }
        }
    }

    /// Returns the witness, if a queue with this `end` has lost it.
    pub(crate) fn lost(&self, queue: QueueId, end: Position) -> Option<Stamp> {
        self.newest(queue).filter(|stamp| end <= stamp.offset)
    }

    pub(super) fn is_disrupted(&self, queue: QueueId) -> bool {
        self.0.lock().get(&queue).is_some_and(|entry| entry.disrupted_at.is_some())
    }

    /// Forgets the witness, because the queue's position no longer depends on it.
    pub(crate) fn forget(&self, queue: QueueId, now: Instant) {
        if let Some(entry) = self.0.lock().get_mut(&queue) {
            *entry = Entry { forgotten_at: Some(now), ..Entry::default() };
        }
    }
}

impl Witness {
    fn offset(self) -> Option<Position> {
        match self {
            Self::Message(stamp) => Some(stamp.offset),
            Self::Expired => None,
        }
    }
}

impl Stamp {
    /// Returns whether the same master stored this message too soon after `earlier` for a
    /// recreation or a restart to lie between them.
    fn follows(self, earlier: Self) -> bool {
        let gap = u128::try_from(self.stored_ms.saturating_sub(earlier.stored_ms));
        self.master == earlier.master && gap.is_ok_and(|gap| gap < GAP_MIN.as_millis())
    }
}
