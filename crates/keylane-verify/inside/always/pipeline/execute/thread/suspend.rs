//! For a driver that limits how many calls a thread makes.

use super::ShardThread;

impl ShardThread {
    /// Parks a thread that may have further calls, so that it does not seem to be in one.
    pub(crate) fn suspend(&self) {
        if let Some(owner) = self.home.owner() {
            owner.leave_call();
        }
        self.parker.begin_park();
    }
}
