//! How the scripted broker answers, where it does more than say yes.

use keylane_source::{SourceError, Watermark};

/// The scripted result of a commit.
#[derive(Debug, Clone)]
pub enum CommitAnswer {
    /// It is stored and acknowledged.
    Stored,
    /// It is not stored, and fails.
    Failed(SourceError),
    /// It is stored but reported as failed, as if the response was lost.
    StoredButFailed(SourceError),
}

/// The scripted response to requests for a queue's lock.
#[derive(Debug, Clone)]
pub enum LockAnswer {
    /// Granted or renewed.
    Grant,
    /// Another member holds it. If this member did, it loses the lock.
    Refuse,
    /// The request fails.
    Fail(SourceError),
    /// No response.
    Silence,
}

/// What a group has stored for a queue.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Stored {
    /// The watermark.
    pub watermark: Watermark,
    /// The commit metadata.
    pub metadata: String,
}
