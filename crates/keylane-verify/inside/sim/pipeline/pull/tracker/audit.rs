//! What the simulator checks about a tracker.

impl super::Tracker {
    /// Returns whether commit metadata has ever extended the span.
    pub(crate) fn was_extended(&self) -> bool {
        self.covered > 0
    }
}
