//! Resolves and stores the start positions for a topic that the group has never read.
//!
//! The member that owns the topic's first queue decides for all members. It stores the start
//! position of every queue, and stores the first queue's position last. So an offset in the first
//! queue means that the start is *settled*. A queue that still has no offset was added later, and
//! begins at its first message. The engine holds a queue's lock when it requests a start, so only
//! one member decides.
//!
//! Three cases remain:
//!
//! - If the deciding member is killed between its first and last commit, the topic looks as if it
//!   had been read. The remaining queues begin at their first message, so no message is lost.
//! - If the first queue's owner does not settle the start, as with Java's client, the others wait
//!   for its first commit. After [`SETTLE_TIMEOUT`](attempts::SETTLE_TIMEOUT), each starts its own
//!   queues: at the configured position, unless the group may have read another broker.
//! - If a broker fails for that long, the owner starts the queues of the others, so that they do not
//!   stall. The remaining queues later begin at their first message. So do the others, if the group
//!   may have read the failing broker.
//!
//! This happens once per group and topic, and needs requests for every queue, so it uses blocking
//! calls on separate threads (`settling`).

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use keylane_source::{Committed, Position, QueueId, SeekTo};
use parking_lot::Mutex;

use crate::Error;
use crate::client::Client;
use crate::source::Member;
use crate::source::inbox::{Incoming, LookUp};
use crate::source::queue::Generation;
use attempts::Attempts;
pub(crate) use attempts::Settlement;
use latest::Latest;
use settling::Settling;

mod attempts;
mod latest;
mod settling;

/// How long the owner of a topic's first queue waits for the engine to request that queue's start
/// position. That request decides the start of all queues, so the errors of the topic's other
/// queues are withheld meanwhile.
const OWN_FIRST_QUEUE_WITHIN: Duration = Duration::from_secs(3);

/// The engine's request for the start position of one queue.
#[derive(Debug, Clone, Copy)]
pub(crate) struct StartRequest {
    queue: QueueId,
    generation: Generation,
    start: SeekTo,
}

#[derive(Debug, Default)]
pub(crate) struct Starts {
    asked: BTreeMap<&'static str, Vec<StartRequest>>,
    /// The topics whose start positions a thread is currently resolving.
    in_progress: HashSet<&'static str>,
    /// The attempts for each topic whose start is not settled yet.
    unsettled: HashMap<&'static str, Attempts>,
    /// The topics whose requests are deferred until the engine requests the start position of the
    /// topic's first queue. Each entry has that queue and a deadline.
    held: HashMap<&'static str, (QueueId, Instant)>,
    /// Start positions that this member has chosen but not yet stored completely. A retry reuses
    /// them, even if the positions that are already stored look like the group's progress.
    decided: HashMap<&'static str, Arc<Mutex<Decided>>>,
    latest: Option<Arc<Latest>>,
}

type Decided = HashMap<QueueId, Position>;

impl Starts {
    /// Returns whether this member is storing start offsets for the queue's topic, possibly also
    /// for other members' queues.
    pub(crate) fn is_in_progress(&self, queue: QueueId) -> bool {
        self.in_progress.contains(queue.topic())
    }

    pub(crate) fn next_due(&self) -> Option<Instant> {
        self.held.values().map(|(_, until)| *until).min()
    }

    /// Records the beginning of an attempt, and returns the attempts that it continues.
    fn begin_attempt(&mut self, topic: &'static str, now: Instant) -> &Attempts {
        if self.unsettled.get(topic).is_some_and(|attempts| attempts.has_lapsed(now)) {
            self.unsettled.remove(topic);
        }
        self.in_progress.insert(topic);
        self.unsettled.entry(topic).or_insert_with(|| Attempts::new(now))
    }

    /// Records the end of an attempt. Returns an error unless its queues have their offsets.
    fn end_attempt(
        &mut self,
        topic: &'static str,
        result: Result<Settlement, Error>,
        now: Instant,
    ) -> Result<(), Error> {
        self.in_progress.remove(topic);
        if let Some(attempts) = self.unsettled.get_mut(topic) {
            attempts.record(&result, now);
        }
        match result? {
            Settlement::Settled => {
                self.unsettled.remove(topic);
                self.decided.remove(topic);
            }
            Settlement::StoredAlone => {}
            Settlement::AwaitsOwner(first) => {
                let error = format!("waiting for the owner of {first} to resolve it");
                return Err(Error::unreachable(error));
            }
        }
        Ok(())
    }

    /// Returns whether a topic's requests must keep waiting for the topic's first queue. If not,
    /// removes the topic from `held`.
    fn keep_holding(&mut self, topic: &'static str, now: Instant) -> bool {
        let Some(&(first, until)) = self.held.get(topic) else { return false };
        if now < until && !self.asked[topic].iter().any(|asked| asked.queue == first) {
            return true;
        }
        self.held.remove(topic);
        false
    }
}

impl Member {
    pub(crate) fn settle_start(&mut self, id: QueueId, start: SeekTo) {
        let generation = self.next_generation();
        let Some(queue) = self.queues.get_mut(&id) else { return };
        queue.start_lookup(generation);
        // Read the retry topic from its start, so that no retried message is skipped.
        let is_retry = id.topic() == self.config.retry_topic();
        let start = if is_retry { SeekTo::Earliest } else { start };
        self.offsets.starts.asked.entry(id.topic()).or_default().push(StartRequest {
            queue: id,
            generation,
            start,
        });
    }

    /// Starts a thread for each topic whose start positions the engine has requested.
    pub(crate) fn settle_starts(&mut self, now: Instant) {
        for topic in self.offsets.starts.asked.keys().copied().collect::<Vec<_>>() {
            if self.offsets.starts.in_progress.contains(topic) {
                continue;
            }
            if self.offsets.starts.keep_holding(topic, now) {
                continue;
            }
            let Some(asked) = self.offsets.starts.asked.remove(topic) else { continue };
            let overdue = self.offsets.starts.begin_attempt(topic, now).overdue(now);
            let (group, outbox, mine) =
                (self.config.group.clone(), self.outbox.clone(), asked.clone());
            let decided = Arc::clone(self.offsets.starts.decided.entry(topic).or_default());
            let unknown_at_ms = self.group.was_unknown(topic).then_some(self.started_ms);
            let latest = self.offsets.starts.latest.clone();
            let settle = move |client: &Client| {
                let latest = latest.as_deref();
                let answer = Settling {
                    client,
                    group: &group,
                    asked: &mine,
                    overdue,
                    unknown_at_ms,
                    latest,
                }
                .run(topic, &mut decided.lock());
                let _ = outbox.send(Incoming::Settled { asked: mine, answer });
            };
            if let Err(error) = self.client.spawn_blocking("rocketmq-start", settle) {
                let _ = self.outbox.send(Incoming::Settled { asked, answer: Err(error) });
            }
        }
    }

    /// Decides whether to wait for the topic's first queue after a failed attempt. The member waits
    /// if it owns that queue and the attempt did not include it, and this returns the queue and a
    /// deadline. Waiting is needed because queues become ready in any order, and only the first
    /// queue's owner decides the start position.
    fn own_first_queue(
        &self,
        topic: &str,
        asked: &[StartRequest],
        now: Instant,
    ) -> Option<(QueueId, Instant)> {
        let first = *self.client.cached_route(topic)?.readable().first()?;
        let until = self.offsets.starts.unsettled.get(topic)?.began_at() + OWN_FIRST_QUEUE_WITHIN;
        let was_lacking = asked.iter().all(|asked| asked.queue != first);
        (was_lacking && self.queues.contains_key(&first) && now < until).then_some((first, until))
    }

    /// Handles the result of storing a topic's start positions. On success, each queue's offset is
    /// looked up again, because the queue must start at the offset that the broker has stored.
    pub(crate) fn handle_start(
        &mut self,
        asked: Vec<StartRequest>,
        answer: Result<Settlement, Error>,
        now: Instant,
    ) {
        let Some(topic) = asked.first().map(|asked| asked.queue.topic()) else { return };
        let group = &self.config.group;
        let answer = self.offsets.starts.end_attempt(topic, answer, now).map_err(|error| {
            error.context(format_args!("resolve the start position of group {group} for {topic}"))
        });
        if answer.is_err()
            && let Some(hold) = self.own_first_queue(topic, &asked, now)
        {
            self.offsets.starts.held.insert(topic, hold);
            self.offsets.starts.asked.entry(topic).or_default().extend(asked);
            return;
        }
        for StartRequest { queue, generation, .. } in asked {
            match &answer {
                Ok(()) => self.request_committed(queue, LookUp::Again(generation)),
                Err(error) => {
                    let failed = Committed::Failed(error.clone().into());
                    let known = self.queues.get_mut(&queue);
                    self.events.extend(known.and_then(|known| known.looked_up(generation, failed)));
                }
            }
        }
    }
}
