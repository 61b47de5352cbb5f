//! Acquires and renews a queue's lock, for brokers that have queue locks. The broker grants a lock
//! for a lease period. To be safe, this module counts that period from the time of the request.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use keylane_source::advice::Symptom;
use keylane_source::{LockReply, LockTag, SourceError};

use super::{Queue, State, WaitsFor};
use crate::observer::Event;
use crate::pipeline::pull::commit::Commits;
use crate::pipeline::pull::context::StepContext;

/// A lock is requested again this long after a refusal or a failure.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The lock of one queue, and the requests for it.
#[derive(Debug, Default)]
pub(crate) struct QueueLock {
    /// The lock's state. `None` if it is neither held nor requested.
    wanted: Option<Wanted>,
    /// The requests in flight, oldest first. Responses may arrive in any order, and losing the lock
    /// invalidates all requests.
    requests: VecDeque<(LockTag, Instant)>,
    /// When the broker first refused the lock after it last granted it. A failed request leaves
    /// this unchanged.
    refused_at: Option<Instant>,
    /// Whether the lock was lost before any message had finished while it was held.
    was_unused: bool,
    at_broker: AtBroker,
}

/// What the broker may have on record for this member. Its record outlasts the lease, and keeps the
/// next owner waiting until it is released.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum AtBroker {
    /// The broker has no lock of this member, or that lock is left to expire.
    #[default]
    Nothing,
    MayBeHeld,
    /// The queue is no longer read, but its last commit is still in flight.
    ReleaseAfterCommit,
}

/// A lock that is held or has been requested.
#[derive(Debug, Clone, Copy)]
struct Wanted {
    /// When the lock expires. `None` until the broker has granted it.
    held_until: Option<Instant>,
    /// When to send the next request. Renewal starts after a third of the lease period, and is
    /// repeated until the broker responds. So the lock survives an outage of almost two thirds of
    /// that period.
    request_at: Instant,
}

impl QueueLock {
    /// Returns whether the lock is held or requested.
    pub(super) fn is_wanted(&self) -> bool {
        self.wanted.is_some()
    }

    /// Returns when the lock expires, or `None` if it is not held.
    pub(super) fn held_until(&self) -> Option<Instant> {
        self.wanted?.held_until
    }

    /// Forgets the lock of a queue that is no longer assigned, except for a pending release.
    pub(super) fn forget(&mut self) {
        let at_broker = match self.at_broker {
            AtBroker::ReleaseAfterCommit => AtBroker::ReleaseAfterCommit,
            AtBroker::Nothing | AtBroker::MayBeHeld => AtBroker::Nothing,
        };
        *self = Self { at_broker, ..Self::default() };
    }

    /// Records a request to acquire or renew the lock.
    pub(crate) fn record_request(&mut self, tag: LockTag, lease: Duration, now: Instant) {
        self.wanted = Some(Wanted { held_until: self.held_until(), request_at: now + lease / 6 });
        // Forget requests that are older than one lease period. A lock granted for such a request
        // would already have expired.
        self.requests.retain(|(_, asked_at)| now < *asked_at + lease);
        self.requests.push_back((tag, now));
        self.at_broker = AtBroker::MayBeHeld;
    }

    /// Returns when the request identified by `tag` was sent, or `None` if the request is obsolete.
    /// Removes that request. Also removes all older requests, because the broker may have handled
    /// them first.
    fn take_request(&mut self, tag: LockTag) -> Option<Instant> {
        let index = self.requests.iter().position(|(asked, _)| *asked == tag)?;
        self.requests.drain(..=index).next_back().map(|(_, asked_at)| asked_at)
    }

    /// Records that the broker has granted the request that was sent at `asked_at`.
    fn grant(&mut self, lease: Duration, asked_at: Instant) {
        let (held_until, request_at) = (Some(asked_at + lease), asked_at + lease / 3);
        self.wanted = Some(Wanted { held_until, request_at });
    }

    /// Whether this member has nothing left to commit after losing the lock. That is the case if no
    /// message had finished, or another member has taken over.
    pub(super) fn is_loss_settled(&self) -> bool {
        self.was_unused || self.refused_at.is_some()
    }

    /// Returns when the lock next has to be renewed or checked for expiry.
    pub(super) fn next_due(&self, state: &State) -> Option<Instant> {
        let Wanted { held_until, request_at } = self.wanted.filter(|_| state.renews_lock())?;
        Some(held_until.map_or(request_at, |until| until.min(request_at)))
    }

    /// Returns whether the broker may hold the lock, and no commit or output in flight prevents its
    /// release.
    pub(in crate::pipeline) fn is_free(&self, commits: &Commits) -> bool {
        self.at_broker != AtBroker::Nothing
            && !commits.committer().is_in_flight()
            && !commits.sending().may_overlap()
    }

    /// Stops renewing the lock. If no call is running (`is_idle`), also releases the lock at the
    /// broker, after any commit in flight. Otherwise the lock is left to expire.
    pub(super) fn release(&mut self, is_idle: bool, commits: &Commits, cx: &mut StepContext<'_>) {
        self.wanted = None;
        self.at_broker = match self.at_broker {
            AtBroker::MayBeHeld | AtBroker::ReleaseAfterCommit if is_idle => {
                AtBroker::ReleaseAfterCommit
            }
            _ => AtBroker::Nothing,
        };
        self.release_if_committed(commits, cx);
    }

    /// Completes a pending release, unless a commit or an output could still follow the next
    /// owner's.
    pub(super) fn release_if_committed(&mut self, commits: &Commits, cx: &mut StepContext<'_>) {
        if self.at_broker != AtBroker::ReleaseAfterCommit || !self.is_free(commits) {
            return;
        }
        self.at_broker = AtBroker::Nothing;
        if let Some(locks) = cx.source.locks() {
            locks.release(&[commits.queue()]);
        }
    }
}

impl State {
    fn waits_for_lock(&self) -> bool {
        matches!(self, Self::Starting(starting) if starting.waits_for == WaitsFor::Lock)
    }

    /// Returns whether to keep renewing the lock. A closing queue renews it while it waits for its
    /// calls, but not after that wait has timed out.
    fn renews_lock(&self) -> bool {
        !matches!(self, Self::Closing(closing) if closing.drain.has_timed_out())
    }

    fn retry_lock(&mut self, error: SourceError, now: Instant) {
        self.start(WaitsFor::Lock, Some(now + RETRY_DELAY), now);
        if let Self::Starting(starting) = self {
            starting.last_error = Some(error);
        }
    }
}

impl Queue {
    /// Handles a lock reply. `tag` identifies the request; `None` is an unsolicited loss of the
    /// lock.
    pub(super) fn lock_reply(
        &mut self,
        tag: Option<LockTag>,
        reply: LockReply,
        cx: &mut StepContext<'_>,
    ) {
        let queue = self.id;
        let Some(tag) = tag else { return self.lock_lost(cx) };
        let Some(asked_at) = self.lock.take_request(tag) else { return };
        let waits = self.state.waits_for_lock();
        if waits {
            self.lock.wanted = None; // The reply either grants it or leads to a new request.
        }
        if matches!(reply, LockReply::Refused | LockReply::Lost) && self.lock.requests.is_empty() {
            self.lock.at_broker = AtBroker::Nothing;
        }
        let refused_at = match reply {
            LockReply::Held => None,
            LockReply::Refused => self.lock.refused_at.or(Some(cx.now)),
            _ => self.lock.refused_at,
        };
        match reply {
            LockReply::Held => self.lock_held(asked_at, cx),
            LockReply::Refused if waits => {
                let mut why = "another member holds it".to_owned();
                why.extend(cx.source.advice(Symptom::RefusedLock).map(|it| format!(" ({it})")));
                self.state.retry_lock(SourceError::retryable(why), cx.now);
                cx.report(Event::LockRefused { queue, error: None });
            }
            LockReply::Failed(error) => {
                if waits {
                    self.state.retry_lock(error.clone(), cx.now);
                } else if let Some(wanted) = &mut self.lock.wanted {
                    wanted.request_at = wanted.request_at.min(cx.now + RETRY_DELAY);
                }
                cx.report(Event::LockRefused { queue, error: Some(error) });
            }
            LockReply::Refused | LockReply::Lost => self.lock_lost(cx),
            other => log::warn!(target: "keylane", "{queue}: unknown lock reply {other:?}"),
        }
        self.lock.refused_at = refused_at; // Last, because a loss resets the lock.
    }

    /// Returns since when the queue has been waiting, if it waits for a lock that another member
    /// holds.
    pub(in crate::pipeline) fn locked_out_since(&self) -> Option<Instant> {
        if self.state.waits_for_lock() { self.lock.refused_at } else { None }
    }

    /// Handles a grant of the lock. Its lease counts from `asked_at`, the time of the request.
    fn lock_held(&mut self, asked_at: Instant, cx: &mut StepContext<'_>) {
        let Some(lease) = cx.source.locks().map(|locks| locks.lease()) else { return };
        let waits = self.state.waits_for_lock();
        if asked_at + lease <= cx.now {
            // The grant arrived so late that its lease has already expired.
            if waits && self.lock.requests.is_empty() {
                self.state.start(WaitsFor::Lock, Some(cx.now), cx.now);
            }
            return;
        }
        if waits {
            self.lock.grant(lease, asked_at);
            return self.look_up(cx);
        }
        if !self.lock.is_wanted() {
            return;
        }
        self.lock.grant(lease, asked_at);
        if let (Some(until), Some(reading)) = (self.lock.held_until(), self.reading()) {
            reading.epoch.renew(until);
        }
    }

    /// Handles a lost lock: fences the epoch, because another member may now be consuming the
    /// queue.
    fn lock_lost(&mut self, cx: &mut StepContext<'_>) {
        self.begin_closing(cx);
        self.fence(cx);
        self.last_progress = self.progress();
        let was_unused =
            self.reading().map_or(self.lock.was_unused, |it| it.epoch.read_finished().0 == 0);
        self.lock =
            QueueLock { was_unused, at_broker: self.lock.at_broker, ..QueueLock::default() };
        cx.report(Event::LockLost { queue: self.id });
        if let State::Closing(closing) = &mut self.state {
            closing.reading = None; // The handover continues, but must not commit.
            return;
        }
        cx.source.pause(self.id); // Further fetches would be discarded.
        self.state.start(WaitsFor::Lock, Some(cx.now), cx.now);
    }

    /// Treats an expired lock as lost. Returns whether the lock is due for renewal.
    pub(super) fn check_lock(&mut self, cx: &mut StepContext<'_>) -> bool {
        let Some(Wanted { held_until, request_at }) = self.lock.wanted else { return false };
        let expired = |reading: &super::Reading| reading.epoch.phase().is_expired();
        if held_until.is_some_and(|until| cx.now >= until) || self.reading().is_some_and(expired) {
            self.lock_lost(cx);
            return false;
        }
        cx.now >= request_at && self.state.renews_lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEASE: Duration = Duration::from_secs(30);

    #[test]
    fn an_answer_counts_from_its_own_request_and_outdates_older_ones() {
        let start = crate::time::Clock.now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut lock = QueueLock::default();
        (0..3).for_each(|n| lock.record_request(LockTag(n), LEASE, at(n)));
        assert_eq!(lock.take_request(LockTag(1)), Some(at(1)));
        assert_eq!(lock.take_request(LockTag(0)), None, "a newer one was answered");
        assert_eq!(lock.take_request(LockTag(2)), Some(at(2)));
        assert_eq!(lock.take_request(LockTag(2)), None, "answered already");
        assert!(lock.requests.is_empty());
    }

    #[test]
    fn a_request_of_a_lease_ago_grants_nothing() {
        let start = crate::time::Clock.now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut lock = QueueLock::default();
        lock.record_request(LockTag(2), LEASE, at(1));
        lock.record_request(LockTag(3), LEASE, at(31));
        assert_eq!(lock.take_request(LockTag(2)), None);
        assert_eq!(lock.take_request(LockTag(3)), Some(at(31)));
        lock.grant(LEASE, at(31));
        let lock = lock.wanted.expect("it was granted");
        assert_eq!((lock.held_until, lock.request_at), (Some(at(61)), at(41)));
    }
}
