//! Chooses where a group starts a topic that it has never read, once for all partitions.
//!
//! The owner of the topic's first partition looks up the start offsets of all partitions, and
//! commits them in one request. The other members wait until they find that commit. A topic that is
//! read from its end thus starts at a single point in time, whichever member gets a partition and
//! when. Once the group has committed any offset of a topic, a partition without a commit was added
//! later, and starts at its first message. The same applies to a topic that matches a pattern and
//! was created after this source started. `Latest` means the [consumer's start](super::latest).
//!
//! Resolving a start takes four requests: list the partitions, look up their committed offsets,
//! look up the start offsets, and commit those. Any failure is reported to the engine, which
//! retries.
//!
//! The commit covers other members' partitions, and Kafka has no conditional commit. So a delayed
//! commit reads the group's offsets again just before it is sent, and omits the partitions that
//! have an offset by then.

use std::collections::{HashMap, HashSet, VecDeque};
use std::time::{Duration, Instant};

use keylane_source::{Committed, QueueId, SeekTo, SourceError, SourceEvent, Watermark};
use rdkafka::TopicPartitionList;

use super::Offsets;
use crate::acl;
use crate::config::Topics;
use crate::native::{Code, Partition, Tag, Topic, list_at};
use crate::source::cluster::{Cluster, Leaders};
use crate::source::commit::Committer;
use crate::source::context::Context;
use crate::source::queues::{Epoch, Phase, Queues};
use crate::source::requests::{LOOK_UP_TIMEOUT, Request};

/// How long other members wait for the owner of the first partition. If that owner is not a Keylane
/// consumer, it may never commit a start.
const WAIT_MAX: Duration = Duration::from_secs(30);
/// If a lookup has found no committed offsets, that result is trusted for this long. Another member
/// may commit after the lookup, and committing the start position would overwrite that offset. The
/// progress that can be lost is limited to this time plus the duration of the requests.
const TRUST_FOR: Duration = Duration::from_millis(500);

/// A topic's start position that is being resolved.
#[derive(Debug)]
pub(crate) struct Start {
    topic: &'static str,
    wanted: SeekTo,
    /// Whether it is an error if the group has no offset in the topic.
    requires_offsets: bool,
    /// The partitions for which the engine has requested this start.
    waiting: Vec<(QueueId, Epoch)>,
    step: Step,
    /// When the topic's partitions were found to have no committed offsets.
    checked_at: Option<Instant>,
}

impl Start {
    pub(crate) fn committing(&self) -> Vec<QueueId> {
        let waiting = self.waiting.iter().map(|(queue, _)| *queue);
        waiting.filter(|_| matches!(self.step, Step::Stored(_) | Step::Recheck(_))).collect()
    }

    pub(crate) fn is_rechecking(&self) -> bool {
        matches!(self.step, Step::Recheck(_))
    }

    fn is_stale(&self, now: Instant) -> bool {
        self.checked_at.is_none_or(|at| now >= at + TRUST_FOR)
    }

    /// Whether this member still owns a partition that waits for the start.
    fn is_awaited(&self, queues: &Queues) -> bool {
        let epoch = |queue| queues.get(queue).map(|state| state.epoch);
        self.waiting.iter().any(|(queue, requested_in)| epoch(*queue) == Some(*requested_in))
    }
}

/// The current step in resolving a start position.
#[derive(Debug)]
enum Step {
    Partitions,
    /// Looking up the committed offsets of all the topic's partitions.
    Committed(Vec<QueueId>),
    /// Looking up the start offsets of these partitions.
    StartOffsets(Vec<QueueId>),
    /// Committing these offsets. The request may still be queued.
    Stored(Vec<(QueueId, i64)>),
    /// Checking that these partitions still have no committed offset. No commit is sent meanwhile.
    Recheck(Vec<(QueueId, i64)>),
}

/// How to proceed, given the group's committed offsets.
#[derive(Debug, PartialEq, Eq)]
enum Decision {
    /// Start these partitions at this position.
    Begin(Vec<QueueId>, SeekTo),
    /// Wait for another member to commit the start.
    Wait,
    /// Stop the consumer, because `auto.offset.reset` is `none`.
    Refuse,
}

/// The queued requests for start positions, and the time at which each topic began to wait for
/// another member.
#[derive(Debug, Default)]
pub(super) struct Starts {
    requested: Vec<(QueueId, Epoch, SeekTo)>,
    waiting_since: HashMap<&'static str, Instant>,
    /// The requests that commit a start position and have not been sent yet.
    unsent: VecDeque<Tag>,
}

impl Offsets {
    pub(crate) fn enqueue_start(&mut self, queues: &Queues, queue: QueueId, wanted: SeekTo) {
        if let Some(state) = queues.get(queue) {
            self.starts.requested.push((queue, state.epoch, wanted));
        }
    }

    /// Begins to resolve the requested start positions, with one `Start` per topic and position.
    pub(crate) fn begin_starts(&mut self, cx: &mut Context<'_>, cluster: &Cluster) {
        for (queue, epoch, wanted) in std::mem::take(&mut self.starts.requested) {
            let topic = queue.topic();
            let is_new = cluster.catalog().is_new(topic);
            if is_new.is_none() && (wanted == SeekTo::Latest || cx.options.requires_offsets) {
                self.starts.requested.push((queue, epoch, wanted));
                continue;
            }
            let is_new = is_new == Some(true);
            let wanted = if is_new && wanted == SeekTo::Latest { SeekTo::Earliest } else { wanted };
            let in_flight = cx.requests.values_mut().find_map(|request| match request {
                Request::Start(start) if start.topic == topic && start.wanted == wanted => {
                    Some(start)
                }
                _ => None,
            });
            if let Some(start) = in_flight {
                start.waiting.push((queue, epoch));
                continue;
            }
            let start = Start {
                topic,
                wanted,
                requires_offsets: cx.options.requires_offsets && !is_new,
                waiting: vec![(queue, epoch)],
                step: Step::Partitions,
                checked_at: None,
            };
            let tag = cx.requests.register(Request::Start(start));
            cx.client.request_topics(vec![topic.to_owned()], LOOK_UP_TIMEOUT, tag);
        }
    }

    /// Handles the response to a lookup that was sent to resolve a start position. The lookup is of
    /// either committed offsets or start offsets.
    pub(crate) fn on_start_offsets(
        &mut self,
        cx: &mut Context<'_>,
        leaders: &Leaders,
        mut start: Start,
        result: &Result<Vec<Partition>, String>,
        now: Instant,
    ) {
        let step = std::mem::replace(&mut start.step, Step::Partitions);
        let requested = match &step {
            Step::Committed(all) | Step::StartOffsets(all) => all.clone(),
            Step::Partitions | Step::Stored(_) | Step::Recheck(_) => return,
        };
        let found = match offsets_of(&requested, result) {
            Ok(found) => found,
            Err(text) if matches!(step, Step::StartOffsets(_)) => {
                let suspects = leaders.describe_suspects(&requested, now);
                return fail_start(cx, &start, &(text + &suspects));
            }
            Err(text) => return fail_start(cx, &start, &text),
        };
        match step {
            Step::Committed(_) => self.on_start_committed(cx, start, &found, now),
            Step::StartOffsets(_) => {
                let places = self.latest.raise_to_ends(found);
                self.store_start(cx, start, places);
            }
            Step::Partitions | Step::Stored(_) | Step::Recheck(_) => {}
        }
    }

    fn on_start_committed(
        &mut self,
        cx: &mut Context<'_>,
        mut start: Start,
        committed: &[(QueueId, i64)],
        now: Instant,
    ) {
        if committed.iter().any(|(_, offset)| *offset >= 0) {
            self.latest.forget(start.topic);
        }
        report_resolved(cx, &mut start, committed);
        if start.waiting.is_empty() {
            self.starts.waiting_since.remove(start.topic);
            return;
        }
        start.checked_at = Some(now);
        let since = *self.starts.waiting_since.entry(start.topic).or_insert(now);
        let first = committed.first().map(|(queue, _)| *queue);
        let decides = matches!(cx.options.topics, Topics::Assign(_))
            || first.is_some_and(|first| cx.queues.get(first).is_some())
            || now.saturating_duration_since(since) >= WAIT_MAX;
        match decide(&start, committed, decides) {
            Decision::Begin(queues, to) => {
                self.starts.waiting_since.remove(start.topic);
                let to = if to == SeekTo::Latest { self.latest.target(start.topic) } else { to };
                self.look_up_start(cx, start, queues, to);
            }
            Decision::Refuse => cx.outbox.push_error(SourceError::fatal(format!(
                "group {} has no offsets in topic {}, and auto.offset.reset is none: the group is \
                 new there, or its offsets have expired; store offsets for it, or set start_from",
                cx.options.group, start.topic
            ))),
            Decision::Wait => {
                let first = first.map_or_else(String::new, |first| first.to_string());
                let text = format!("waiting for the owner of {first} to resolve it");
                fail_start(cx, &start, &text);
            }
        }
    }

    fn look_up_start(
        &mut self,
        cx: &mut Context<'_>,
        mut start: Start,
        queues: Vec<QueueId>,
        to: SeekTo,
    ) {
        if let SeekTo::Position(at) = to {
            let places = queues.into_iter().map(|queue| (queue, at.to_i64())).collect();
            return self.store_start(cx, start, places);
        }
        let requested = queues.iter().map(|queue| (*queue, to)).collect();
        start.step = Step::StartOffsets(queues);
        cx.request_offsets(Request::Start(start), requested, LOOK_UP_TIMEOUT);
    }

    fn store_start(&mut self, cx: &mut Context<'_>, mut start: Start, places: Vec<(QueueId, i64)>) {
        start.step = Step::Stored(places);
        let tag = cx.requests.register(Request::Start(start));
        self.starts.unsent.push_back(tag);
    }

    /// Sends the commit of one topic's start position. If the last lookup is stale, first checks
    /// again that the topic has no committed offsets. Each topic gets its own request, because one
    /// topic's error could fail the whole request. Returns whether other commits may follow now.
    pub(crate) fn send_start_commit(
        &mut self,
        cx: &mut Context<'_>,
        leaders: &Leaders,
        committer: &mut Committer,
        now: Instant,
    ) -> bool {
        while let Some(tag) = self.starts.unsent.pop_front() {
            // Skip a request that was abandoned when the client was replaced.
            let Some(Request::Start(start)) = cx.requests.get_mut(tag) else { continue };
            let places = match &start.step {
                Step::Stored(places) if start.is_awaited(cx.queues) => places,
                // Abandon this start position: its partitions were lost, and their next owner may
                // have committed since.
                _ => {
                    cx.requests.remove(tag);
                    continue;
                }
            };
            if !start.is_stale(now) {
                let offsets = list_at(places);
                send_start(cx, leaders, committer, tag, offsets, now);
                return true;
            }
            let queues: Vec<_> = places.iter().map(|(queue, _)| *queue).collect();
            start.step = Step::Recheck(places.clone());
            // Block other commits during the recheck. If the start position's commit had to wait
            // behind another slow commit, the result of the recheck would be stale again.
            committer.on_request(tag);
            cx.look_up(&queues, tag);
            return false;
        }
        true
    }
}

pub(crate) fn on_start_topics(
    cx: &mut Context<'_>,
    mut start: Start,
    result: Result<Vec<Topic>, String>,
) {
    let topic =
        result.and_then(|topics| topics.into_iter().next().ok_or_else(omitted_from_response));
    let partitions = topic.and_then(|topic| topic.partitions.map_err(|code| code.to_string()));
    match partitions {
        Ok(partitions) => {
            let all: Vec<_> =
                partitions.into_iter().map(|index| QueueId::new(start.topic, index)).collect();
            start.step = Step::Committed(all.clone());
            let tag = cx.requests.register(Request::Start(start));
            cx.look_up(&all, tag);
        }
        Err(text) => fail_start(cx, &start, &text),
    }
}

/// Handles the group's offsets for the recheck.
pub(crate) fn on_start_recheck(
    cx: &mut Context<'_>,
    cluster: &mut Cluster,
    committer: &mut Committer,
    tag: Tag,
    mut start: Start,
    result: &Result<Vec<Partition>, String>,
    now: Instant,
) {
    let Step::Recheck(places) = &mut start.step else { return };
    let mut places = std::mem::take(places);
    committer.on_response(tag, now);
    let queues: Vec<_> = places.iter().map(|(queue, _)| *queue).collect();
    match offsets_of(&queues, result) {
        Ok(committed) => {
            report_resolved(cx, &mut start, &committed);
            if start.is_awaited(cx.queues) {
                let unsettled: HashSet<_> = uncommitted(&committed).into_iter().collect();
                places.retain(|(queue, _)| unsettled.contains(queue));
                let offsets = list_at(&places);
                start.step = Step::Stored(places);
                let tag = cx.requests.register(Request::Start(start));
                send_start(cx, cluster.leaders(), committer, tag, offsets, now);
            }
        }
        Err(text) => fail_start(cx, &start, &text),
    }
    // Send the ordinary commits too, so that they are not starved when many start positions are
    // being committed.
    committer.flush_commits(cx, cluster, now);
}

/// Sends the commit of the start position that is registered as `tag`.
fn send_start(
    cx: &mut Context<'_>,
    leaders: &Leaders,
    committer: &mut Committer,
    tag: Tag,
    offsets: Result<TopicPartitionList, Code>,
    now: Instant,
) {
    if let Err(code) = committer.send_commit_request(cx.client, tag, offsets) {
        committer.on_response(tag, now);
        if let Some(Request::Start(start)) = cx.requests.remove(tag) {
            on_start_stored(cx, leaders, &start, Err(code), &[]);
        }
    }
}

pub(crate) fn on_start_stored(
    cx: &mut Context<'_>,
    leaders: &Leaders,
    start: &Start,
    whole: Result<(), Code>,
    partitions: &[Partition],
) {
    let stored = whole.and_then(|()| partitions.iter().try_for_each(Partition::accepted));
    match (stored, &start.step) {
        (Ok(()), Step::Stored(places)) => report_start_offsets(cx, &start.waiting, places),
        (Err(code), _) => {
            let reason = leaders.describe_coordinator(code, Instant::now())
                + &acl::to_consume(code, &cx.options.group, start.topic);
            fail_start(cx, start, &reason);
        }
        _ => {}
    }
}

/// Reports the waiting partitions that have a committed offset by now. The offset comes from
/// another member, or from an earlier commit of a start position.
fn report_resolved(cx: &mut Context<'_>, start: &mut Start, committed: &[(QueueId, i64)]) {
    let unsettled = uncommitted(committed);
    let is_settled = |(queue, _): &mut (QueueId, Epoch)| !unsettled.contains(queue);
    let settled: Vec<_> = start.waiting.extract_if(.., is_settled).collect();
    report_start_offsets(cx, &settled, committed);
}

fn report_start_offsets(
    cx: &mut Context<'_>,
    waiting: &[(QueueId, Epoch)],
    places: &[(QueueId, i64)],
) {
    for requested in waiting {
        let at = places.iter().find(|(queue, _)| *queue == requested.0);
        let watermark = at.and_then(|(_, offset)| Watermark::from_i64(*offset));
        // The partition was added after the topic's metadata was read. The engine retries.
        let unknown = || Committed::Failed(SourceError::retryable("the partition is too new"));
        report_start(cx, *requested, watermark.map_or_else(unknown, Committed::at));
    }
}

fn fail_start(cx: &mut Context<'_>, start: &Start, reason: &dyn std::fmt::Display) {
    for requested in &start.waiting {
        let group = &cx.options.group;
        let text =
            format!("resolve the start position of group {group} for {}: {reason}", requested.0);
        report_start(cx, *requested, Committed::Failed(SourceError::retryable(text)));
    }
}

fn report_start(cx: &mut Context<'_>, (queue, epoch): (QueueId, Epoch), committed: Committed) {
    let state = cx.queues.get(queue);
    if state.is_some_and(|state| state.epoch == epoch && state.phase == Phase::Open) {
        cx.outbox.push(SourceEvent::looked_up(queue, committed));
    }
}

/// Returns the partitions that have no committed offset.
fn uncommitted(places: &[(QueueId, i64)]) -> Vec<QueueId> {
    places.iter().filter(|(_, offset)| *offset < 0).map(|(queue, _)| *queue).collect()
}

fn offsets_of(
    queues: &[QueueId],
    result: &Result<Vec<Partition>, String>,
) -> Result<Vec<(QueueId, i64)>, String> {
    let all = result.as_ref().map_err(Clone::clone)?;
    let one = |queue: &QueueId| {
        let one = all.iter().find(|one| one.queue == *queue).ok_or_else(omitted_from_response)?;
        one.accepted().map_err(|code| format!("{queue}: {code}"))?;
        Ok((*queue, one.offset))
    };
    queues.iter().map(one).collect()
}

fn omitted_from_response() -> String {
    "the response omits it".to_owned()
}

/// Decides where the waiting partitions start. `committed` has the group's offset for each
/// partition of the topic, negative if there is none.
fn decide(start: &Start, committed: &[(QueueId, i64)], decides: bool) -> Decision {
    if committed.iter().any(|(_, offset)| *offset >= 0) {
        // The group already reads the topic, so these partitions were added later.
        let queues = start.waiting.iter().map(|(queue, _)| *queue).collect();
        return Decision::Begin(queues, SeekTo::Earliest);
    }
    if start.requires_offsets {
        return Decision::Refuse;
    }
    if !decides {
        return Decision::Wait;
    }
    Decision::Begin(committed.iter().map(|(queue, _)| *queue).collect(), start.wanted)
}

#[cfg(test)]
mod tests;
