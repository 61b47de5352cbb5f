//! What the simulator checks about permits.

use super::Permits;

impl Permits {
    /// Returns whether all permits are in use. One that is only granted is not.
    pub(crate) fn are_taken(&self) -> bool {
        let state = self.state.lock();
        let granted: usize = state.accounts.iter().map(|account| account.granted).sum();
        state.taken - granted >= state.limit
    }
}
