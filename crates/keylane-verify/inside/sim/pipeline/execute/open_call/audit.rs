//! What the simulator asks about open futures.

use super::Permits;

impl Permits {
    /// Whether no future may begin before another one ends.
    pub(crate) fn are_taken(&self) -> bool {
        self.state.lock().taken >= self.max
    }
}
