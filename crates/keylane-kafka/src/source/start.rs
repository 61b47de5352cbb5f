//! Where a group begins a topic that it has never read: settled once, for all partitions together.
//!
//! The member that has the topic's first partition looks up where all of them begin, and commits
//! that in one request; the others wait until they find that commit. So a topic read from its end
//! on starts at one moment, whichever member gets a partition and when. Once the group has committed
//! anything of a topic, a partition without a commit is one that was added since: it begins at its
//! first message. So does a topic that a pattern matches and that was created after this source started.
//!
//! The steps of a settlement, each one request: which partitions there are, what the group has
//! committed for them, where the start lies, the commit. Whatever fails is answered as failed, and
//! the engine asks again.
//!
//! The commit covers other members' partitions, and Kafka has no conditional commit. So one that was
//! delayed reads the group's offsets again when its turn comes, and omits those that exist by then.

use std::collections::{HashMap, HashSet, VecDeque};
use std::time::{Duration, Instant};

use keylane_source::{Committed, QueueId, SeekTo, SourceError, SourceEvent, Watermark};

use super::queues::{Epoch, Phase, Queues};
use super::requests::{LOOK_UP_TIMEOUT, Request};
use super::{KafkaSource, Topics};
use crate::acl;
use crate::native::{Code, Partition, Tag, Topic, list_at};

/// For how long the others wait for the member with the first partition. Another client's may
/// never settle anything.
const WAIT_MAX: Duration = Duration::from_secs(30);
/// For how long a start trusts a lookup that found no committed offsets. This, and the duration of
/// the requests, bounds how much of another member's progress its commit can overwrite.
const TRUST_FOR: Duration = Duration::from_millis(500);

/// A start on its way to being settled.
#[derive(Debug)]
pub(super) struct Start {
    topic: &'static str,
    wanted: SeekTo,
    /// Who asked.
    waiting: Vec<(QueueId, Epoch)>,
    step: Step,
    /// When its partitions were found to have no committed offsets.
    checked_at: Option<Instant>,
}

impl Start {
    pub(super) fn committing(&self) -> Vec<QueueId> {
        let waiting = self.waiting.iter().map(|(queue, _)| *queue);
        waiting.filter(|_| matches!(self.step, Step::Stored(_) | Step::Recheck(_))).collect()
    }

    fn is_stale(&self, now: Instant) -> bool {
        self.checked_at.is_none_or(|at| now >= at + TRUST_FOR)
    }

    /// Whether this member still owns a partition that waits for the start.
    fn is_awaited(&self, queues: &Queues) -> bool {
        let epoch = |queue| queues.get(queue).map(|state| state.epoch);
        self.waiting.iter().any(|(queue, asked_in)| epoch(*queue) == Some(*asked_in))
    }
}

/// What was asked last.
#[derive(Debug)]
enum Step {
    Partitions,
    /// Of all these partitions.
    Committed(Vec<QueueId>),
    /// Where these begin.
    Places(Vec<QueueId>),
    /// The commit of these offsets, which may still wait for its turn.
    Stored(Vec<(QueueId, i64)>),
    /// Whether these partitions are still uncommitted. No commit is sent meanwhile.
    Recheck(Vec<(QueueId, i64)>),
}

/// What follows from what the group has committed.
#[derive(Debug, PartialEq, Eq)]
enum Decision {
    /// Begin these there.
    Begin(Vec<QueueId>, SeekTo),
    /// Another member settles it.
    Wait,
}

/// The starts that were asked for and not begun, and since when topics wait for another member.
#[derive(Debug, Default)]
pub(super) struct Starts {
    asked: Vec<(QueueId, Epoch, SeekTo)>,
    waiting_since: HashMap<&'static str, Instant>,
    /// The requests whose commit waits for its turn.
    unsent: VecDeque<Tag>,
}

impl KafkaSource {
    pub(super) fn ask_start(&mut self, queue: QueueId, wanted: SeekTo) {
        if let Some(state) = self.queues.get(queue) {
            self.starts.asked.push((queue, state.epoch, wanted));
        }
    }

    /// Begins what was asked for, a topic at a time.
    pub(super) fn begin_starts(&mut self) {
        for (queue, epoch, wanted) in std::mem::take(&mut self.starts.asked) {
            let topic = queue.topic();
            let wanted = match (wanted, self.catalog.is_new(topic)) {
                (SeekTo::Latest, Some(true)) => SeekTo::Earliest,
                (SeekTo::Latest, None) => {
                    self.starts.asked.push((queue, epoch, wanted));
                    continue;
                }
                _ => wanted,
            };
            let under_way = self.requests.values_mut().find_map(|request| match request {
                Request::Start(start) if start.topic == topic && start.wanted == wanted => {
                    Some(start)
                }
                _ => None,
            });
            if let Some(start) = under_way {
                start.waiting.push((queue, epoch));
                continue;
            }
            let waiting = vec![(queue, epoch)];
            let start = Start { topic, wanted, waiting, step: Step::Partitions, checked_at: None };
            let tag = self.note(Request::Start(start));
            self.client.ask_topics(vec![topic.to_owned()], LOOK_UP_TIMEOUT, tag);
        }
    }

    pub(super) fn on_start_topics(&mut self, mut start: Start, result: Result<Vec<Topic>, String>) {
        let topic = result.and_then(|topics| topics.into_iter().next().ok_or_else(unnamed));
        let partitions = topic.and_then(|topic| topic.partitions.map_err(|code| code.to_string()));
        match partitions {
            Ok(partitions) => {
                let all: Vec<_> =
                    partitions.into_iter().map(|index| QueueId::new(start.topic, index)).collect();
                start.step = Step::Committed(all.clone());
                let tag = self.note(Request::Start(start));
                self.look_up(&all, tag);
            }
            Err(text) => self.fail_start(&start, &text),
        }
    }

    /// The answer to a question about offsets: committed ones, or places.
    pub(super) fn on_start_offsets(
        &mut self,
        mut start: Start,
        result: &Result<Vec<Partition>, String>,
        now: Instant,
    ) {
        let step = std::mem::replace(&mut start.step, Step::Partitions);
        let asked = match &step {
            Step::Committed(all) | Step::Places(all) => all.clone(),
            Step::Partitions | Step::Stored(_) | Step::Recheck(_) => return,
        };
        let found = match offsets_of(&asked, result) {
            Ok(found) => found,
            Err(text) if matches!(step, Step::Places(_)) => {
                let suspects = self.leaders.describe_suspects(&asked, now);
                return self.fail_start(&start, &(text + &suspects));
            }
            Err(text) => return self.fail_start(&start, &text),
        };
        match step {
            Step::Committed(_) => self.on_start_committed(start, &found, now),
            Step::Places(_) => self.store_start(start, found),
            Step::Partitions | Step::Stored(_) | Step::Recheck(_) => {}
        }
    }

    fn on_start_committed(&mut self, mut start: Start, committed: &[(QueueId, i64)], now: Instant) {
        self.answer_settled(&mut start, committed);
        if start.waiting.is_empty() {
            self.starts.waiting_since.remove(start.topic);
            return;
        }
        start.checked_at = Some(now);
        let since = *self.starts.waiting_since.entry(start.topic).or_insert(now);
        let first = committed.first().map(|(queue, _)| *queue);
        let decides = matches!(self.options.topics, Topics::Assign(_))
            || first.is_some_and(|first| self.queues.get(first).is_some())
            || now.saturating_duration_since(since) >= WAIT_MAX;
        match decide(&start, committed, decides) {
            Decision::Begin(queues, to) => {
                self.starts.waiting_since.remove(start.topic);
                self.look_up_start(start, queues, to);
            }
            Decision::Wait => {
                let first = first.map_or_else(String::new, |first| first.to_string());
                let text = format!("waiting for the owner of {first} to resolve it");
                self.fail_start(&start, &text);
            }
        }
    }

    /// Responds for the partitions that another member, or an earlier start, has settled meanwhile.
    fn answer_settled(&mut self, start: &mut Start, committed: &[(QueueId, i64)]) {
        let unsettled = open(committed);
        let is_settled = |(queue, _): &mut (QueueId, Epoch)| !unsettled.contains(queue);
        let settled: Vec<_> = start.waiting.extract_if(.., is_settled).collect();
        self.answer_start(&settled, committed);
    }

    fn look_up_start(&mut self, mut start: Start, queues: Vec<QueueId>, to: SeekTo) {
        if let SeekTo::Position(at) = to {
            let places = queues.into_iter().map(|queue| (queue, at.to_i64())).collect();
            return self.store_start(start, places);
        }
        let asked = queues.iter().map(|queue| (*queue, to)).collect();
        start.step = Step::Places(queues);
        self.ask_offsets(Request::Start(start), asked, LOOK_UP_TIMEOUT);
    }

    fn store_start(&mut self, mut start: Start, places: Vec<(QueueId, i64)>) {
        start.step = Step::Stored(places);
        let tag = self.note(Request::Start(start));
        self.starts.unsent.push_back(tag);
    }

    /// Sends the commit of one start, or its recheck. Topics do not share a request, because one could
    /// fail the others. Returns whether other commits may follow now.
    pub(super) fn send_start_commit(&mut self, now: Instant) -> bool {
        while let Some(tag) = self.starts.unsent.pop_front() {
            // A replacement of the client has ended the request.
            let Some(Request::Start(start)) = self.requests.get_mut(&tag) else { continue };
            let places = match &start.step {
                Step::Stored(places) if start.is_awaited(&self.queues) => places,
                // The next owner may have committed since.
                _ => {
                    self.requests.remove(&tag);
                    continue;
                }
            };
            if !start.is_stale(now) {
                let offsets = list_at(places);
                self.send_commit_request(tag, offsets, now);
                return true;
            }
            let queues: Vec<_> = places.iter().map(|(queue, _)| *queue).collect();
            start.step = Step::Recheck(places.clone());
            // It keeps the turn. Behind another slow commit, its result would be stale again.
            self.commit_pace.on_request(tag);
            self.look_up(&queues, tag);
            return false;
        }
        true
    }

    /// Handles the group's offsets, for the first lookup or for the recheck.
    pub(super) fn on_start_lookup(
        &mut self,
        tag: Tag,
        mut start: Start,
        result: &Result<Vec<Partition>, String>,
        now: Instant,
    ) {
        let Step::Recheck(places) = &mut start.step else {
            return self.on_start_offsets(start, result, now);
        };
        let mut places = std::mem::take(places);
        self.commit_pace.on_response(tag, now);
        let queues: Vec<_> = places.iter().map(|(queue, _)| *queue).collect();
        match offsets_of(&queues, result) {
            Ok(committed) => {
                self.answer_settled(&mut start, &committed);
                if start.is_awaited(&self.queues) {
                    let unsettled: HashSet<_> = open(&committed).into_iter().collect();
                    places.retain(|(queue, _)| unsettled.contains(queue));
                    let offsets = list_at(&places);
                    start.step = Step::Stored(places);
                    let tag = self.note(Request::Start(start));
                    self.send_commit_request(tag, offsets, now);
                }
            }
            Err(text) => self.fail_start(&start, &text),
        }
        // They share the turn, so that many starts cannot starve them.
        self.flush_commits(now);
    }

    pub(super) fn on_start_stored(
        &mut self,
        start: &Start,
        whole: Result<(), Code>,
        partitions: &[Partition],
    ) {
        let stored = whole.and_then(|()| partitions.iter().try_for_each(Partition::accepted));
        match (stored, &start.step) {
            (Ok(()), Step::Stored(places)) => self.answer_start(&start.waiting, places),
            (Err(code), _) => {
                let reason = self.leaders.describe_coordinator(code, Instant::now())
                    + &acl::to_consume(code, &self.options.group, start.topic);
                self.fail_start(start, &reason);
            }
            _ => {}
        }
    }

    fn answer_start(&mut self, waiting: &[(QueueId, Epoch)], places: &[(QueueId, i64)]) {
        for asked in waiting {
            let at = places.iter().find(|(queue, _)| *queue == asked.0);
            let watermark = at.and_then(|(_, offset)| Watermark::from_i64(*offset));
            // One that was added after the topic was described: asked for again.
            let unknown = || Committed::Failed(SourceError::retryable("the partition is too new"));
            self.tell_start(*asked, watermark.map_or_else(unknown, Committed::at));
        }
    }

    fn fail_start(&mut self, start: &Start, reason: &dyn std::fmt::Display) {
        for asked in &start.waiting {
            let group = &self.options.group;
            let text =
                format!("resolve the start position of group {group} for {}: {reason}", asked.0);
            self.tell_start(*asked, Committed::Failed(SourceError::retryable(text)));
        }
    }

    fn tell_start(&mut self, (queue, epoch): (QueueId, Epoch), committed: Committed) {
        let state = self.queues.get(queue);
        if state.is_some_and(|state| state.epoch == epoch && state.phase == Phase::Open) {
            self.told.push_back(SourceEvent::LookedUp { queue, committed });
        }
    }
}

/// Those without an offset.
fn open(places: &[(QueueId, i64)]) -> Vec<QueueId> {
    places.iter().filter(|(_, offset)| *offset < 0).map(|(queue, _)| *queue).collect()
}

fn offsets_of(
    queues: &[QueueId],
    result: &Result<Vec<Partition>, String>,
) -> Result<Vec<(QueueId, i64)>, String> {
    let all = result.as_ref().map_err(Clone::clone)?;
    let one = |queue: &QueueId| {
        let one = all.iter().find(|one| one.queue == *queue).ok_or_else(unnamed)?;
        one.accepted().map_err(|code| format!("{queue}: {code}"))?;
        Ok((*queue, one.offset))
    };
    queues.iter().map(one).collect()
}

fn unnamed() -> String {
    "the response omits it".to_owned()
}

/// `committed`: what the group has committed for each partition of the topic, negative for none.
fn decide(start: &Start, committed: &[(QueueId, i64)], decides: bool) -> Decision {
    if committed.iter().any(|(_, offset)| *offset >= 0) {
        // The topic is being read: these were added later.
        let queues = start.waiting.iter().map(|(queue, _)| *queue).collect();
        return Decision::Begin(queues, SeekTo::Earliest);
    }
    if !decides {
        return Decision::Wait;
    }
    Decision::Begin(committed.iter().map(|(queue, _)| *queue).collect(), start.wanted)
}

#[cfg(test)]
mod tests;
