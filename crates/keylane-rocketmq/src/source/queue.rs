//! The lifecycle of one assigned queue, from the lookup of its offset to its release. A state
//! machine without clock or I/O.
//!
//! ```text
//! looking up ──► waiting ──seek──► seeking ──► reading ──► revoking
//!                   ▲                             │
//!                   └──── reset, out of range ────┘
//! ```
//!
//! Invariants:
//!
//! 1. No pull is sent while messages wait for delivery, so a queue holds about one fetch that the
//!    engine has not taken.
//! 2. Each seek, reset and lookup starts a new *generation*, and responses to older generations are
//!    ignored. An operator's reset applies in any generation, and arrives through [`Queue::moved`].
//! 3. Nothing is delivered unless the queue is in the reading phase, is not paused, and
//!    [expects no reset](Reader::expects_reset).

use std::time::{Duration, Instant};

use keylane_source::{
    Committed, EndOffset, FetchLimits, Position, QueueId, ResetCause, SourceError, SourceEvent,
};

use super::backoff::Backoff;
use super::fetch::budget::Line;
use super::fetch::decode::{Found, MasterId, Pulled};
use super::fetch::reader::{PullPlan, Reader};
use super::fetch::window::PullId;
use super::fetch::witness::Divergence;
use crate::Error;
use crate::wire::Frame;
use crate::wire::code::response;

/// The delay before the next pull after a broker has rejected one with `FLOW_CONTROL`.
const FLOW_CONTROL: Duration = Duration::from_millis(20);
/// The delay before the next pull after an immediate empty response. A broker with long polling
/// disabled sends such responses.
const IDLE: Duration = Duration::from_millis(100);

/// Distinguishes the responses to a queue's current requests from the responses that belong to an
/// earlier seek or assignment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Generation(pub(crate) u64);

#[derive(Debug)]
pub(crate) struct Queue {
    pub(crate) id: QueueId,
    generation: Generation,
    phase: Phase,
    /// The generation of the engine's latest lookup request. `None` once its response has arrived.
    look_up: Option<Generation>,
    /// Whether either of the next two fields is set.
    paused: bool,
    is_paused_by_engine: bool,
    /// Whether the group's filter selects more than this member's.
    is_outdated: bool,
    /// Whether the queue is in the fetcher's list of queues that are ready to deliver.
    pub(crate) is_in_ready_list: bool,
    pub(crate) history: History,
    /// The group's last known committed offset.
    pub(crate) committed: Option<Position>,
    /// When a commit last changed `committed`.
    pub(crate) advanced_at: Option<Instant>,
}

/// What this member has read from a queue. If the queue shrinks, this shows whether it was
/// truncated or recreated.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct History {
    /// Whether a pull has succeeded since the assignment.
    pub(crate) was_in_range: bool,
    /// The store timestamp of the last message delivered since the last seek.
    pub(crate) newest_ms: Option<i64>,
    pub(crate) master: Option<MasterId>,
}

#[derive(Debug)]
enum Phase {
    /// The committed offset is being looked up. The engine does not know of the queue yet.
    LookingUp,
    /// The queue waits for the engine to seek, after an assignment or a reset. `moved_to` is the
    /// target of an operator's reset, if there was one.
    Waiting {
        moved_to: Option<Position>,
    },
    /// The broker is resolving the seek's target to an offset. `retry` is the backoff after a
    /// failure.
    Seeking {
        retry: Backoff,
    },
    Reading(Box<Reader>),
    /// The queue is revoked, and waits for the engine to release it.
    Revoking {
        moved_to: Option<Position>,
    },
}

/// The action that the member takes after a response.
#[derive(Debug)]
pub(crate) enum Next {
    /// Deliver the buffered messages, or send the next pull.
    Go,
    /// Deliver the buffered messages, and send the next pull at this time.
    At(Instant),
    /// Report this event to the engine, and stop reading until the engine seeks.
    Stop(SourceEvent),
    /// Find out where to resume, and report that to the engine. Nothing is read until it seeks.
    Diverged(Divergence),
    /// Report this error to the engine, and retry at this time.
    Trouble(SourceEvent, Instant),
    /// Ignore the response, because its request was superseded.
    Stale,
}

impl Queue {
    /// Creates a newly allocated queue. The caller looks up its committed offset.
    pub(crate) fn new(id: QueueId, generation: Generation) -> Self {
        let phase = Phase::LookingUp;
        Self {
            id,
            generation,
            phase,
            look_up: None,
            paused: false,
            is_paused_by_engine: false,
            is_outdated: false,
            is_in_ready_list: false,
            history: History::default(),
            committed: None,
            advanced_at: None,
        }
    }

    pub(crate) fn generation(&self) -> Generation {
        self.generation
    }

    fn reader(&self) -> Option<&Reader> {
        if let Phase::Reading(reader) = &self.phase { Some(reader) } else { None }
    }

    pub(crate) fn position(&self) -> Option<Position> {
        Some(self.reader()?.position())
    }

    pub(crate) fn last_pull_success_at(&self) -> Option<Instant> {
        self.reader()?.last_success_at()
    }

    pub(crate) fn rest(&self) -> Option<&Frame> {
        self.reader()?.rest()
    }

    pub(crate) fn has_backlog(&self) -> bool {
        self.reader().is_some_and(Reader::has_more)
    }

    pub(crate) fn expect_heavy_traffic(&mut self) {
        if let Phase::Reading(reader) = &mut self.phase {
            reader.expect_heavy_traffic();
        }
    }

    pub(crate) fn is_revoking(&self) -> bool {
        matches!(self.phase, Phase::Revoking { .. })
    }

    /// Returns whether the assignment has been reported to the engine.
    pub(crate) fn is_known(&self) -> bool {
        !matches!(self.phase, Phase::LookingUp)
    }

    /// Handles the result of the first lookup. Returns the `Assigned` event even if the lookup
    /// failed, unless the result is stale.
    pub(crate) fn assigned(
        &mut self,
        generation: Generation,
        committed: Committed,
    ) -> Option<SourceEvent> {
        if self.generation != generation || self.is_known() {
            return None;
        }
        self.phase = Phase::Waiting { moved_to: None };
        Some(SourceEvent::assigned(self.id, committed))
    }

    /// Records that the engine has requested a lookup of the committed offset.
    pub(crate) fn start_lookup(&mut self, generation: Generation) {
        self.look_up = Some(generation);
    }

    /// Handles the result of a lookup that the engine requested. Returns its event unless a newer
    /// lookup has superseded it.
    pub(crate) fn looked_up(
        &mut self,
        generation: Generation,
        committed: Committed,
    ) -> Option<SourceEvent> {
        if self.look_up != Some(generation) || !self.is_known() || self.is_revoking() {
            return None;
        }
        self.look_up = None;
        Some(SourceEvent::looked_up(self.id, committed))
    }

    /// Starts reading at `position`, and drops any buffered messages.
    pub(crate) fn read_from(&mut self, generation: Generation, position: Position) {
        self.generation = generation;
        self.history.newest_ms = None;
        self.phase = Phase::Reading(Box::new(Reader::new(position)));
    }

    /// Reports the position with the first pull even without a message, so that a seek can be
    /// committed.
    pub(crate) fn report_position(&mut self) {
        if let Phase::Reading(reader) = &mut self.phase {
            reader.report_position();
        }
    }

    /// Starts a seek whose target the broker must first resolve to an offset.
    pub(crate) fn seek(&mut self, generation: Generation) {
        self.generation = generation;
        self.phase = Phase::Seeking { retry: Backoff::default() };
    }

    /// Records that the seek's target could not be resolved, and schedules a retry.
    pub(crate) fn seek_failed(
        &mut self,
        generation: Generation,
        error: SourceError,
        now: Instant,
    ) -> Next {
        match &mut self.phase {
            Phase::Seeking { retry } if self.generation == generation => {
                let at = retry.failed(now);
                Next::Trouble(SourceEvent::queue_error(self.id, error), at)
            }
            _ => Next::Stale,
        }
    }

    /// Returns whether a failed seek is due for a retry, and ends its backoff if so.
    pub(crate) fn seek_is_due(&mut self, now: Instant) -> bool {
        match &mut self.phase {
            Phase::Seeking { retry } => retry.take_due(now),
            _ => false,
        }
    }

    pub(crate) fn pause(&mut self, now: Instant) {
        self.is_paused_by_engine = true;
        self.update_pause(now);
    }

    pub(crate) fn resume(&mut self, now: Instant) {
        self.is_paused_by_engine = false;
        self.update_pause(now);
    }

    /// Pauses or resumes the queue for its filter, and returns whether that has changed. The result
    /// of a pull in flight stays in the buffer, so the engine cannot commit what it has skipped.
    pub(crate) fn set_outdated(&mut self, is_outdated: bool, now: Instant) -> bool {
        let has_changed = std::mem::replace(&mut self.is_outdated, is_outdated) != is_outdated;
        if has_changed {
            self.update_pause(now);
        }
        has_changed
    }

    fn update_pause(&mut self, now: Instant) {
        self.paused = self.is_paused_by_engine || self.is_outdated;
        if let Phase::Reading(reader) = &mut self.phase {
            reader.record_pause(self.paused, now);
        }
    }

    /// Returns whether the queue is not pulled because it is paused or the engine has yet to seek.
    pub(crate) fn is_paused_or_waiting(&self) -> bool {
        match self.phase {
            Phase::Waiting { .. } => true,
            Phase::Reading(_) => self.paused,
            _ => false,
        }
    }

    /// Records the end of a queue that is not being pulled, and returns whether the engine may not
    /// know that end offset yet.
    pub(crate) fn update_end(&mut self, end: EndOffset) -> bool {
        let is_held = self.is_paused_or_waiting();
        match &mut self.phase {
            Phase::Reading(reader) if is_held => reader.update_end(end),
            _ => is_held,
        }
    }

    /// Stops reading and drops any buffered messages. The queue remains until the engine releases
    /// it.
    pub(crate) fn revoke(&mut self, generation: Generation) -> SourceEvent {
        self.generation = generation;
        self.phase = Phase::Revoking { moved_to: self.moved_to() };
        SourceEvent::revoking(self.id)
    }

    /// Handles an external reset of the group's offset. Nothing is read until the engine seeks.
    pub(crate) fn moved(&mut self, generation: Generation, to: Position) -> Option<SourceEvent> {
        self.phase = match self.phase {
            Phase::LookingUp => return None,
            Phase::Revoking { .. } => Phase::Revoking { moved_to: Some(to) },
            _ => Phase::Waiting { moved_to: Some(to) },
        };
        (self.generation, self.committed) = (generation, Some(to));
        Some(SourceEvent::reset(self.id, ResetCause::moved(to)))
    }

    fn out_of_range(&mut self, asked: Position, begin: Position, end: Position) -> SourceEvent {
        self.phase = Phase::Waiting { moved_to: None };
        SourceEvent::reset(self.id, ResetCause::out_of_range(asked, begin, end))
    }

    /// Returns the target of an offset reset that the engine has not followed yet. Until the engine
    /// seeks to that target, the engine's commits are out of date.
    pub(crate) fn moved_to(&self) -> Option<Position> {
        match self.phase {
            Phase::Waiting { moved_to } | Phase::Revoking { moved_to } => moved_to,
            _ => None,
        }
    }

    /// Returns whether a non-pipelined pull of a backlog is due, as opposed to a long poll.
    pub(crate) fn wants_backlog_pull(&self, now: Instant) -> bool {
        !self.paused
            && self
                .reader()
                .is_some_and(|reader| reader.wants_pull(now) && reader.expects_backlog())
    }

    /// Returns the line in which the queue waits for its broker's budget.
    pub(crate) fn line(&self) -> Line {
        self.reader().map_or(Line::Live, Reader::line)
    }

    /// Returns the delivered position, if the engine waits for messages that the queue has.
    pub(crate) fn lags_from(&self) -> Option<Position> {
        if self.paused { None } else { self.reader()?.lags_from() }
    }

    /// Returns the next non-pipelined pull if one is due, and records it as in flight.
    pub(crate) fn plan_pull(&mut self, now: Instant) -> Option<PullPlan> {
        let Phase::Reading(reader) = &mut self.phase else { return None };
        if self.paused {
            return None;
        }
        reader.plan_pull(self.generation, now)
    }

    pub(crate) fn wants_window_pull(&self, limits: FetchLimits, now: Instant) -> bool {
        !self.paused
            && self.reader().is_some_and(|reader| reader.window_pull(limits, now).is_some())
    }

    /// Returns the next pipelined pull if one is due, and records it as in flight.
    pub(crate) fn plan_window_pull(
        &mut self,
        limits: FetchLimits,
        now: Instant,
    ) -> Option<PullPlan> {
        let Phase::Reading(reader) = &mut self.phase else { return None };
        if self.paused {
            return None;
        }
        reader.plan_window_pull(self.generation, limits, now)
    }

    /// Handles the result of a pipelined pull. Errors are left to the next non-pipelined pull,
    /// which reports them if they recur.
    pub(crate) fn window_pulled(
        &mut self,
        generation: Generation,
        id: PullId,
        answer: Result<Pulled, Error>,
        limits: FetchLimits,
        now: Instant,
    ) {
        if let Phase::Reading(reader) = &mut self.phase
            && self.generation == generation
        {
            reader.end_window_pull(id, answer, limits, now);
            self.history.master = reader.join_pages().or(self.history.master);
        }
    }

    /// Drops the pipelined pulls and their waiting responses, because a failover may have put
    /// different messages at their offsets.
    pub(crate) fn clear_window(&mut self) {
        if let Phase::Reading(reader) = &mut self.phase {
            reader.clear_window();
        }
    }

    #[cfg(test)]
    pub(crate) fn held(&self) -> super::fetch::window::Size {
        self.reader().map(Reader::held).unwrap_or_default()
    }

    /// Returns a pull that checks for an offset reset, if no pull has succeeded during the interval
    /// `every`. That happens while the queue is paused, and while the broker holds the queue's long
    /// poll. A long poll does not notice resets. Also returns the time of the next check, unless
    /// that check is already scheduled.
    pub(crate) fn plan_check(
        &mut self,
        every: Duration,
        idle_every: Duration,
        now: Instant,
    ) -> (Option<PullPlan>, Option<Instant>) {
        let Phase::Reading(reader) = &mut self.phase else { return (None, None) };
        reader.plan_check(self.generation, every, idle_every, self.paused, now)
    }

    pub(crate) fn request_check(&mut self) {
        if let Phase::Reading(reader) = &mut self.phase {
            reader.request_check();
        }
    }

    /// Ends a check that has sent no pull. Returns `None` if the check is stale.
    pub(crate) fn end_check(&mut self, generation: Generation) -> Option<()> {
        let Phase::Reading(reader) = &mut self.phase else { return None };
        (self.generation == generation).then(|| reader.end_check(None))
    }

    /// Handles the response to a check, and returns an event if the position is out of range.
    /// Messages and errors are left to the regular pulls.
    pub(crate) fn checked(
        &mut self,
        generation: Generation,
        asked: Position,
        answer: Result<Pulled, Error>,
        now: Instant,
    ) -> Option<SourceEvent> {
        let Phase::Reading(reader) = &mut self.phase else { return None };
        if self.generation != generation {
            return None;
        }
        reader.end_check(answer.is_ok().then_some(now));
        match answer {
            Ok(Pulled::OutOfRange { begin, end }) => {
                // Ignore the response if the reader has advanced since the check was sent.
                (asked == reader.position()).then(|| self.out_of_range(asked, begin, end))
            }
            Ok(Pulled::Found(Found { end, .. }) | Pulled::Nothing { end, .. }) => {
                if let EndOffset::At(end) = end {
                    reader.record_checked_end(end);
                }
                None
            }
            Ok(Pulled::Reset { .. } | Pulled::Diverged(_)) => None,
            Err(error) => {
                log::debug!("check for an offset reset of {}: {error}", self.id);
                None
            }
        }
    }

    /// Stops reading until the engine seeks. Returns whether the queue was being read.
    pub(crate) fn stop_reading(&mut self) -> bool {
        let is_reading = matches!(self.phase, Phase::Reading(_));
        if is_reading {
            self.phase = Phase::Waiting { moved_to: None };
        }
        is_reading
    }

    /// Handles the result of a non-pipelined pull. `waited` is its response time.
    pub(crate) fn pulled(
        &mut self,
        generation: Generation,
        answer: Result<Pulled, Error>,
        waited: Duration,
        now: Instant,
    ) -> Next {
        if self.generation != generation {
            return Next::Stale;
        }
        let Phase::Reading(reader) = &mut self.phase else { return Next::Stale };
        reader.end_pull(&answer, now.checked_sub(waited).unwrap_or(now), now);
        self.history.was_in_range |=
            matches!(answer, Ok(Pulled::Found(_) | Pulled::Nothing { .. }));
        let asked = reader.position();
        match answer {
            Ok(Pulled::Found(found)) => {
                let master = found.master;
                reader.found(found);
                self.history.master = reader.join_pages().or(master);
                Next::Go
            }
            Ok(Pulled::Nothing { position, end }) => {
                if reader.record_empty_response(position, end) || waited >= IDLE {
                    return Next::Go;
                }
                Next::At(reader.wait_until(now + IDLE))
            }
            Ok(Pulled::Reset { to }) => self.moved(generation, to).map_or(Next::Stale, Next::Stop),
            Ok(Pulled::OutOfRange { begin, end }) => {
                Next::Stop(self.out_of_range(asked, begin, end))
            }
            Ok(Pulled::Diverged(divergence)) => {
                self.stop_reading();
                Next::Diverged(divergence)
            }
            Err(error) if error.code() == Some(response::FLOW_CONTROL) => {
                Next::At(reader.wait_until(now + FLOW_CONTROL))
            }
            Err(error) => {
                let error = error.context(format_args!("pull {} at {asked}", self.id)).into();
                Next::Trouble(SourceEvent::queue_error(self.id, error), reader.back_off(now))
            }
        }
    }

    /// Ends the backoff of a failed request, because the broker is reachable again.
    pub(crate) fn retry_now(&mut self, now: Instant) {
        match &mut self.phase {
            Phase::Seeking { retry } => retry.retry_now(now),
            Phase::Reading(reader) => reader.retry_now(now),
            _ => {}
        }
    }

    /// Returns whether the queue has something to deliver.
    pub(crate) fn has_pending_event(&self) -> bool {
        let is_ready = |reader: &Reader| reader.has_pending_event() && !reader.expects_reset();
        !self.paused && self.reader().is_some_and(is_ready)
    }

    /// Takes the next event for the engine, with as many buffered messages as `limits` allows.
    pub(crate) fn next_event(&mut self, limits: FetchLimits) -> Option<SourceEvent> {
        if !self.has_pending_event() {
            return None;
        }
        let Phase::Reading(reader) = &mut self.phase else { return None };
        let event = reader.deliver(self.id, limits);
        if let SourceEvent::Fetched(fetch) = &event
            && let Some(last) = fetch.messages.last()
        {
            self.history.newest_ms = last.timestamp_ms();
        }
        Some(event)
    }
}

#[cfg(test)]
mod tests;
