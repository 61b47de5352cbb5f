//! What the models do in place of the router.

use std::time::Instant;

use super::{RunsOn, ShardCell};
use crate::pipeline::execute::thread_state::ThreadState;
use crate::pipeline::shared::chunk::Chunk;

impl ShardCell {
    /// As the router and the lookout do it.
    pub(crate) fn send(&self, chunk: Chunk, now: Instant) {
        if let RunsOn::Thread { mailbox, .. } = &self.runs_on {
            mailbox.send(chunk);
            self.sent(now);
        }
    }

    /// Has another thread look at the shard.
    pub(crate) fn ask_for_help(&self) {
        self.thread().into_iter().for_each(ThreadState::ask);
    }
}
