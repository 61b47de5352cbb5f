//! The invariants of a shard between two steps, and accessors for the simulator.

use std::time::Instant;

use super::Shard;
use crate::pipeline::audit::{Audited, ensure};
use crate::pipeline::shared::effects::LetterId;

impl Shard {
    pub(crate) fn audit(&self) -> Audited {
        self.intake.audit()?;
        self.tenants.iter().try_for_each(|tenants| tenants.audit())?;
        self.lanes.audit(
            |id| self.in_flight.calls().any(|(call, _)| call.lanes.contains(&id)),
            |id| self.tenants.as_ref().is_some_and(|tenants| tenants.lists(id)),
            |name, epoch| {
                let mut outside = self.in_flight.outside().filter(|it| it.epoch.number == epoch);
                outside.any(|it| it.tag.lane_name(it.message, it.epoch) == name)
            },
        )?;
        for ticket in self.in_flight.outside().filter(|it| it.letter.is_none()) {
            let name = ticket.tag.lane_name(ticket.message, ticket.epoch);
            let is_held = self.lanes.is_key_held(name, ticket.tag);
            ensure!(is_held, "{name:?} has a ticket, and its key is free");
        }
        Ok(())
    }

    /// Returns whether a message's outcome has triggered a stop of the consumer. The stop may not
    /// have been requested yet.
    pub(crate) fn has_stopped(&self) -> bool {
        self.lanes.has_stopped()
    }

    /// Counts the messages in all parts of the shard.
    pub(crate) fn messages(&self) -> usize {
        let backlogs = self.tenants.iter().flat_map(|tenants| tenants.backlogs());
        self.intake.pending_messages()
            + self.intake.returned().len()
            + self.lanes.messages()
            + backlogs.map(|(_, backlog)| backlog.waiting().total()).sum::<usize>()
            + self.in_flight.messages().count()
    }

    /// Returns whether the shard has ready work or an expired timer. If the shard is idle
    /// nevertheless, a wake-up was lost.
    pub(crate) fn is_forgotten(&self, now: Instant) -> bool {
        let lingers = !self.linger().is_zero();
        let due = self.lanes.next_due().is_some_and(|due| due <= now);
        let has_tenant =
            self.tenants.as_ref().is_some_and(|it| it.has_runnable()) || self.has_tenant_updates();
        due || !self.intake.returned().is_empty()
            || ((self.lanes.has_ready() || has_tenant)
                && self.delayed_until().is_none_or(|until| until <= now))
            || (!lingers && self.intake.pending_messages() > 0)
    }

    /// Describes the shard's timers and pending work, for the report of a lost wake-up.
    pub(crate) fn waits_for(&self, now: Instant) -> String {
        let times = [self.driver.wakes_at, self.lanes.next_due(), self.delayed_until()];
        let times = times.map(|at| at.map(|at| at.saturating_duration_since(now)));
        let work = [
            self.intake.returned().len(),
            self.lanes.ready_lanes(),
            self.intake.pending_messages(),
        ];
        let permit = self.driver.needs_permit;
        format!("permit {permit}; driver, lane, linger {times:?}; front, ready, pending {work:?}")
    }

    /// Counts the messages that wait behind another message of their lane.
    pub(crate) fn behind_their_key(&self) -> usize {
        self.lanes.iter().map(|lane| lane.rest.total().saturating_sub(1)).sum()
    }

    /// Returns the number of the next call, if messages are ready for it.
    pub(crate) fn possible_call(&self) -> Option<u64> {
        let has_messages = self.lanes.callable_messages(1, 1) + self.intake.pending_messages() > 0;
        (has_messages && self.linger().is_zero()).then_some(self.in_flight.calls_started())
    }

    /// Returns the number of calls so far, and a value that changes whenever the shard takes a new
    /// message from its intake. Returns `None` if no new message waits, or if messages left over
    /// from an earlier call must run first.
    pub(crate) fn new_messages(&self) -> Option<(u64, (u64, u64))> {
        let first =
            self.intake.first_chunk()?.first().filter(|_| self.intake.returned().is_empty())?;
        Some((
            self.in_flight.calls_started(),
            (first.message.offset().get(), self.stats.hand_off_us.len()),
        ))
    }

    /// Returns the epoch of a dead letter's message.
    pub(crate) fn epoch_of_letter(&self, id: LetterId) -> Option<u64> {
        self.in_flight.epoch_of_letter(id)
    }
}

impl Shard {
    pub(crate) fn has_unroutable_over_budget(&self) -> bool {
        let mut waiting = self.lanes.iter().filter(|lane| lane.is_over_budget());
        waiting.any(|lane| lane.first().is_some_and(|held| held.tag.claim().is_some()))
    }
}
