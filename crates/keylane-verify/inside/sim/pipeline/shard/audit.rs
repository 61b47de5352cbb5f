//! What holds for a shard between two steps, for the simulator.

use std::time::Instant;

use super::{Awaited, AwaitedId, Shard};
use crate::pipeline::audit::{Audited, ensure};
use crate::pipeline::shared::effects::LetterId;

impl Shard {
    pub(crate) fn audit(&self) -> Audited {
        let pending: usize = self.pending.iter().map(|chunk| chunk.len()).sum();
        let noted = self.pending_messages;
        ensure!(pending == noted, "{pending} messages are pending, {noted} are noted");
        self.lanes.audit(
            |id| self.running.iter().any(|(_, running)| running.call.lanes.contains(&id)),
            |id| self.awaited.values().any(|awaited| self.lanes.find(&awaited.lane) == Some(id)),
        )?;
        for Awaited { lane, .. } in self.awaited.values().filter(|it| it.letter.is_none()) {
            ensure!(
                self.lanes.is_key_held(&lane.name),
                "{lane:?} has a ticket, and its key is free"
            );
        }
        Ok(())
    }

    /// Whether a message of it stops the consumer, though that may not be asked for yet.
    pub(crate) fn has_stopped(&self) -> bool {
        self.lanes.has_stopped()
    }

    /// Every message that is in here, in whichever place.
    pub(crate) fn messages(&self) -> usize {
        let running: usize = self.running.iter().map(|(_, running)| running.call.len()).sum();
        self.pending_messages
            + self.front.len()
            + self.lanes.messages()
            + running
            + self.awaited.len()
    }

    /// Whether there is something to call, or whose time has come, that no wake-up is to be awaited
    /// for.
    pub(crate) fn is_forgotten(&self, now: Instant) -> bool {
        let lingers = !self.settings.linger.is_zero();
        let due = self.lanes.next_due().is_some_and(|due| due <= now);
        due || !self.front.is_empty()
            || (self.lanes.has_ready() && self.delayed_until().is_none_or(|until| until <= now))
            || (!lingers && !self.pending.is_empty())
    }

    /// Describes what could wake it, for the report of a lost wake-up.
    pub(crate) fn waits_for(&self, now: Instant) -> String {
        let times = [self.driver.wakes_at, self.lanes.next_due(), self.delayed_until()];
        let times = times.map(|at| at.map(|at| at.saturating_duration_since(now)));
        let work = [self.front.len(), self.lanes.ready_lanes(), self.pending_messages];
        let permit = self.driver.needs_permit;
        format!("permit {permit}; driver, lane, linger {times:?}; front, ready, pending {work:?}")
    }

    /// Messages that have another one of their lane before them.
    pub(crate) fn behind_their_key(&self) -> usize {
        self.lanes.iter().map(|lane| lane.rest.total().saturating_sub(1)).sum()
    }

    /// The number of the next call, if there are messages for it.
    pub(crate) fn possible_call(&self) -> Option<u64> {
        let has_messages = self.lanes.callable_messages(1, 1) + self.pending_messages > 0;
        (has_messages && self.settings.linger.is_zero()).then_some(self.calls)
    }

    /// The number of calls so far, and a value that changes whenever a new message advances. `None`:
    /// no new message waits for a redelivery from a lane.
    pub(crate) fn new_messages(&self) -> Option<(u64, (u64, u64))> {
        let first = self.pending.front()?.first().filter(|_| self.front.is_empty())?;
        Some((self.calls, (first.message.offset().get(), self.stats.hand_off_us.len())))
    }

    /// The epoch that a letter's message belongs to.
    pub(crate) fn epoch_of_letter(&self, id: LetterId) -> Option<u64> {
        self.awaited.get(&AwaitedId::Letter(id)).map(|awaited| awaited.lane.epoch)
    }
}
