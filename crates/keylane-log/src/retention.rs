//! Retention: removes the records that every group has committed, and deletes topics.

use std::sync::atomic::Ordering;

use keylane_source::{COMMIT_LOOKBACK, Position, QueueId};

use crate::Error;
use crate::groups::in_use;
use crate::inspect::{at, commits, group_names};
use crate::shared::Core;
use crate::state;
use crate::store::Change;
use crate::topic::Topic;

/// The range of offsets that a trim removed from a queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Trimmed {
    /// The queue.
    pub queue: QueueId,
    /// The queue's start offset before the trim.
    pub from: Position,
    /// The queue's start offset after the trim.
    pub begin: Position,
}

/// Advances each queue's start offset to the lowest committed offset of its groups, and reclaims
/// the disk space of the removed records.
pub(crate) fn trim(core: &Core, topic: &Topic) -> Result<Vec<Trimmed>, Error> {
    let mut trimmed = Vec::new();
    let written = core.wake_on_error(core.store.change(|| {
        let mut change = Change::default();
        for (queue, needed) in topic.queues.iter().zip(needed_from(core, topic)?) {
            let (from, begin) = (queue.begin(), needed.min(queue.end()));
            if begin > from && !topic.deleted.load(Ordering::Acquire) {
                let key = state::begin_key(topic.number, queue.id.index());
                change = change.put(&key, &begin.to_le_bytes());
                trimmed.push(Trimmed { queue: queue.id, from: at(from), begin: at(begin) });
            }
        }
        Ok(change)
    }));
    let cleaned = written.and_then(|written| {
        // Publish the new start offsets before the sync, which may fail. The state change is
        // already written, so a later cleanup may delete the records anyway.
        for one in &trimmed {
            topic.queues[one.queue.index() as usize].set_begin(one.begin.get());
        }
        core.acknowledge(written)?;
        core.clean()
    });
    cleaned.map_err(|error| error.context(format!("trim topic {:?}", topic.name)))?;
    Ok(trimmed)
}

/// Returns each queue's lowest committed offset across all groups, or 0 if the topic has no groups.
/// A commit with metadata also needs the records from which its next reader checks that metadata.
fn needed_from(core: &Core, topic: &Topic) -> Result<Vec<u64>, Error> {
    let mut needed: Option<Vec<u64>> = None;
    for group in group_names(core, topic)? {
        let commits = commits(core, topic, &group)?;
        let lowest = |commit: &state::Stored| {
            let lookback = if commit.metadata.is_empty() { 0 } else { COMMIT_LOOKBACK };
            commit.watermark.get().saturating_sub(lookback)
        };
        let commits = commits.iter().map(|commit| commit.as_ref().map_or(0, lowest));
        needed = Some(match needed {
            None => commits.collect(),
            Some(needed) => needed.into_iter().zip(commits).map(|(a, b)| a.min(b)).collect(),
        });
    }
    Ok(needed.unwrap_or_else(|| vec![0; topic.queues.len()]))
}

pub(crate) fn delete_topic(core: &Core, name: &str) -> Result<(), Error> {
    let doing = |error: Error| error.context(format!("delete topic {name:?}"));
    let _one_at_a_time = core.creating.lock();
    let topic = core.topic(name)?;
    {
        let live = core.live.lock();
        if let Some((_, group)) = live.iter().find(|(number, _)| *number == topic.number) {
            return Err(doing(in_use(group, name)));
        }
        // Set the flag while `live` is locked, so that no new consumer can start after the check
        // above.
        topic.deleted.store(true, Ordering::Release);
    }
    let written =
        core.wake_on_error(core.store.change(|| Ok(remove_topic(Change::default(), topic.number))));
    let written = written.inspect_err(|_| topic.deleted.store(false, Ordering::Release));
    let written = written.map_err(doing)?;
    core.topics.write().remove(name);
    core.wake_on_error(core.store.sync_to(written)).map_err(doing)?;
    core.store.checkpoint();
    core.clean().map_err(doing)
}

/// Adds the removal of all of a topic's state entries to `change`, which lets cleanup delete the
/// topic's blocks.
pub(crate) fn remove_topic(change: Change, number: u32) -> Change {
    change
        .remove(&state::topic_key(number))
        .remove_all(&state::begins_prefix(number))
        .remove_all(&state::holes_prefix(number))
        .remove_all(&state::groups_prefix(number))
        .remove_all(&state::all_commits_prefix(number))
}
