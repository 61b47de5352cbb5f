//! What the simulator needs to run a call one message at a time.

impl super::Verdicts {
    pub(crate) fn is_returned(&self, index: usize) -> bool {
        matches!(self.all.get(index), Some(super::Verdict::Returned))
    }
}
