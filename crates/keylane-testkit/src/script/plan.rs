//! The scripted broker's possible responses to commits and lock requests.

use keylane_source::{SourceError, Watermark};

/// The scripted result of a commit.
#[derive(Debug, Clone)]
pub enum CommitAnswer {
    /// The commit is stored and acknowledged.
    Stored,
    /// The commit fails and is not stored.
    Failed(SourceError),
    /// The commit is stored but reported as failed, as if the response was lost.
    StoredButFailed(SourceError),
}

/// The scripted response to requests for a queue's lock.
#[derive(Debug, Clone)]
pub enum LockAnswer {
    /// The lock is granted or renewed.
    Grant,
    /// Another member holds the lock. If this member held it before, the lock is reported as lost.
    Refuse,
    /// The request fails.
    Fail(SourceError),
    /// The request gets no response.
    Silence,
}

/// The commit that a group has stored for a queue.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stored {
    /// The watermark.
    pub watermark: Watermark,
    /// The commit metadata.
    pub metadata: String,
}

/// The source's default order.
pub(super) struct Order(pub(super) std::sync::Arc<dyn keylane_source::DefaultOrder>);

impl std::fmt::Debug for Order {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Order").field(&self.0.version()).finish()
    }
}
