//! The stored form of a member's [witness](crate::source::fetch::witness).

use keylane_source::Position;
use serde::{Deserialize, Serialize};

use crate::source::fetch::decode::MasterId;
use crate::source::fetch::witness::Stamp;

/// The newest message that a record's writer had seen. With it, the next owner notices reused
/// offsets as its predecessor would have, also below the committed offset.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LastRead {
    offset: u64,
    stored_ms: i64,
    master: MasterId,
}

impl LastRead {
    /// Returns `None` if the record holds an invalid offset.
    pub(super) fn stamp(self) -> Option<Stamp> {
        let Self { offset, stored_ms, master } = self;
        Some(Stamp { offset: Position::new(offset)?, stored_ms, master })
    }
}

impl From<Stamp> for LastRead {
    fn from(Stamp { offset, stored_ms, master }: Stamp) -> Self {
        Self { offset: offset.get(), stored_ms, master }
    }
}
