//! What the simulator reads of a drain.

use super::{Drain, State};

impl Drain {
    /// The shards that it waits for. `None`: it is over.
    pub(crate) fn busy(&self) -> Option<&[usize]> {
        let State::Waiting(busy) = &self.state else { return None };
        Some(busy)
    }
}
