//! Exposes the budget to the simulator.

use super::{Account, Backpressure, Used};
use crate::pipeline::shard::OVERHEAD;

impl Backpressure {
    /// Returns the budget's counters, for the run's digest.
    pub(crate) fn numbers(&self) -> [usize; 6] {
        let budget = &self.budget;
        let (Used { messages, bytes }, all) = (budget.total(), budget.in_flight().messages);
        [messages, bytes, all, budget.window(), budget.parked_bytes(), self.fetch_limits().bytes]
    }
}

impl Account {
    pub(crate) fn output_bytes(&self) -> usize {
        self.output_bytes
    }

    /// Returns the bytes that index up to `messages_max` of the spilled messages.
    pub(crate) fn spill_index(&self, messages_max: usize) -> usize {
        let spilled = self.parked.spilled.messages;
        spilled.min(messages_max) * OVERHEAD.max(self.parked.index / spilled.max(1))
    }
}
