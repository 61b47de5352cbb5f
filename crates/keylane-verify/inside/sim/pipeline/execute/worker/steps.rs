//! What the simulator needs to run a call one message at a time.

impl super::Worker {
    /// Returns whether the call has ended before it reached the message at `index`.
    pub(crate) fn has_ended_before(&self, index: usize) -> bool {
        self.verdicts.is_returned(index)
    }
}
