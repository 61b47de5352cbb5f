//! What the simulator reads of a drain.

use super::Drain;

impl Drain {
    /// The shards that it waits for. `None`: it is over.
    pub(crate) fn busy(&self) -> Option<&[usize]> {
        (!self.is_over).then_some(&self.busy)
    }
}
