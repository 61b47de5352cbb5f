//! Shards that are to be looked at again at a time. The source thread looks after them: a thread of a
//! pool does not wait, and one that is in a long call cannot.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use super::ShardHandle;
use crate::sync::Mutex;

/// See the module's description.
#[derive(Default)]
pub(crate) struct Timers(Mutex<Waiting>);

#[derive(Default)]
struct Waiting {
    /// The source thread has ended: nothing looks after them any more.
    closed: bool,
    /// By time and shard. `true`: the shard's task counts as submitted all the while.
    by_time: BTreeMap<(Instant, usize), (Arc<dyn ShardHandle>, bool)>,
}

impl Timers {
    /// Adds a shard. Returns whether the source thread has to wake earlier for it; `None`: the
    /// consumer has ended.
    pub(super) fn add(
        &self,
        at: Instant,
        cell: &Arc<impl ShardHandle>,
        submitted: bool,
    ) -> Option<bool> {
        let mut waiting = self.0.lock();
        if waiting.closed {
            return None;
        }
        let key = (at, cell.index());
        let is_first = waiting.by_time.first_key_value().is_none_or(|(first, _)| key < *first);
        let entry = waiting.by_time.entry(key).or_insert_with(|| (Arc::clone(cell) as _, false));
        entry.1 |= submitted;
        Some(is_first)
    }

    /// The time of the next one.
    pub(crate) fn next_due(&self) -> Option<Instant> {
        self.0.lock().by_time.first_key_value().map(|((at, _), _)| *at)
    }

    /// Has the shards looked at whose time has come, and returns them.
    pub(crate) fn fire(&self, now: Instant) -> Vec<usize> {
        let mut fired = Vec::new();
        loop {
            let mut waiting = self.0.lock();
            let Some(first) = waiting.by_time.first_entry().filter(|first| first.key().0 <= now)
            else {
                return fired;
            };
            let (cell, submitted) = first.remove();
            drop(waiting);
            fired.push(cell.index());
            cell.timer_fired(submitted);
        }
    }

    /// The source thread ends. Submitted shards are looked at once more, to end as well. Shards and
    /// what they share refer to each other through here, so this also lets go of them.
    pub(crate) fn close(&self) {
        let waiting = {
            let mut waiting = self.0.lock();
            waiting.closed = true;
            std::mem::take(&mut waiting.by_time)
        };
        let submitted = waiting.into_values().filter(|(_, submitted)| *submitted);
        submitted.for_each(|(cell, _)| cell.timer_fired(true));
    }
}
