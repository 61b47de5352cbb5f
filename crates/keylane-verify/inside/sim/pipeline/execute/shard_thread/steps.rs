//! The end of a wait, for a driver that does the waiting itself.

use super::ShardThread;

impl ShardThread {
    /// Takes what has ended a wait. Where there are several things to hear, it may be any: this one
    /// before the others.
    pub(crate) fn end_wait(&mut self, first: usize) {
        if let Some(heard) = self.waits().hear(first) {
            self.take(heard);
        }
    }
}
