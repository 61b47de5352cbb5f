//! A queue's membership lease: the time until which no other member can own it.
//!
//! Unlike a [lock](super::lock), the lease is renewed without a request from the engine. When it
//! expires, the epoch is [suspended](Suspended). A later renewal resumes the epoch, or restarts the
//! queue from its commit.

use std::time::Instant;

use super::carry::Suspended;
use super::{COMMIT_CHECK, Queue, State, WaitsFor};
use crate::observer::Event;
use crate::pipeline::pull::context::StepContext;
use crate::pipeline::shared::epoch::{Epoch, Phase};

/// What the source has reported about a queue's lease.
#[derive(Debug, Default)]
pub(crate) struct Lease {
    /// When the lease expires. `None` if the source reports no lease.
    until: Option<Instant>,
    /// Whether the last renewal proved that no other member has owned the queue since the previous
    /// renewal.
    is_continuous: bool,
}

impl Lease {
    pub(super) fn until(&self) -> Option<Instant> {
        self.until
    }

    /// Returns when the running epoch's lease expires. A closing queue starts no call, and needs no
    /// lease.
    pub(crate) fn next_due(&self, state: &State) -> Option<Instant> {
        if matches!(state, State::Reading(_)) { self.until } else { None }
    }

    fn renew(&mut self, until: Instant, is_continuous: bool) {
        self.until = self.until.max(Some(until));
        self.is_continuous = is_continuous;
    }

    fn is_valid(&self, now: Instant) -> bool {
        self.until.is_some_and(|until| now < until)
    }
}

impl State {
    pub(super) fn suspended_epoch(&self) -> Option<&Epoch> {
        let Self::Starting(starting) = self else { return None };
        Some(starting.suspended.as_ref()?.epoch())
    }

    pub(super) fn drop_suspended(&mut self) {
        if let Self::Starting(starting) = self
            && let Some(suspended) = starting.suspended.take()
        {
            suspended.epoch().move_to(Phase::Fenced);
        }
    }
}

impl Queue {
    pub(super) fn renew_lease(
        &mut self,
        until: Instant,
        is_continuous: bool,
        cx: &mut StepContext<'_>,
    ) {
        let is_renewal = self.lease.until.is_some();
        self.lease.renew(until, is_continuous);
        match &mut self.state {
            State::Reading(reading) => reading.epoch.renew(until),
            State::Starting(starting) if starting.waits_for == WaitsFor::Lease => {
                starting.retry_at = Some(cx.now);
            }
            _ => {}
        }
        self.check_lease(cx);
        if !is_continuous && is_renewal {
            self.state.drop_suspended();
        }
        // Resume now, because a revocation may follow in the same poll and must commit the epoch's
        // work.
        self.resume_suspended(cx);
    }

    /// Resumes the suspended epoch if the lease is valid again and no other member has owned the
    /// queue. Returns whether it did.
    fn resume_suspended(&mut self, cx: &mut StepContext<'_>) -> bool {
        let State::Starting(starting) = &mut self.state else { return false };
        let is_proven = self.lease.is_continuous && self.lease.is_valid(cx.now);
        let Some(suspended) = starting.suspended.take_if(|_| is_proven) else { return false };
        self.state = State::Reading(suspended.resume(cx));
        self.take_finished(cx);
        true
    }

    /// Ends the epoch if its lease has expired, or a shard has found it expired.
    pub(super) fn check_lease(&mut self, cx: &mut StepContext<'_>) {
        let (Some(until), State::Reading(reading)) = (self.lease.until, &self.state) else {
            return;
        };
        if cx.now >= until || reading.epoch.phase().is_expired() {
            if self.revocation.is_some() {
                return self.begin_closing(cx);
            }
            let drain = self.interrupt(Phase::Expired, cx);
            self.last_progress = self.progress();
            cx.report(Event::LockLost { queue: self.id });
            cx.source.pause(self.id);
            let ended = std::mem::replace(&mut self.state, State::Gone);
            self.state.start(WaitsFor::Lease, Some(cx.now), cx.now);
            if let (State::Reading(reading), State::Starting(starting)) = (ended, &mut self.state) {
                starting.suspended = Suspended::new(reading, drain);
            }
        }
    }

    /// Restarts a queue whose lease is valid again.
    pub(super) fn restart_if_leased(&mut self, cx: &mut StepContext<'_>) {
        if !self.lease.is_valid(cx.now) || self.resume_suspended(cx) {
            return;
        }
        self.state.drop_suspended();
        // Wait for this member's own commit, which the broker does not fence. If the commit were
        // stored after the offset lookup, its outputs would be produced a second time.
        if self.commits.committer().is_in_flight() {
            return self.state.start(WaitsFor::Lease, Some(cx.now + COMMIT_CHECK), cx.now);
        }
        self.look_up(cx);
    }
}
