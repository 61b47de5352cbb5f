//! Moves messages from a shard whose thread hangs to another shard. This applies only to unordered
//! messages, which any shard may run.

use std::time::Instant;

use crate::pipeline::shard::Shard;
use crate::pipeline::shard::held::Held;
use crate::pipeline::shared::chunk::Chunk;
use crate::pipeline::shared::effects::Effects;

/// Messages that could run now, on their way to another shard.
#[derive(Debug)]
pub(crate) enum Handover {
    Redelivery(Held),
    Pending(Chunk),
}

impl Shard {
    /// Removes and returns all messages that could run now. Messages in backoff stay.
    pub(crate) fn take_ready(&mut self, now: Instant, out: &mut Effects) -> Vec<Handover> {
        self.sync_flow(now);
        self.wake_lanes(now, out);
        self.purge_lanes(now, out);
        let returned = std::iter::from_fn(|| self.intake.pop_returned());
        let mut ready: Vec<_> = returned.map(Handover::Redelivery).collect();
        while let Some(at) = self.lanes.pop_ready(true) {
            ready.extend(self.lanes.take_first(at).map(Handover::Redelivery));
            self.lanes.settled(at);
        }
        ready.extend(std::iter::from_fn(|| self.intake.pop_chunk()).map(Handover::Pending));
        ready
    }

    pub(crate) fn take_over(&mut self, messages: Handover, now: Instant) {
        self.sync_flow(now);
        match messages {
            Handover::Redelivery(held) => self.intake.push_returned(held),
            Handover::Pending(chunk) => self.offer(chunk),
        }
    }

    /// Returns whether this shard can take over messages: it has a listener, and its thread is not
    /// hung.
    pub(crate) fn can_take_over(&self, now: Instant) -> bool {
        !self.is_hung(now) && self.no_listener.is_none()
    }
}
