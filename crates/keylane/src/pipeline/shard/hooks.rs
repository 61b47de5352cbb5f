//! Tracks the `on_revoked` hooks of a shard's listener, so that a revocation can wait for them.

use std::collections::VecDeque;

use ahash::HashSet;
use keylane_source::QueueId;

use super::Call;

/// The hooks that are due or running.
#[derive(Debug, Default)]
pub(crate) struct Hooks {
    /// The open epochs from which the listener has received a message.
    seen: HashSet<u64>,
    due: VecDeque<Hook>,
    running: Option<Hook>,
}

#[derive(Debug, Clone, Copy)]
struct Hook {
    queue: QueueId,
    /// Whether the revocation waits for the hook. The hook runs for every listener instance, but
    /// only an instance that has received messages of the queue can have state to store.
    is_awaited: bool,
}

impl Hooks {
    pub(super) fn note_call(&mut self, call: &Call) {
        for run in &call.runs {
            self.seen.insert(run.epoch.number);
        }
    }

    pub(super) fn end_epoch(&mut self, epoch: u64, queue: QueueId) {
        self.due.push_back(Hook { queue, is_awaited: self.seen.remove(&epoch) });
    }

    /// Starts the next hook, which implies that the previous one has returned.
    #[inline]
    pub(crate) fn start_next(&mut self) -> Option<QueueId> {
        self.running = self.due.pop_front();
        self.running.map(|hook| hook.queue)
    }

    pub(crate) fn has_seen(&self, epoch: u64) -> bool {
        self.seen.contains(&epoch)
    }

    pub(crate) fn has_due(&self) -> bool {
        !self.due.is_empty()
    }

    /// Returns whether a listener that has seen this queue has yet to return from `on_revoked`.
    pub(crate) fn owes(&self, queue: QueueId) -> bool {
        self.running.iter().chain(&self.due).any(|hook| hook.is_awaited && hook.queue == queue)
    }
}
