//! What holds between any two steps, and what must not hold when everything waits: the simulator asks
//! after each step. The questions stand beside the parts that they are about; none changes anything.

use super::execute::shards::Shards;
use super::shared::Posted;

/// The first thing that is wrong, in words.
pub(crate) type Audited = Result<(), String>;

/// `Err` with these words unless the condition holds.
macro_rules! ensure {
    ($holds:expr, $($words:tt)*) => {
        if !$holds {
            return Err(format!($($words)*));
        }
    };
}
pub(crate) use ensure;

impl Posted {
    /// The epoch of the letter's message. `None`: it does not count any more.
    pub(crate) fn epoch(&self, shards: &Shards) -> Option<u64> {
        shards.get(self.cell.index())?.shard.lock().epoch_of_letter(self.id)
    }
}
