//! Tracks which queue locks are held, and which are waiting to be released. A state machine without
//! clock or I/O.
//!
//! There are two invariants. A lock is released only after all its lock requests and all commits of
//! its queue have completed. A lock is requested again only after its release has completed.
//! Brokers handle these three kinds of request on different threads, so pipelined requests could
//! run out of order. The next owner could then read an old offset, the broker could keep a lock
//! that no member uses, or this member could trust a lock that it has lost.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use keylane_source::{LockReply, LockTag, QueueId, QueueLocks, SourceError};

/// The engine's lock calls, queued in order until the source executes them.
#[derive(Debug)]
pub(crate) struct LockCalls {
    lease: Duration,
    calls: Vec<LockCall>,
    was_used: bool,
}

#[derive(Debug)]
pub(crate) enum LockCall {
    Acquire(Vec<QueueId>, LockTag),
    Release(Vec<QueueId>),
    LeaveGroup,
}

impl LockCalls {
    pub(crate) fn new(lease: Duration) -> Self {
        Self { lease, calls: Vec::new(), was_used: false }
    }

    /// Returns whether the engine has ever requested a lock.
    pub(crate) fn was_used(&self) -> bool {
        self.was_used
    }

    pub(crate) fn take(&mut self) -> Vec<LockCall> {
        std::mem::take(&mut self.calls)
    }
}

impl QueueLocks for LockCalls {
    fn lease(&self) -> Duration {
        self.lease
    }

    fn acquire(&mut self, queues: &[QueueId], tag: LockTag) {
        self.was_used = true;
        self.calls.push(LockCall::Acquire(queues.to_vec(), tag));
    }

    fn release(&mut self, queues: &[QueueId]) {
        self.calls.push(LockCall::Release(queues.to_vec()));
    }

    fn leave_group(&mut self) {
        self.calls.push(LockCall::LeaveGroup);
    }
}

#[derive(Debug, Default)]
pub(crate) struct LockTable(HashMap<QueueId, Lock>);

#[derive(Debug, Default)]
struct Lock {
    /// When the latest granted request was sent. `None` if the lock is not held.
    granted_at: Option<Instant>,
    /// The number of lock requests in flight.
    requests_in_flight: u32,
    wants_release: bool,
    /// When the unlock request was sent, while it is in flight.
    unlock_sent_at: Option<Instant>,
    /// The tag of a lock request that waits for the unlock to complete.
    wanted: Option<LockTag>,
}

impl Lock {
    fn is_unlocking(&self) -> bool {
        self.unlock_sent_at.is_some()
    }
}

impl LockTable {
    /// Records a request for the lock. Returns `false` if the request must wait until an unlock has
    /// [completed](Self::record_unlock).
    pub(crate) fn start_request(&mut self, queue: QueueId, tag: LockTag) -> bool {
        let lock = self.0.entry(queue).or_default();
        lock.wants_release = false;
        lock.wanted = lock.is_unlocking().then_some(tag);
        lock.requests_in_flight += u32::from(!lock.is_unlocking());
        !lock.is_unlocking()
    }

    /// Records a request that restores a held lock, which the source sends on its own.
    pub(crate) fn restoring(&mut self, queue: QueueId) {
        self.0.entry(queue).or_default().requests_in_flight += 1;
    }

    pub(crate) fn granted_at(&self, queue: QueueId) -> Option<Instant> {
        self.0.get(&queue)?.granted_at
    }

    pub(crate) fn is_used(&self) -> bool {
        !self.0.is_empty()
    }

    /// Records the result of a lock request, and returns the reply for the engine.
    pub(crate) fn record_response(
        &mut self,
        queue: QueueId,
        sent: Instant,
        granted: Result<bool, SourceError>,
    ) -> LockReply {
        let lock = self.0.entry(queue).or_default();
        lock.requests_in_flight = lock.requests_in_flight.saturating_sub(1);
        let held = lock.granted_at.is_some();
        let reply = match granted {
            Ok(true) => {
                lock.granted_at = lock.granted_at.max(Some(sent));
                LockReply::Held
            }
            Ok(false) => {
                lock.granted_at = None;
                if held { LockReply::Lost } else { LockReply::Refused }
            }
            // The broker may have granted the lock despite the error. Keep the entry, so that a
            // later release still sends an unlock request.
            Err(error) => LockReply::Failed(error),
        };
        if lock.requests_in_flight == 0
            && !lock.wants_release
            && matches!(reply, LockReply::Refused)
        {
            self.0.remove(&queue);
        }
        reply
    }

    /// Marks the lock for release.
    pub(crate) fn release(&mut self, queue: QueueId) {
        if let Some(lock) = self.0.get_mut(&queue) {
            lock.wanted = None;
            lock.wants_release = !lock.is_unlocking();
        }
    }

    /// Returns the locks that can be released now, each with the time of its latest grant. The
    /// caller must send their unlock requests, or [record](Self::record_unlock) them as done.
    pub(crate) fn take_releasable(
        &mut self,
        is_busy: impl Fn(QueueId) -> bool,
        now: Instant,
    ) -> Vec<(QueueId, Option<Instant>)> {
        let mut queues = Vec::new();
        for (queue, lock) in &mut self.0 {
            if lock.wants_release && lock.requests_in_flight == 0 && !is_busy(*queue) {
                queues.push((*queue, lock.granted_at));
                *lock = Lock { unlock_sent_at: Some(now), ..Lock::default() };
            }
        }
        queues.sort();
        queues
    }

    /// Records that an unlock has succeeded or failed. Returns the tag of a lock request that was
    /// waiting for it.
    pub(crate) fn record_unlock(&mut self, queue: QueueId) -> Option<LockTag> {
        self.0.remove(&queue)?.wanted
    }

    /// Returns when the latest unlock was sent, if all pending releases are in flight.
    pub(crate) fn unlocks_sent_at(&self) -> Option<Instant> {
        if self.0.values().any(|lock| lock.wants_release) {
            return None;
        }
        self.0.values().filter_map(|lock| lock.unlock_sent_at).max()
    }

    /// Returns whether any release is pending or in flight.
    pub(crate) fn has_pending_release(&self) -> bool {
        self.0.values().any(|lock| lock.wants_release || lock.is_unlocking())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn queue(index: u32) -> QueueId {
        QueueId::on_broker("t", "a", index)
    }

    fn shown(reply: &LockReply) -> &'static str {
        match reply {
            LockReply::Held => "held",
            LockReply::Refused => "refused",
            LockReply::Lost => "lost",
            _ => "failed",
        }
    }

    const TAG: LockTag = LockTag(1);

    fn releasable(locks: &mut LockTable, is_busy: bool) -> Vec<QueueId> {
        let released = locks.take_releasable(|_| is_busy, Instant::now());
        released.into_iter().map(|(queue, _)| queue).collect()
    }

    fn ask(locks: &mut LockTable, granted: Result<bool, SourceError>) -> &'static str {
        locks.start_request(queue(0), TAG);
        shown(&locks.record_response(queue(0), Instant::now(), granted))
    }

    #[test]
    fn a_lock_that_was_held_is_lost_and_one_that_was_not_is_refused() {
        let mut locks = LockTable::default();
        assert_eq!(ask(&mut locks, Ok(false)), "refused");
        assert_eq!(ask(&mut locks, Ok(true)), "held");
        assert_eq!(ask(&mut locks, Err(SourceError::retryable("no answer"))), "failed");
        assert_eq!(ask(&mut locks, Ok(true)), "held");
        assert_eq!(ask(&mut locks, Ok(false)), "lost");
        assert_eq!(ask(&mut locks, Ok(false)), "refused");
    }

    #[test]
    fn a_lock_is_given_back_after_requests_and_commits() {
        let mut locks = LockTable::default();
        ask(&mut locks, Ok(true));
        locks.start_request(queue(0), TAG);
        locks.release(queue(0));
        assert!(releasable(&mut locks, false).is_empty(), "it is being asked for");
        locks.record_response(queue(0), Instant::now(), Ok(true));
        assert!(releasable(&mut locks, true).is_empty(), "its queue is being committed");
        assert!(locks.has_pending_release());
        assert_eq!(releasable(&mut locks, false), [queue(0)]);
        assert!(releasable(&mut locks, false).is_empty(), "once");
        assert!(locks.has_pending_release());
        assert_eq!(locks.record_unlock(queue(0)), None);
        assert!(!locks.has_pending_release());
    }

    #[test]
    fn a_lock_that_is_being_given_back_is_asked_for_again_afterwards() {
        let mut locks = LockTable::default();
        ask(&mut locks, Ok(true));
        locks.release(queue(0));
        assert_eq!(releasable(&mut locks, false), [queue(0)]);
        assert!(!locks.start_request(queue(0), TAG), "not while it is on its way back");
        assert_eq!(locks.record_unlock(queue(0)), Some(TAG), "but then");
        assert!(locks.start_request(queue(0), TAG));
        assert!(matches!(
            locks.record_response(queue(0), Instant::now(), Ok(true)),
            LockReply::Held
        ));

        locks.release(queue(0));
        assert_eq!(releasable(&mut locks, false), [queue(0)]);
        assert!(!locks.start_request(queue(0), TAG));
        locks.release(queue(0));
        assert_eq!(locks.record_unlock(queue(0)), None, "released meanwhile");
        assert!(!locks.has_pending_release());
    }

    #[test]
    fn one_whose_request_failed_may_be_held_and_is_given_back() {
        let mut locks = LockTable::default();
        ask(&mut locks, Err(SourceError::retryable("no answer")));
        locks.release(queue(0));
        assert_eq!(releasable(&mut locks, false), [queue(0)]);
    }

    #[test]
    fn asked_for_again_it_is_kept() {
        let mut locks = LockTable::default();
        ask(&mut locks, Ok(true));
        locks.release(queue(0));
        locks.start_request(queue(0), TAG);
        locks.record_response(queue(0), Instant::now(), Ok(true));
        assert!(releasable(&mut locks, false).is_empty());
    }

    #[test]
    fn one_that_was_never_asked_for_is_not_given_back() {
        let mut locks = LockTable::default();
        locks.release(queue(0));
        assert!(!locks.has_pending_release());
    }
}
