//! For a driver that does the waiting itself.

use super::ShardThread;

impl ShardThread {
    /// As a wait begins.
    pub(crate) fn begin_wait(&self) {
        if let Some(thread) = self.home.thread() {
            thread.waits();
        }
    }
}
