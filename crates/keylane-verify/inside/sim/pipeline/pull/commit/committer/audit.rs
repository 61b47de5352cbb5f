//! What the simulator asks a committer.

use super::Committer;

impl Committer {
    /// Whether the broker may have something else than it has acknowledged. Then that is sent again,
    /// once a commit of the epoch before was answered.
    pub(crate) fn is_in_doubt(&self) -> bool {
        self.in_doubt || self.is_of_the_past
    }
}
