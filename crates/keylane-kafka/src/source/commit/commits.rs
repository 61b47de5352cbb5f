//! Sends commits. Waiting commits share one request, and each commit gets its own result. No commit
//! is sent for a partition that this member no longer owns.
//! [`CommitPace`](super::commit_pace::CommitPace) decides when to send.
//!
//! If the coordinator refuses a commit because of a rebalance, the commit is retried for a limited
//! time. The refusal is temporary, and a revoked partition's last commit is sent during exactly
//! such a rebalance.

use std::collections::{BTreeMap, HashSet};
use std::time::{Duration, Instant};

use keylane_source::{Commit, Position, QueueId, SourceError, SourceEvent};
use rdkafka::TopicPartitionList;

use super::outputs::Outgoing;
use crate::acl;
use crate::native::{Code, Partition, Tag, list_committing};
use crate::source::KafkaSource;
use crate::source::cluster::recreation::with_topic_id;
use crate::source::group::broker_session::BrokerSession;
use crate::source::queues::{Epoch, Phase, Queues};
use crate::source::requests::Request;

/// The delay before a commit that was refused during a rebalance is retried.
pub(crate) const COMMIT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// The maximum number of retries of a commit that is refused during a rebalance.
const COMMIT_RETRIES_MAX: u32 = 20;

/// A commit whose result has not been reported to the engine yet.
#[derive(Debug)]
pub(crate) struct Pending {
    pub(crate) commit: Commit,
    /// The partition's epoch when the engine requested the commit. `None` if the engine did not own
    /// the partition, or the commit was cancelled.
    epoch: Option<Epoch>,
    pub(crate) leader_epoch: Option<i32>,
    topic_id: Option<String>,
    /// How often the commit was refused, or a lookup failed to show its outcome.
    pub(crate) refused: u32,
    /// Whether the commit's topic needs a separate request, to find out which topic is unknown or
    /// denied.
    is_alone: bool,
}

impl Pending {
    /// Returns the commit as the broker stores it, with the topic id in its metadata.
    pub(crate) fn to_stored(&self) -> Commit {
        with_topic_id(self.commit.clone(), self.topic_id.as_deref())
    }

    /// Whether the engine still owns the partition, in the epoch in which it requested the commit.
    pub(crate) fn is_owned(&self, queues: &Queues) -> bool {
        let current = queues.get(self.commit.queue).map(|state| state.epoch);
        self.epoch.is_some() && self.epoch == current
    }
}

/// Returns the length of the longest commit metadata. librdkafka reports one partition's error for
/// the whole request. So after a "metadata too long" error, only the longest metadata is known to
/// exceed the broker's limit.
pub(crate) fn longest_metadata(commits: &[Pending]) -> usize {
    commits.iter().map(|pending| pending.to_stored().metadata.len()).max().unwrap_or(0)
}

impl KafkaSource {
    pub(crate) fn enqueue_commit(&mut self, commit: Commit) {
        let pending = self.pending(commit);
        self.commits.push(pending);
    }

    pub(crate) fn pending(&mut self, commit: Commit) -> Pending {
        if let Some(state) = self.queues.get_mut(commit.queue) {
            state.history.on_commit_sent(commit.watermark, &commit.metadata);
            self.round_trips.on_commit(Position::from(commit.watermark) >= state.resume_at());
        }
        let state = self.queues.get(commit.queue);
        let known = state.filter(|state| state.phase != Phase::LookingUp);
        let epoch = known.map(|state| state.epoch);
        self.recreations.on_commit_sent(
            &commit,
            known.and_then(|state| state.stored),
            Instant::now(),
        );
        let leader_epoch = known.and_then(|state| state.leader_epochs.at(commit.watermark.into()));
        let topic_id = self.topic_id_to_commit(commit.queue);
        Pending { commit, epoch, leader_epoch, topic_id, refused: 0, is_alone: false }
    }

    /// Makes the partition's queued commits fail instead of being sent.
    pub(crate) fn cancel_unsent_commits(&mut self, queue: QueueId) {
        let with_outputs = self.outgoing.iter_mut().flat_map(Outgoing::waiting_mut);
        let unsent = self.commits.iter_mut().chain(&mut self.refused).chain(with_outputs);
        unsent
            .filter(|pending| pending.commit.queue == queue)
            .for_each(|pending| pending.epoch = None);
    }

    pub(crate) fn send_commits(&mut self, now: Instant) {
        if self.commit_retry_at.is_some_and(|at| now >= at) {
            self.commit_retry_at = None;
            self.commits.splice(..0, self.refused.drain(..));
            self.retry_outcome_lookups();
        }
        self.complete_needless_commits();
        // A later commit must not overtake one that waits for its retry.
        if !self.commit_pace.may_send(now) || !self.refused.is_empty() {
            return;
        }
        let may_follow = self.send_start_commit(now);
        if may_follow {
            self.flush_commits(now);
        }
    }

    /// Completes the waiting commits that need no request, because the partition is lost or its
    /// topic is deleted.
    fn complete_needless_commits(&mut self) {
        let is_needless = |pending: &mut Pending| {
            !pending.is_owned(&self.queues)
                || self.deletions.is_deleted(pending.commit.queue.topic())
        };
        let needless: Vec<_> = self.commits.extract_if(.., is_needless).collect();
        for pending in needless {
            if pending.is_owned(&self.queues) {
                self.report_commit(pending.commit, Ok(()));
            } else {
                // Another member may own the partition. After a rejoin, the broker could still
                // accept this commit, which would move the group's offset back.
                self.report_commit(
                    pending.commit,
                    Err(&"the queue is no longer assigned to this member"),
                );
            }
        }
    }

    /// Sends the waiting commits, even if another commit request is in flight.
    pub(crate) fn flush_commits(&mut self, now: Instant) {
        self.complete_needless_commits();
        let alone = self.commits.iter().filter(|pending| pending.is_alone);
        let separate: HashSet<_> = alone.map(|pending| pending.commit.queue.topic()).collect();
        let mut requests = BTreeMap::<_, Vec<_>>::new();
        for pending in std::mem::take(&mut self.commits) {
            let topic = pending.commit.queue.topic();
            let is_alone = separate.contains(topic) || self.deletions.is_suspected(topic);
            requests.entry(is_alone.then_some(topic)).or_default().push(pending);
        }
        for commits in requests.into_values() {
            // A partition can have several commits here, because the engine repeats a commit that
            // takes too long. A request has one offset per partition, so only the newest commit is
            // sent, and its result also applies to the older commits.
            let newest: BTreeMap<_, _> = commits.iter().map(|it| (it.commit.queue, it)).collect();
            let stored: Vec<_> = newest.values().map(|pending| pending.to_stored()).collect();
            let leader_epochs = newest.values().map(|pending| pending.leader_epoch);
            let offsets = list_committing(stored.iter().zip(leader_epochs));
            let tag = self.register_request(Request::Commits(commits));
            self.send_commit_request(tag, offsets, now);
        }
    }

    pub(crate) fn send_commit_request(
        &mut self,
        tag: Tag,
        offsets: Result<TopicPartitionList, Code>,
        now: Instant,
    ) {
        self.commit_pace.on_request(tag);
        if let Err(code) = offsets.and_then(|offsets| self.client.commit(&offsets, tag)) {
            self.on_stored(tag, Err(code), &[], now);
        }
    }

    pub(crate) fn on_stored(
        &mut self,
        tag: Tag,
        whole: Result<(), Code>,
        partitions: &[Partition],
        now: Instant,
    ) {
        self.commit_pace.on_response(tag, now);
        let commits = match self.requests.remove(&tag) {
            Some(Request::Commits(commits)) => commits,
            Some(Request::Start(start)) => return self.on_start_stored(&start, whole, partitions),
            _ => return,
        };
        let longest = longest_metadata(&commits);
        let topic = |pending: &Pending| pending.commit.queue.topic();
        let is_mixed = commits.windows(2).any(|pair| topic(&pair[0]) != topic(&pair[1]));
        let mut alone = Vec::new();
        for mut pending in commits {
            let one = partitions.iter().find(|one| one.queue == pending.commit.queue);
            match whole.and(one.map_or(Err(Code::MISSING), Partition::accepted)) {
                Ok(()) => self.report_commit(pending.commit, Ok(())),
                Err(Code::REBALANCING) if pending.refused < COMMIT_RETRIES_MAX => {
                    pending.refused += 1;
                    self.refused.push(pending);
                    self.commit_retry_at.get_or_insert(now + COMMIT_RETRY_DELAY);
                }
                // librdkafka reports one topic's error for the whole request.
                Err(Code::UNKNOWN_TOPIC | Code::TOPIC_DENIED) if is_mixed => {
                    alone.push(Pending { is_alone: true, ..pending });
                }
                Err(code) => {
                    if code == Code::UNKNOWN_TOPIC {
                        self.deletions.on_unknown_topic(topic(&pending));
                        self.reach.probe_first(topic(&pending));
                    }
                    if code == Code::METADATA_TOO_LONG {
                        self.shorten_metadata(longest);
                    }
                    let reason = self.leaders.describe_coordinator(code, now)
                        + &acl::to_consume(code, &self.options.group, topic(&pending));
                    self.report_commit(pending.commit, Err(&reason));
                }
            }
        }
        self.commits.splice(..0, alone);
    }

    /// Lowers the metadata limit to half the length of the metadata that the broker has refused.
    /// The engine then repeats the commit with shorter metadata.
    pub(crate) fn shorten_metadata(&mut self, refused: usize) {
        self.metadata_max = self.metadata_max.min(refused / 2);
    }

    /// Returns the partitions that have a non-transactional commit queued or in flight.
    pub(crate) fn with_open_commits(&self) -> HashSet<QueueId> {
        let sent = self.requests.values().flat_map(|request| match request {
            Request::Commits(commits) => &commits[..],
            _ => &[],
        });
        self.commits.iter().chain(&self.refused).chain(sent).map(|it| it.commit.queue).collect()
    }

    pub(crate) fn report_commit(
        &mut self,
        commit: Commit,
        result: Result<(), &dyn std::fmt::Display>,
    ) {
        if result.is_ok()
            && let Some(state) = self.queues.get_mut(commit.queue)
        {
            state.stored = Some(commit.watermark);
            state.history.on_commit_stored(commit.watermark, &commit.metadata);
            self.recreations.on_commit_stored(commit.queue);
        }
        let result = result.map_err(|reason| {
            SourceError::retryable(format!(
                "commit {} at {} for group {}: {reason}",
                commit.queue, commit.watermark, self.options.group
            ))
        });
        self.pending_events.push_back(SourceEvent::CommitResult { commit, result });
    }

    pub(crate) fn has_pending_commits(&self) -> bool {
        let commits =
            |request: &Request| matches!(request, Request::Commits(_) | Request::Outcome(_));
        let has_outputs = self.outgoing.as_ref().is_some_and(Outgoing::is_busy);
        let waiting = !self.commits.is_empty() || !self.refused.is_empty() || has_outputs;
        waiting || self.requests.values().any(commits)
    }

    /// Fails or repeats the requests of a replaced client, whose partitions have been lost.
    pub(crate) fn abandon_requests(&mut self) {
        self.commit_pace.on_client_replaced();
        self.broker_session.iter_mut().for_each(BrokerSession::on_client_replaced);
        for request in std::mem::take(&mut self.requests).into_values() {
            match request {
                Request::Commits(commits) => commits.into_iter().for_each(|pending| {
                    self.report_commit(pending.commit, Err(&"the client was replaced"));
                }),
                Request::Outcome(commits) => self.look_up_outcome(commits),
                Request::Catalog => self.catalog.set_initial(None),
                Request::PartitionScan => self.partition_scan.on_listing(None),
                _ => {}
            }
        }
    }

    /// Fails all unfinished commits, because the source is closing.
    pub(crate) fn fail_commits(&mut self) {
        let mut open = std::mem::take(&mut self.commits);
        open.append(&mut self.refused);
        open.extend(self.outgoing.iter_mut().flat_map(Outgoing::take_all));
        for request in std::mem::take(&mut self.requests).into_values() {
            if let Request::Commits(commits) | Request::Outcome(commits) = request {
                open.extend(commits);
            }
        }
        for pending in open {
            self.report_commit(pending.commit, Err(&"no response before the source was closed"));
        }
    }
}

#[cfg(test)]
mod tests;
