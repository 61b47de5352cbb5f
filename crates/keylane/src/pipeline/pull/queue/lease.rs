//! A queue's membership lease: the time until which no other member can own it.
//!
//! Unlike a [lock](super::lock), the source renews it without a request. When it expires the epoch
//! ends, and a later renewal restarts the queue from the committed offset.

use std::time::Instant;

use super::{COMMIT_CHECK, Queue, State, WaitsFor};
use crate::observer::Event;
use crate::pipeline::pull::turn::Turn;
use crate::pipeline::shared::epoch::Phase;

impl Queue {
    pub(super) fn renew_lease(&mut self, until: Instant, turn: &mut Turn<'_>) {
        self.lease = self.lease.max(Some(until));
        match &mut self.state {
            State::Reading(reading) => reading.epoch.renew(until),
            State::Starting(starting) if starting.waits_for == WaitsFor::Lease => {
                starting.again_at = Some(turn.now);
            }
            _ => {}
        }
        self.check_lease(turn);
    }

    /// When the running epoch's lease expires. A closing queue starts no call, and needs no lease.
    pub(in crate::pipeline) fn lease_due(&self) -> Option<Instant> {
        self.lease.filter(|_| matches!(self.state, State::Reading(_)))
    }

    /// Ends the epoch if its lease has expired, here or in a shard.
    pub(super) fn check_lease(&mut self, turn: &mut Turn<'_>) {
        let (Some(until), State::Reading(reading)) = (self.lease, &self.state) else { return };
        if turn.now >= until || reading.epoch.phase() == Phase::Expired {
            if self.revocation.is_some() {
                return self.begin_closing(turn);
            }
            self.fence(turn);
            self.left = self.progress();
            turn.report(Event::LockLost { queue: self.id });
            turn.source.pause(self.id);
            self.start(WaitsFor::Lease, Some(turn.now), turn.now);
        }
    }

    /// Restarts a queue whose lease is valid again.
    pub(super) fn restart_if_leased(&mut self, turn: &mut Turn<'_>) {
        if self.lease.is_none_or(|until| until <= turn.now) {
            return;
        }
        // The broker does not fence this member's own commit. Stored after the lookup, its outputs
        // would be produced a second time.
        if self.commits.committer().is_under_way() {
            return self.start(WaitsFor::Lease, Some(turn.now + COMMIT_CHECK), turn.now);
        }
        self.look_up(turn);
    }
}
