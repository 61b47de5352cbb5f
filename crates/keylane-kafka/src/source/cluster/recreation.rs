//! Detects a topic that was deleted and created again.
//!
//! librdkafka adopts the new topic id and continues at the old offset. The only sign of the change
//! is a line in the `metadata` debug log, which librdkafka queues before it fetches with the new
//! id. The source drains the log between reading messages and delivering them, so no message of the
//! new topic is delivered before the reset. Polling the topic id could not guarantee that.
//!
//! Commits identify the topic by name, so an old offset can be stored for the new topic. Commit
//! metadata therefore ends with the [`TopicId`] that the offset belongs to, and the next owner
//! compares that id with the topic's current id.
//!
//! A mirror cluster behind the same address also has different topic ids. librdkafka logs each
//! response's cluster id before its topics. No position is valid on another cluster, so the source
//! restarts from that cluster's commits, as a new process would.

use std::collections::{HashMap, HashSet};
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use keylane_source::{Commit, QueueId, Watermark};

use super::{Cluster, STAMP_LEN, Stamp, TopicId};
use crate::source::context::Context;
use crate::source::queues::{Phase, Queue, Queues};

/// The id of a topic before its first metadata, and on brokers without topic ids.
const NO_ID: &str = "AAAAAAAAAAAAAAAAAAAAAA";

/// How long the last commit for a deleted topic is remembered. If the same offset is found after
/// this time, it is more likely to be another member's progress in the recreated topic.
const STALE_FOR: Duration = Duration::from_secs(120);

/// The offsets that the broker may have stored, and the time at which the last commit was sent. The
/// range runs from the last acknowledged commit to the last sent commit.
type LastCommit = (RangeInclusive<Watermark>, Instant);

#[derive(Debug, Default)]
pub(crate) struct Recreations {
    /// All topic ids seen so far. Brokers with stale metadata can make a topic's id change back and
    /// forth.
    seen_ids: HashSet<String>,
    /// The latest id of each topic.
    ids: HashMap<String, String>,
    has_logged_missing_id: bool,
    last_commits: HashMap<QueueId, LastCommit>,
    /// The last commits for deleted topics. Commits identify a topic by name, so they may have been
    /// stored for the recreated topic.
    stale_commits: HashMap<QueueId, LastCommit>,
    /// Topics that the current client has known under two ids. librdkafka keeps the old leader
    /// epochs, and ignores a partition whose new epoch is lower.
    recreated: HashSet<String>,
    has_stalled: bool,
    cluster_id: Option<String>,
    /// Topic ids of earlier clusters, which mirrored commits may carry.
    foreign_ids: HashSet<String>,
    /// The topics that were read on earlier clusters, each with the partitions already looked up on
    /// the current cluster.
    moved: HashMap<String, HashSet<u32>>,
}

impl Recreations {
    /// If a log line reports a different cluster id, forgets the previous cluster's topics and
    /// returns that cluster's id.
    fn on_cluster(&mut self, line: &str) -> Option<String> {
        let (id, _) = line.split_once(": ClusterId: ")?.1.rsplit_once(", ControllerId: ")?;
        if id.is_empty() || self.cluster_id.as_deref() == Some(id) {
            return None;
        }
        let previous = self.cluster_id.replace(id.to_owned())?;
        let Self { cluster_id, mut foreign_ids, seen_ids, ids, mut moved, .. } =
            std::mem::take(self);
        foreign_ids.extend(seen_ids);
        moved.extend(ids.into_keys().map(|topic| (topic, HashSet::new())));
        *self = Self { cluster_id, foreign_ids, moved, ..Self::default() };
        Some(previous)
    }

    fn current_id(&self, topic: &str) -> Option<TopicId> {
        Some(self.qualify(self.ids.get(topic)?))
    }

    fn qualify(&self, topic_id: &str) -> TopicId {
        TopicId::qualified(self.cluster_id.as_deref().unwrap_or_default(), topic_id)
    }

    /// Returns whether `id` belongs to an earlier topic of this name on this cluster. An id from
    /// another cluster comes with an offset that was copied, and is valid.
    fn is_deleted(&self, topic: &str, id: &TopicId) -> bool {
        let Some(current) = self.ids.get(topic) else { return false };
        match id {
            TopicId::Plain(id) => {
                id != current && (self.seen_ids.contains(id) || !self.foreign_ids.contains(id))
            }
            TopicId::Qualified { .. } => {
                let current = self.qualify(current);
                *id != current && id.shares_cluster_with(&current)
            }
        }
    }

    /// Returns whether `id` is known to come from another cluster.
    pub(crate) fn is_foreign(&self, id: &TopicId) -> bool {
        match id {
            TopicId::Plain(id) => self.foreign_ids.contains(id) && !self.seen_ids.contains(id),
            TopicId::Qualified { .. } => {
                self.cluster_id.is_some() && !id.shares_cluster_with(&self.qualify(NO_ID))
            }
        }
    }

    /// Returns whether the partition's topic was read on another cluster. Returns `true` only once
    /// per partition.
    pub(super) fn take_moved(&mut self, queue: QueueId) -> bool {
        self.moved.get_mut(queue.topic()).is_some_and(|seen| seen.insert(queue.index()))
    }

    /// Returns the topic if a log line reports its first id or a new one.
    fn on_log<'a>(&mut self, line: &'a str) -> Option<&'a str> {
        let (before, ids) = line.split_once(" changed id from ")?;
        let (topic, id) = (before.rsplit_once("Topic ")?.1, ids.split_once(" to ")?.1);
        if id == NO_ID || !self.seen_ids.insert(id.to_owned()) {
            return None;
        }
        if self.ids.insert(topic.to_owned(), id.to_owned()).is_some() {
            let stale = self.last_commits.extract_if(|queue, _| queue.topic() == topic);
            self.stale_commits.extend(stale);
            self.recreated.insert(topic.to_owned());
        }
        Some(topic)
    }

    pub(super) fn on_stall(&mut self, queue: QueueId) {
        self.has_stalled |= self.recreated.contains(queue.topic());
    }

    /// Whether a partition of a recreated topic has stalled. Only a new client fixes that.
    pub(crate) fn has_stalled(&self) -> bool {
        self.has_stalled
    }

    pub(super) fn on_client_replaced(&mut self) {
        (self.recreated, self.has_stalled) = (HashSet::new(), false);
    }

    pub(super) fn on_commit_sent(
        &mut self,
        commit: &Commit,
        stored: Option<Watermark>,
        now: Instant,
    ) {
        let sent = commit.watermark;
        self.last_commits.insert(commit.queue, (stored.unwrap_or(sent).min(sent)..=sent, now));
    }

    pub(super) fn on_commit_stored(&mut self, queue: QueueId) {
        // `last_commits` has an entry only if a commit was sent for the recreated topic. That
        // commit has now overwritten the stale commit.
        if self.last_commits.contains_key(&queue) {
            self.stale_commits.remove(&queue);
        }
    }

    pub(crate) fn is_stale(&self, queue: QueueId, committed: Watermark, now: Instant) -> bool {
        let stale = self.stale_commits.get(&queue);
        stale.is_some_and(|(range, at)| range.contains(&committed) && now < *at + STALE_FOR)
    }
}

impl Cluster {
    /// If a log line shows that the servers belong to another cluster, returns the previous
    /// cluster's id.
    pub(crate) fn detect_move(&mut self, log_line: &str) -> Option<String> {
        self.recreations.on_cluster(log_line)
    }

    /// If a log line reports a topic's first id or a new one, returns the partitions of that topic
    /// that the engine has.
    pub(crate) fn detect_topic_id(&mut self, queues: &Queues, log_line: &str) -> Vec<QueueId> {
        let Some(topic) = self.recreations.on_log(log_line) else { return Vec::new() };
        let affected = queues.iter().filter(|(queue, state)| {
            queue.topic() == topic && matches!(state.phase, Phase::Open | Phase::Revoking)
        });
        affected.map(|(queue, _)| queue).collect()
    }

    /// Records the stamp of a partition's committed offset.
    pub(crate) fn on_stamp(&mut self, state: &mut Queue, stamp: Stamp) {
        let Stamp { topic_id, last_read } = stamp;
        // A mirror has its own leader epochs.
        if topic_id.shares_cluster_with(&self.recreations.qualify(NO_ID)) {
            state.history.inherit(last_read);
        }
        state.topic_id = Some(topic_id);
    }

    /// Whether the partition's offsets belong to a deleted topic. Otherwise the partition is given
    /// the topic's current id, if that is known.
    pub(crate) fn has_other_topic_id(&self, queues: &mut Queues, queue: QueueId) -> bool {
        let Some(state) = queues.get_mut(queue) else { return false };
        if state.topic_id.as_ref().is_some_and(|id| self.recreations.is_deleted(queue.topic(), id))
        {
            return true;
        }
        self.adopt_current_id(queue, state);
        false
    }

    fn adopt_current_id(&self, queue: QueueId, state: &mut Queue) {
        if let Some(id) = self.recreations.current_id(queue.topic()) {
            state.topic_id = Some(id);
        }
    }

    /// Returns the topic id to store with a commit, if any.
    pub(crate) fn topic_id_to_commit(
        &mut self,
        cx: &Context<'_>,
        queue: QueueId,
        metadata_max: usize,
    ) -> Option<TopicId> {
        let state = cx.queues.get(queue)?;
        if state.read.is_some()
            && state.topic_id.is_none()
            && !std::mem::replace(&mut self.recreations.has_logged_missing_id, true)
        {
            log::warn!(
                "kafka: no topic id is known for {queue}; a recreated topic may go unnoticed"
            );
        }
        if metadata_max < STAMP_LEN {
            return None;
        }
        let id = state.topic_id.clone()?;
        if self.recreations.is_deleted(queue.topic(), &id) {
            return Some(id);
        }
        // The id may have become known since the partition was opened.
        self.recreations.current_id(queue.topic()).or(Some(id))
    }

    /// Records a seek by the engine, whose offsets then belong to the topic that exists now.
    pub(crate) fn on_seek(&mut self, queue: QueueId, state: &mut Queue) {
        self.deletions.forget(queue.topic());
        self.adopt_current_id(queue, state);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line(old: &str, new: &str) -> String {
        format!("[thrd:main]: Topic t changed id from {old} to {new}")
    }

    #[test]
    fn only_an_unseen_id_replaces_the_known_one() {
        let mut recreations = Recreations::default();
        let changes = [(NO_ID, "a"), ("a", "b"), ("b", "a"), ("a", "b"), ("b", NO_ID)];
        let found = changes.map(|(old, new)| recreations.on_log(&line(old, new)) == Some("t"));
        assert_eq!(found, [true, true, false, false, false]);
        assert_eq!(recreations.ids["t"], "b");
    }

    #[test]
    fn a_commit_of_the_old_topic_is_stale_until_it_is_overwritten() {
        let (mut recreations, queue) = (Recreations::default(), QueueId::new("t", 0));
        let (now, at) = (Instant::now(), |n| Watermark::new(n).unwrap());
        let commit = Commit::new(queue, at(520), String::new(), Default::default());
        recreations.on_log(&line(NO_ID, "a"));
        recreations.on_commit_sent(&commit, Some(at(500)), now);
        recreations.on_log(&line("a", "b"));
        recreations.on_commit_stored(queue);
        let stale = [0, 500, 520].map(|n| recreations.is_stale(queue, at(n), now));
        assert_eq!(stale, [false, true, true]);
        assert!(!recreations.is_stale(queue, at(520), now + STALE_FOR));
        recreations.on_commit_sent(&commit, None, now);
        recreations.on_commit_stored(queue);
        assert!(!recreations.is_stale(queue, at(520), now));
    }
}
