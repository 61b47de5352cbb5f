//! What the simulator asks a shard's channel.

use super::Mailbox;

impl Mailbox {
    /// Whether somebody who [waits for room](Self::wait_for_room) should have been woken.
    pub(crate) fn is_half_empty(&self) -> bool {
        self.waiting() <= self.capacity / 2
    }
}
