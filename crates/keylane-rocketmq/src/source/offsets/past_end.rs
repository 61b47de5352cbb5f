//! Handles a position past the end of a queue. Either the queue has lost its tail, or its topic was
//! deleted and recreated. Without evidence for a lost tail, the position is reported as out of
//! range, which replays the queue by default.
//!
//! - If this member has read a message, store timestamps decide. A recreated topic has no message
//!   as old as that one. Consumption resumes at the first newer message. The message before that
//!   one must come from the master that this member last read from, because the timestamps of
//!   different masters are not comparable.
//! - If this member has only a committed offset, there is no timestamp to compare. But brokers
//!   since 5.0 delete offsets with their topic, so the offset belongs to this queue unless a client
//!   wrote it back. To limit that risk, the offset must be within 1% of the end. A broker that lost
//!   its tail in a crash reuses those offsets, so consumption resumes at the first message stored
//!   since the broker started. A queue that two masters have written to is replayed. So is a queue
//!   behind a proxy, because a proxy does not forward the request for the broker's start time, and
//!   one that has no message from before that time, because then no crash explains the offset.
//!
//! A queue that has refilled its offsets is examined by the first rule, with its lost
//! [witness](crate::source::fetch::witness) as the message that was read.

use std::time::Duration;

use keylane_source::{Offset, Position, QueueId, ResetCause, SourceEvent};

use crate::Error;
use crate::client::Client;
use crate::source::Member;
use crate::source::fetch::decode::{MasterId, reset_to};
use crate::source::fetch::witness::{Divergence, Stamp};
use crate::source::inbox::Incoming;
use crate::source::queue::{Generation, History};
use crate::wire::code::response;
use crate::wire::{Frame, message, reply, request};

/// The major version since which brokers delete offsets with their topic.
const DELETES_OFFSETS_SINCE: u32 = 5;
/// The number of request retries shared by all queues that are examined together. Retries are
/// needed because a broker that has just recovered may be slow.
const RETRIES: u32 = 20;
/// The same for a topic without a route. A restarted broker serves pulls before it has registered,
/// and by default repeats its registration every 30 s.
const ROUTE_RETRIES: u32 = 160;
const BACKOFF: Duration = Duration::from_millis(250);
const RECREATED: ResetCause = ResetCause::recreated(Offset::ZERO);

/// A queue whose position is past the end of the messages that it has kept.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PastEnd {
    queue: QueueId,
    generation: Generation,
    history: History,
    asked: Position,
    begin: Position,
    end: Position,
    /// Whether other messages have taken the lost offsets. `asked` is then the witness's offset.
    is_refilled: bool,
}

/// The queues whose position is past the end, and for which the cause is still to be examined.
/// Examinations use blocking calls, so they run on their own thread, one batch at a time.
#[derive(Debug, Default)]
pub(crate) struct Examinations {
    pending: Vec<PastEnd>,
    running: usize,
}

impl Member {
    /// Reports a position that is out of range. If the position is past the queue's end, the cause
    /// is examined first.
    pub(crate) fn out_of_range(&mut self, event: SourceEvent) {
        if let SourceEvent::Reset {
            queue,
            cause: ResetCause::OutOfRange { asked, begin, end, .. },
            ..
        } = event
            && begin < end
            && end < asked
            && let Some(known) = self.queues.get(&queue)
        {
            let generation = known.generation();
            // Unlike the history, the witness has survived any seek after an outage.
            let history =
                self.fetcher.witnesses.lost(queue, end).map_or(known.history, History::from);
            self.offsets.examinations.pending.push(PastEnd {
                queue,
                generation,
                history,
                asked,
                begin,
                end,
                is_refilled: false,
            });
        } else {
            self.reset(event);
        }
    }

    /// Determines where to resume in a queue that has reused its offsets, and reports that.
    pub(crate) fn examine_divergence(&mut self, queue: QueueId, divergence: Divergence) {
        let Some(known) = self.queues.get(&queue) else { return };
        let Divergence { lost, begin, end } = divergence;
        let Some(lost) = lost else {
            return self.reset(SourceEvent::reset(queue, RECREATED));
        };
        self.offsets.examinations.pending.push(PastEnd {
            queue,
            generation: known.generation(),
            history: lost.into(),
            asked: lost.offset,
            begin,
            end,
            is_refilled: true,
        });
    }

    pub(crate) fn start_examinations(&mut self) {
        if self.offsets.examinations.running > 0 || self.offsets.examinations.pending.is_empty() {
            return;
        }
        let cases = std::mem::take(&mut self.offsets.examinations.pending);
        self.offsets.examinations.running = cases.len();
        let (batch, group, outbox) =
            (cases.clone(), self.config.group.clone(), self.outbox.clone());
        let started = self.client.spawn_blocking("rocketmq-range", move |client| {
            let mut retries = 0..RETRIES;
            let mut route_retries = 0..ROUTE_RETRIES;
            let mut may_retry = |error: &Error| match error.code() {
                Some(response::TOPIC_NOT_EXIST) => route_retries.next().is_some(),
                _ => is_transient(error) && retries.next().is_some(),
            };
            for case in batch {
                let mut result = case.examine(client, &group);
                while result.as_ref().is_err_and(&mut may_retry) {
                    std::thread::sleep(BACKOFF);
                    result = case.examine(client, &group);
                }
                let cause = result.unwrap_or_else(|error| {
                    log::warn!("{}: cannot tell whether it was recreated: {error}", case.queue);
                    None
                });
                let _ = outbox.send(Incoming::Examined { case, cause });
            }
        });
        if started.is_err() {
            cases.into_iter().for_each(|case| self.handle_examination(case, None));
        }
    }

    pub(crate) fn handle_examination(&mut self, case: PastEnd, cause: Option<ResetCause>) {
        self.offsets.examinations.running -= 1;
        let PastEnd { queue, generation, .. } = case;
        match cause.unwrap_or(case.without_evidence()) {
            ResetCause::Moved { to, .. } => self.follow_reset(queue, to),
            cause
                if self
                    .queues
                    .get(&queue)
                    .is_some_and(|known| known.generation() == generation) =>
            {
                self.reset(SourceEvent::reset(queue, cause));
            }
            _ => {}
        }
    }
}

impl From<Stamp> for History {
    fn from(last: Stamp) -> Self {
        Self { was_in_range: true, newest_ms: Some(last.stored_ms), master: Some(last.master) }
    }
}

/// Returns whether a retry may help. A system error counts as transient, because a broker returns
/// it when asked for its start time during its first second.
fn is_transient(error: &Error) -> bool {
    error.is_timeout()
        || error.is_unreachable()
        || matches!(error.code(), Some(response::SYSTEM_ERROR | response::SYSTEM_BUSY))
}

impl PastEnd {
    /// Returns the cause to report if it is unknown which messages the queue has kept.
    fn without_evidence(self) -> ResetCause {
        let Self { asked, begin, end, .. } = self;
        if self.is_refilled {
            ResetCause::truncated(begin)
        } else {
            ResetCause::out_of_range(asked, begin, end)
        }
    }

    /// Determines where to resume. Returns `None` if the queue may have been recreated.
    fn examine(self, client: &Client, group: &str) -> Result<Option<ResetCause>, Error> {
        let Self { queue, history, asked, begin, end, .. } = self;
        // The cached route may name the previous master.
        client.route(queue.topic())?;
        let (resume, mut masters) = match history.newest_ms {
            Some(ms) => (self.boundary(client, ms.saturating_add(1))?, vec![history.master]),
            None => (self.resume_stored_offset(client, group)?, Vec::new()),
        };
        let Some(resume) = resume else {
            return Ok((self.is_refilled && begin == Position::ZERO).then_some(RECREATED));
        };
        let first = masters.is_empty().then_some(begin);
        for from in first.into_iter().chain(Position::new(resume.get() - 1)) {
            let frame = self.pull_one(client, group, from)?;
            if let Some(to) = reset_to(&frame, from) {
                return Ok(Some(ResetCause::moved(to)));
            }
            masters.push(message::decode(frame.body, 0, true).messages.last().map(MasterId::of));
        }
        let is_one_master = matches!(masters[..], [Some(first), Some(last)] if first == last);
        Ok(is_one_master.then_some(match self.is_refilled {
            true => ResetCause::truncated(resume),
            false => ResetCause::past_end(asked, begin, end, resume),
        }))
    }

    fn resume_stored_offset(self, client: &Client, group: &str) -> Result<Option<Position>, Error> {
        let Self { queue, history, asked, begin, end, .. } = self;
        if history.was_in_range || end.distance_to(asked) > (begin.distance_to(end) / 100).max(1) {
            return Ok(None);
        }
        let broker = client.at_queue(queue, request::runtime(), reply::runtime)?;
        if broker.major_version < DELETES_OFFSETS_SINCE
            || client.committed(group, queue)? != Some(asked.into())
        {
            return Ok(None);
        }
        self.boundary(client, broker.booted_ms)
    }

    /// Returns the position after the messages stored before `time_ms`, if there are any.
    fn boundary(self, client: &Client, time_ms: i64) -> Result<Option<Position>, Error> {
        let found = client.search_offset(self.queue, time_ms)?.min(self.end).min(self.asked);
        Ok((found > self.begin).then_some(found))
    }

    fn pull_one(self, client: &Client, group: &str, from: Position) -> Result<Frame, Error> {
        let pull = request::pull_one(group, self.queue, from);
        client.at_queue(self.queue, pull, |frame| Ok(frame.clone()))
    }
}
