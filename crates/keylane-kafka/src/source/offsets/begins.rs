//! The first offsets of partitions that have a blocked message.
//!
//! Fetch responses contain the first offset, but a blocked partition may be paused. So the offset
//! is looked up periodically for as long as the engine requests it. Without a blocked message, no
//! lookup is sent.

use std::cell::RefCell;
use std::collections::{BTreeSet, HashMap};
use std::time::{Duration, Instant};

use keylane_source::{Position, QueueId};

const REFRESH_EVERY: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(super) struct Begins {
    /// The partitions that the engine has asked for since the last lookup.
    wanted: RefCell<BTreeSet<QueueId>>,
    known: HashMap<QueueId, Position>,
    due: Option<Instant>,
}

impl Begins {
    pub(super) fn get(&self, queue: QueueId) -> Option<Position> {
        self.wanted.borrow_mut().insert(queue);
        self.known.get(&queue).copied()
    }

    /// Returns the partitions to look up now, and forgets all others.
    pub(super) fn take_due(&mut self, now: Instant) -> Option<Vec<QueueId>> {
        if self.due.is_some_and(|due| now < due) {
            return None;
        }
        let wanted = self.wanted.take();
        self.known.retain(|queue, _| wanted.contains(queue));
        self.due = (!wanted.is_empty()).then(|| now + REFRESH_EVERY);
        self.due.map(|_| wanted.into_iter().collect())
    }

    pub(super) fn set(&mut self, queue: QueueId, begin: Position) {
        self.known.insert(queue, begin);
    }
}
