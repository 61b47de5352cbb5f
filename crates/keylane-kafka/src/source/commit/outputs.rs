//! Commits offsets together with outputs. One transaction runs at a time, with as many waiting
//! commits as fit.

use std::sync::Arc;
use std::time::Instant;

use keylane_source::{Commit, Committed, Output, OutputCheck, QueueId, SourceError, Watermark};

use super::Committer;
use super::commits::{COMMIT_RETRY_DELAY, Pending, longest_metadata, report_commit};
use crate::config::Topics;
use crate::native::Partition;
use crate::source::cluster::Cluster;
use crate::source::context::Context;
use crate::source::fetch::STALLED_AFTER;
use crate::source::offsets::committed_of;
use crate::source::requests::Request;
use crate::transactions::{Job, Part, Stored, Transactions, UNSOUND};

mod in_doubt;

use in_doubt::InDoubt;

/// The source's state for transactional commits.
#[derive(Debug)]
pub(crate) struct Outgoing {
    thread: Transactions,
    output_max: usize,
    /// Commits that wait for the next transaction.
    waiting: Vec<(Pending, Batch)>,
    /// The commits of the running transaction.
    running: Vec<Pending>,
    /// Commits whose outcome is unknown. Their outcome is looked up again soon.
    unknown: Vec<Pending>,
    in_doubt: InDoubt,
    /// How long the running transaction has lasted, in ticks of the stall check.
    age: u64,
    /// Why the running transaction is overdue, if it is.
    stall: Option<String>,
}

/// The outputs of one commit.
#[derive(Debug)]
struct Batch {
    outputs: Vec<Output>,
    bytes: usize,
}

/// A transaction that has had an error counts as overdue after this many ticks. The limit is short
/// because a rebalance doubles the delay: both the old and the new owner of a partition wait for a
/// transaction. The description of a stall is refreshed at the same interval.
const FAILING_AFTER: u64 = 3;

/// A commit with an unknown outcome is reported as failed after this many lookups have returned an
/// outdated offset (one that is older than the last stored commit). That allows ten minutes of
/// retries. After a crash, the coordinator can return outdated offsets for five minutes, while it
/// waits for lost members.
const OLDER_MAX: u32 = 6_000;

/// The outcome of a finished transaction, as inferred from the group's committed offset.
#[derive(Debug, PartialEq)]
enum Outcome {
    Committed,
    Aborted,
    /// The returned offset is older than an offset that was stored earlier. A coordinator that has
    /// just started may return such an offset until it stores the next commit.
    Older,
}

impl Outcome {
    fn of(commit: &Commit, found: &Partition, before: Option<Watermark>) -> Self {
        match Watermark::from_i64(found.offset) {
            Some(stored) if stored == commit.watermark && found.metadata == commit.metadata => {
                Self::Committed
            }
            stored if stored < before => Self::Older,
            _ => Self::Aborted,
        }
    }
}

impl Outgoing {
    pub(crate) fn new(thread: Transactions, output_max: usize) -> Self {
        let [running, unknown] = [const { Vec::new() }; 2];
        Self {
            thread,
            output_max,
            waiting: Vec::new(),
            running,
            unknown,
            in_doubt: InDoubt::default(),
            age: 0,
            stall: None,
        }
    }

    pub(super) fn has_waiting(&self, queues: &[QueueId]) -> bool {
        self.waiting.iter().any(|(pending, _)| queues.contains(&pending.commit.queue))
    }

    pub(super) fn waiting_mut(&mut self) -> impl Iterator<Item = &mut Pending> {
        self.waiting.iter_mut().map(|(pending, _)| pending)
    }

    /// Returns why the broker refuses the transactional producer, if it does.
    pub(super) fn refusal(&self) -> Option<String> {
        self.thread.refusal()
    }

    pub(super) fn has_unsound_broker(&self) -> bool {
        self.thread.has_unsound_broker()
    }

    pub(super) fn close(&self) {
        self.thread.close();
    }

    pub(super) fn is_busy(&self) -> bool {
        !self.waiting.is_empty() || !self.running.is_empty() || !self.unknown.is_empty()
    }

    /// Counts a tick. If the running transaction is overdue, returns the reason and the partitions
    /// that wait for the transaction.
    pub(super) fn tick(&mut self) -> Option<(String, Vec<QueueId>)> {
        if self.running.is_empty() {
            return None;
        }
        self.age += 1;
        let is_overdue =
            self.age > STALLED_AFTER || (self.age > FAILING_AFTER && self.thread.has_error());
        if is_overdue && (self.stall.is_none() || self.age.is_multiple_of(FAILING_AFTER)) {
            self.stall = Some(self.thread.describe_stall());
        }
        let all = self.running.iter().chain(self.waiting.iter().map(|(pending, _)| pending));
        let queues = all.map(|pending| pending.commit.queue);
        Some((self.stall.clone()?, queues.collect()))
    }

    /// Counts a tick, and describes the commits whose outcome is overdue. `requested` yields the
    /// partitions with a lookup in flight.
    pub(super) fn tick_in_doubt(
        &mut self,
        requested: impl Iterator<Item = QueueId>,
    ) -> Vec<(QueueId, String)> {
        let queues: Vec<_> =
            self.unknown.iter().map(|it| it.commit.queue).chain(requested).collect();
        let overdue = self.in_doubt.tick(&queues).into_iter();
        overdue.map(|(queue, text)| (queue, self.thread.with_cause(&text))).collect()
    }

    /// Removes and returns all commits that have no result yet.
    pub(super) fn take_all(&mut self) -> Vec<Pending> {
        let waiting = self.waiting.drain(..).map(|(pending, _)| pending);
        self.running.drain(..).chain(self.unknown.drain(..)).chain(waiting).collect()
    }
}

impl Committer {
    pub(crate) fn output_max(&self) -> usize {
        self.outgoing.as_ref().map_or(0, |outgoing| outgoing.output_max)
    }

    pub(crate) fn commit_bytes_max(&self) -> usize {
        self.outgoing.as_ref().map_or(usize::MAX, |outgoing| outgoing.thread.bytes_max())
    }

    pub(crate) fn output_check(&self) -> Option<Arc<dyn OutputCheck>> {
        self.outgoing.as_ref().map(|outgoing| outgoing.thread.output_check())
    }

    pub(crate) fn enqueue_outputs(&mut self, pending: Pending, outputs: Vec<Output>) {
        if let Some(outgoing) = &mut self.outgoing {
            let bytes = outputs.iter().map(Output::size).sum();
            outgoing.waiting.push((pending, Batch { outputs, bytes }));
        }
    }

    /// Begins the next transaction, unless one is running.
    pub(crate) fn send_outputs(&mut self, cx: &mut Context<'_>, cluster: &mut Cluster) {
        if self.outgoing.as_ref().is_none_or(|it| !it.running.is_empty() || it.waiting.is_empty()) {
            return;
        }
        // Hold back partitions that have a non-transactional commit open. Even if the engine has
        // abandoned that commit, librdkafka may still send it. If that commit were stored after
        // the transaction, it would move the offset back, and the next owner would repeat the
        // outputs.
        let blocked = self.with_open_commits(cx.requests);
        let is_blocked = |pending: &Pending| blocked.contains(&pending.commit.queue);
        let Some(outgoing) = &mut self.outgoing else { return };
        // Commit revoked partitions first, because the rebalance waits for them.
        let is_open = |queue| cx.queues.get(queue).is_some_and(|state| state.is_open());
        outgoing.waiting.sort_by_key(|(it, _)| (is_blocked(it), is_open(it.commit.queue)));
        let free = outgoing.waiting.partition_point(|(pending, _)| !is_blocked(pending));
        if free == 0 {
            return;
        }
        let (bytes_max, mut bytes) = (outgoing.thread.bytes_max(), 0);
        let fitting = outgoing.waiting[..free].iter().take_while(|(_, batch)| {
            bytes += batch.bytes;
            bytes <= bytes_max
        });
        let count = fitting.count().max(1);
        let waiting: Vec<_> = outgoing.waiting.drain(..count).collect();
        let (ours, others): (Vec<_>, Vec<_>) =
            waiting.into_iter().partition(|(pending, _)| pending.is_owned(cx.queues));
        for (pending, _) in others {
            report_commit(
                cx,
                cluster,
                pending.commit,
                Err(&"the queue is no longer assigned to this member"),
            );
        }
        if ours.is_empty() {
            return;
        }
        // librdkafka forgets its generation before it reports the partitions as lost. Nothing would
        // fence a transaction that is sent in between.
        let needs_membership = matches!(cx.options.topics, Topics::Subscribe(_));
        let Some(group) = cx.client.group().filter(|group| !needs_membership || group.is_member())
        else {
            for (pending, _) in ours {
                report_commit(cx, cluster, pending.commit, Err(&"this member has left the group"));
            }
            return;
        };
        let Some(outgoing) = &mut self.outgoing else { return };
        let job = |(pending, Batch { outputs, bytes }): (Pending, Batch)| {
            let (commit, leader_epoch) = (pending.to_stored(), pending.leader_epoch);
            let has_offset = !cluster.is_deleted(commit.queue.topic());
            outgoing.running.push(pending);
            Part { commit, leader_epoch, has_offset, outputs, bytes }
        };
        let commits = ours.into_iter().map(job).collect();
        (outgoing.age, outgoing.stall) = (0, None);
        outgoing.thread.begin(Job { group, commits });
    }

    /// Reports the results of the finished transaction's commits.
    pub(crate) fn serve_outputs(&mut self, cx: &mut Context<'_>, cluster: &mut Cluster) {
        let Some(outgoing) = &mut self.outgoing else { return };
        if outgoing.thread.take_refused() {
            let error = format!("store outputs exactly once: {UNSOUND}");
            cx.outbox.push_error(SourceError::fatal(error));
        }
        if outgoing.running.is_empty() {
            return;
        }
        let Some(stored) = outgoing.thread.result().transpose() else { return };
        let ended = std::mem::take(&mut outgoing.running);
        let Ok(stored) = stored else {
            return ended.into_iter().for_each(|pending| {
                report_commit(
                    cx,
                    cluster,
                    pending.commit,
                    Err(&"the thread for transactions has ended"),
                );
            });
        };
        let (mut unknown, longest) = (Vec::new(), longest_metadata(&ended));
        for (pending, stored) in ended.into_iter().zip(stored) {
            match stored {
                Stored::Yes => report_commit(cx, cluster, pending.commit, Ok(())),
                Stored::Unknown => unknown.push(pending),
                Stored::No { reason, is_too_long } => {
                    if is_too_long {
                        self.shorten_metadata(longest);
                    }
                    report_commit(cx, cluster, pending.commit, Err(&reason));
                }
            }
        }
        look_up_outcome(cx, unknown);
    }

    pub(crate) fn on_outcome(
        &mut self,
        cx: &mut Context<'_>,
        cluster: &mut Cluster,
        commits: Vec<Pending>,
        result: &Result<Vec<Partition>, String>,
        now: Instant,
    ) {
        let mut again = Vec::new();
        for mut pending in commits {
            let queue = pending.commit.queue;
            let found = result.iter().flatten().find(|one| one.queue == queue);
            let Some(found) = found.filter(|one| one.accepted().is_ok()) else {
                if let Some(outgoing) = &mut self.outgoing
                    && let Committed::Failed(error) = committed_of(queue, &cx.options.group, result)
                {
                    outgoing.in_doubt.on_failed_lookup(queue, error.to_string());
                }
                again.push(pending);
                continue;
            };
            let before = cx.queues.get(queue).and_then(|state| state.stored);
            match (Outcome::of(&pending.to_stored(), found, before), &mut self.outgoing) {
                (Outcome::Committed, _) => report_commit(cx, cluster, pending.commit, Ok(())),
                (Outcome::Older, Some(outgoing)) if pending.refused < OLDER_MAX => {
                    pending.refused += 1;
                    let cause = "the coordinator returns an offset from before the last commit";
                    outgoing.in_doubt.on_failed_lookup(queue, cause.to_owned());
                    outgoing.unknown.push(pending);
                    self.commit_retry_at.get_or_insert(now + COMMIT_RETRY_DELAY);
                }
                (Outcome::Older, _) => {
                    report_commit(
                        cx,
                        cluster,
                        pending.commit,
                        Err(&"the group has lost an earlier commit"),
                    );
                }
                (Outcome::Aborted, _) => {
                    report_commit(cx, cluster, pending.commit, Err(&"the transaction was aborted"));
                }
            }
        }
        if let (Some(outgoing), false) = (&mut self.outgoing, again.is_empty()) {
            outgoing.unknown.append(&mut again);
            self.commit_retry_at.get_or_insert(now + COMMIT_RETRY_DELAY);
        }
    }

    pub(super) fn retry_outcome_lookups(&mut self, cx: &mut Context<'_>) {
        let unknown = self.outgoing.as_mut().map(|outgoing| std::mem::take(&mut outgoing.unknown));
        look_up_outcome(cx, unknown.unwrap_or_default());
    }
}

/// Looks up the group's committed offsets to learn whether a transaction was committed. This is
/// needed when the producer could not determine the outcome.
pub(crate) fn look_up_outcome(cx: &mut Context<'_>, commits: Vec<Pending>) {
    if !commits.is_empty() {
        let queues: Vec<_> = commits.iter().map(|pending| pending.commit.queue).collect();
        let tag = cx.requests.register(Request::Outcome(commits));
        cx.look_up(&queues, tag);
    }
}

#[cfg(test)]
mod tests {
    use keylane_source::CommitTag;
    use rdkafka::types::RDKafkaRespErr;

    use super::*;

    #[test]
    fn an_offset_from_before_the_last_commit_says_nothing() {
        let queue = QueueId::new("t", 0);
        let mark = |offset| Watermark::new(offset).unwrap();
        let commit = Commit::new(queue, mark(7), "m".to_owned(), CommitTag(1));
        let outcome = |offset, metadata: &str, before: Option<u64>| {
            let (metadata, code) =
                (metadata.to_owned(), RDKafkaRespErr::RD_KAFKA_RESP_ERR_NO_ERROR.into());
            let found = Partition { queue, offset, metadata, leader_epoch: None, code };
            Outcome::of(&commit, &found, before.map(mark))
        };
        assert_eq!(outcome(7, "m", Some(5)), Outcome::Committed);
        assert_eq!(outcome(5, "m", Some(5)), Outcome::Aborted);
        assert_eq!(outcome(4, "m", Some(5)), Outcome::Older);
        assert_eq!(outcome(-1, "", Some(5)), Outcome::Older);
        assert_eq!(outcome(-1, "", None), Outcome::Aborted);
        assert_eq!(outcome(7, "other", None), Outcome::Aborted, "it was committed before");
    }
}
