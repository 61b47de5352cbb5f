//! A thread that the models find waiting.

use super::ShardThread;

impl ShardThread {
    /// Runs until the consumer stops, beginning with a wait.
    pub(crate) fn wait_and_run(mut self) {
        self.park(None);
        self.run();
    }
}
