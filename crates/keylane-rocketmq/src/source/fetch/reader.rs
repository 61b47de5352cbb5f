//! Reads one queue from a position: plans its pulls, and buffers their messages for the engine. A
//! state machine without clock or I/O. A seek replaces the reader.
//!
//! A reader has either one *ordinary* pull in flight, from its position, or the pulls of its
//! [window](super::window). The exception is the *rest* of a response, the part that exceeded the
//! decompression limit: it is decoded like an ordinary pull, and the window continues meanwhile.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use keylane_source::{EndOffset, Fetch, FetchLimits, Message, Position, QueueId, SourceEvent};

use super::budget::Line;
use super::decode::{Found, Gaps, MasterId, Pulled};
use super::window::{Cursor, PullId, Size, Window, WindowPull};
use super::witness::Stamp;
use crate::Error;
use crate::source::backoff::Backoff;
use crate::source::queue::Generation;
use crate::wire::Frame;

/// How often the group's read permission is verified while a backlog is being read. This applies
/// only to pulls that carry their own filter.
const VERIFY_EVERY: Duration = Duration::from_secs(1);
/// A queue with at most this many unread offsets counts as live. They fill four default responses.
const LIVE_LAG_MAX: u64 = 128;

#[derive(Debug)]
pub(crate) struct Reader {
    /// The position after the last message that was decoded and added to the buffer.
    next: Position,
    /// The position last delivered to the engine. `None` if the engine does not know the position,
    /// because the broker resolved the seek.
    delivered_position: Option<Position>,
    end: EndOffset,
    gaps: Gaps,
    waiting: VecDeque<Message>,
    /// The total size of the responses that are still in memory, because messages in `waiting`
    /// refer to their buffers.
    buffered: Size,
    /// The part of the last response that is not yet decompressed. See [`Found::rest`].
    rest: Option<Box<Frame>>,
    /// The position after `rest`.
    reach: Position,
    window: Window,
    verified_at: Option<Instant>,
    /// Whether there is something to deliver: messages, a new position or a new end.
    has_pending_event: bool,
    /// Whether a non-pipelined pull is in flight.
    pulling: bool,
    /// Whether no pull has succeeded yet. The first pull is not a long poll, so that the queue's
    /// end is known at once.
    is_first_pull: bool,
    /// Whether the last response showed heavy traffic. The next one is then likely to be large too,
    /// so the queue is pulled like a backlog even at its end.
    is_heavy: bool,
    /// The size of the last response with messages, or zero after a failure.
    last_bytes: usize,
    retry: Backoff,
    check: Check,
}

/// The state of the periodic check for an offset reset. The check is a separate request, because a
/// broker does not report a reset to a long poll that it already holds.
#[derive(Debug, Default)]
struct Check {
    /// When a pull or a check last succeeded. A success shows that no reset was pending at that
    /// time.
    last_success_at: Option<Instant>,
    /// When to decide again whether a check is due.
    at: Option<Instant>,
    /// Whether a check is due regardless of the last success.
    is_requested: bool,
    /// Whether a check has been requested, and has not ended yet.
    is_awaited: bool,
    in_flight: bool,
    /// The end of the queue in the last check's response.
    end: Option<Position>,
}

/// A pull to be sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PullPlan {
    pub(crate) from: Position,
    /// Whether this is a long poll, which the broker may hold until a message arrives.
    pub(crate) hold: bool,
    pub(crate) gaps: Gaps,
    pub(crate) generation: Generation,
    /// Whether the pull only checks for an offset reset.
    pub(crate) is_check: bool,
    /// Whether no pull of this reader has succeeded, so that the queue's end is unknown.
    pub(crate) is_first: bool,
    /// The size of the queue's last response with messages, or zero after a failure.
    pub(crate) last_bytes: usize,
    /// Whether the pull may return a backlog: the queue has unread messages or heavy traffic, or
    /// its end is unknown.
    pub(crate) may_return_backlog: bool,
    /// Whether to verify the group's read permission before delivering the messages. Brokers do not
    /// enforce a read ban on a pull that carries its own filter.
    pub(crate) verifies_access: bool,
    /// The details of a pipelined pull. `None` for a non-pipelined pull or a reset check.
    pub(crate) window: Option<WindowPull>,
    /// The witness, if this is no pull but a [deferred check](super::verification).
    pub(crate) verifies: Option<Stamp>,
}

impl Reader {
    pub(crate) fn new(position: Position) -> Self {
        Self {
            next: position,
            delivered_position: Some(position),
            end: EndOffset::Unknown,
            gaps: Gaps::Unconfirmed,
            waiting: VecDeque::new(),
            buffered: Size::default(),
            rest: None,
            reach: position,
            window: Window::default(),
            verified_at: None,
            has_pending_event: false,
            pulling: false,
            is_first_pull: true,
            is_heavy: false,
            last_bytes: 0,
            retry: Backoff::default(),
            check: Check::default(),
        }
    }

    pub(crate) fn position(&self) -> Position {
        self.next
    }

    pub(crate) fn last_success_at(&self) -> Option<Instant> {
        self.check.last_success_at
    }

    pub(crate) fn rest(&self) -> Option<&Frame> {
        self.rest.as_deref()
    }

    pub(crate) fn has_pending_event(&self) -> bool {
        self.has_pending_event
    }

    /// Makes the first response report the position, even without a message.
    pub(crate) fn report_position(&mut self) {
        self.delivered_position = None;
    }

    /// Records the queue's end, and returns whether the engine may not know that end offset yet.
    pub(crate) fn update_end(&mut self, end: EndOffset) -> bool {
        std::mem::replace(&mut self.end, end) != end || self.has_pending_event
    }

    pub(crate) fn wait_until(&mut self, at: Instant) -> Instant {
        self.retry.wait_until(at)
    }

    /// Records a failure, and returns the time of the next pull.
    pub(crate) fn back_off(&mut self, now: Instant) -> Instant {
        self.retry.failed(now)
    }

    pub(crate) fn retry_now(&mut self, now: Instant) {
        self.retry.retry_now(now);
    }

    pub(crate) fn plan_pull(&mut self, generation: Generation, now: Instant) -> Option<PullPlan> {
        if !self.wants_pull(now) {
            return None;
        }
        let may_return_backlog = self.expects_backlog();
        let verifies_access = self.rest.is_none() && !(may_return_backlog && self.is_verified(now));
        if verifies_access {
            self.verified_at = Some(now);
        }
        self.pulling = true;
        self.retry.take_due(now);
        Some(PullPlan {
            from: self.next,
            // A pull that the broker holds must not keep its share of the budget meanwhile.
            hold: !self.is_first_pull && (self.has_more() || !self.is_heavy),
            gaps: self.gaps,
            generation,
            is_check: false,
            is_first: self.is_first_pull,
            last_bytes: self.last_bytes,
            may_return_backlog,
            verifies_access,
            window: None,
            verifies: None,
        })
    }

    fn is_verified(&self, now: Instant) -> bool {
        self.verified_at.is_some_and(|at| now < at + VERIFY_EVERY)
    }

    /// Records that the non-pipelined pull has completed. The caller applies its result next.
    pub(crate) fn end_pull(&mut self, answer: &Result<Pulled, Error>, sent: Instant, now: Instant) {
        self.pulling = false;
        if !matches!(answer, Ok(Pulled::Found(_))) {
            self.verified_at = None;
        }
        if answer.is_err() {
            self.last_bytes = 0;
        }
        let was_rest = self.rest.take().is_some();
        if !was_rest && answer.is_ok() {
            self.check.last_success_at = Some(now);
        }
        match answer {
            Ok(Pulled::Found(_)) if was_rest => {}
            // A first pull may have requested only one message, which predicts nothing.
            Ok(Pulled::Found(found)) if self.is_first_pull && found.messages.len() <= 1 => {}
            Ok(Pulled::Found(found)) if self.has_more() => {
                self.window.observe(self.next, found, sent, now);
            }
            // Do not use the response to a long poll to predict the size of a backlog's responses.
            Ok(Pulled::Found(_) | Pulled::Nothing { .. }) if !self.has_more() => {
                self.window.discard();
            }
            _ => self.window.clear(),
        }
    }

    /// Returns the pipelined pull that would be sent now, if any.
    pub(crate) fn window_pull(&self, limits: FetchLimits, now: Instant) -> Option<WindowPull> {
        let EndOffset::At(end) = self.end else { return None };
        let has_rest = self.rest.is_some();
        if self.has_pending_event
            || (self.pulling && !has_rest)
            || self.gaps == Gaps::AcceptIfRepeated
        {
            return None;
        }
        self.window.plan(Cursor { head: self.reach, end, has_rest }, limits, now)
    }

    /// Returns the next pipelined pull if one is due, and records it as in flight.
    pub(crate) fn plan_window_pull(
        &mut self,
        generation: Generation,
        limits: FetchLimits,
        now: Instant,
    ) -> Option<PullPlan> {
        let pull = self.window_pull(limits, now)?;
        self.window.send(pull, now);
        let verifies_access = !self.is_verified(now);
        if verifies_access {
            self.verified_at = Some(now);
        }
        Some(PullPlan {
            from: pull.from,
            hold: false,
            gaps: self.gaps,
            generation,
            is_check: false,
            is_first: false,
            last_bytes: self.last_bytes,
            may_return_backlog: true,
            verifies_access,
            window: Some(pull),
            verifies: None,
        })
    }

    /// Records the result of a pipelined pull.
    pub(crate) fn end_window_pull(
        &mut self,
        id: PullId,
        answer: Result<Pulled, Error>,
        limits: FetchLimits,
        now: Instant,
    ) {
        let page = match answer {
            Ok(Pulled::Found(found)) if found.gaps != Gaps::AcceptIfRepeated => Some(found),
            _ => None,
        };
        // The read permission is verified only for a response with messages. This response has
        // none, so the next pull must verify it.
        if page.as_ref().is_none_or(|page| page.response_bytes == 0) {
            self.verified_at = None;
        }
        if !self.window.expects(id) {
            return;
        }
        let Some(page) = page else { return self.window.fail(now) };
        self.check.last_success_at = Some(now);
        self.window.receive(id, page, self.buffered, limits, now);
    }

    /// Moves the pipelined responses that continue at the current position into the buffer. Returns
    /// the master that stored the last message, if there was a message.
    pub(crate) fn join_pages(&mut self) -> Option<MasterId> {
        let mut master = None;
        while self.rest.is_none()
            && let Some(mut page) = self.window.join(self.next)
        {
            master = page.master.or(master);
            // Keep the higher end offset. The broker serves pipelined pulls in any order, so this
            // response may have an older end offset than an earlier response.
            if let (EndOffset::At(known), EndOffset::At(end)) = (self.end, page.end) {
                page.end = EndOffset::At(known.max(end));
            }
            // Do not accept gaps in a response that has an undecoded remainder. The remainder keeps
            // the gap policy of its own pull, which may have used another member's filter.
            if self.gaps == Gaps::Accept && page.rest.is_none() {
                page.gaps = Gaps::Accept;
            }
            self.found(page);
        }
        master
    }

    /// Returns the size of the decoded messages that the engine has not taken.
    #[cfg(test)]
    pub(crate) fn held(&self) -> Size {
        Size::of_messages(&self.waiting) + self.window.held()
    }

    pub(crate) fn clear_window(&mut self) {
        self.window.clear();
    }

    /// Records that the engine has paused or resumed the queue.
    pub(crate) fn record_pause(&mut self, is_paused: bool, now: Instant) {
        if is_paused { self.window.pause(now) } else { self.window.resume(now) }
    }

    /// Makes a reset check due now.
    pub(crate) fn request_check(&mut self) {
        self.check.is_requested = true;
        self.check.is_awaited = true;
        self.check.at = None;
    }

    /// Returns whether a check in flight is likely to report a reset. The broker reports it only
    /// once, so the long poll may meanwhile return a message that must not precede the replay.
    pub(crate) fn expects_reset(&self) -> bool {
        self.check.in_flight && self.check.is_awaited
    }

    /// Returns the reset check that is due now, if any. Also returns when to call this again, if that
    /// time has changed. `idle_every` replaces `every` unless the queue is paused.
    pub(crate) fn plan_check(
        &mut self,
        generation: Generation,
        every: Duration,
        idle_every: Duration,
        is_paused: bool,
        now: Instant,
    ) -> (Option<PullPlan>, Option<Instant>) {
        if self.check.at.is_some_and(|at| now < at) {
            return (None, None);
        }
        let interval = if is_paused { every } else { idle_every };
        let due = match self.check.is_requested {
            true => now,
            false => *self.check.last_success_at.get_or_insert(now) + interval,
        };
        // The interval can shorten at any time, for example by a pause.
        let again_at = if now < due { due.min(now + every) } else { now + every };
        self.check.at = Some(again_at);
        // The next pull of a backlog reports a reset itself. On a narrow link, checks of all the
        // waiting queues would compete with those pulls.
        if now < due || self.check.in_flight || (self.expects_backlog() && !is_paused) {
            return (None, Some(again_at));
        }
        self.check.in_flight = true;
        self.check.is_requested = false;
        let plan = PullPlan {
            from: self.next,
            hold: false,
            gaps: self.gaps,
            generation,
            is_check: true,
            is_first: false,
            last_bytes: self.last_bytes,
            may_return_backlog: false,
            verifies_access: false,
            window: None,
            verifies: None,
        };
        (Some(plan), Some(again_at))
    }

    /// Records that the reset check has ended. `heard` is the time at which the check's pull
    /// succeeded, or `None` if no pull succeeded.
    pub(crate) fn end_check(&mut self, heard: Option<Instant>) {
        self.check.in_flight = false;
        self.check.is_awaited = self.check.is_requested;
        self.check.last_success_at = heard.or(self.check.last_success_at);
    }

    pub(crate) fn record_checked_end(&mut self, end: Position) {
        self.check.end = Some(end);
    }

    /// Returns the delivered position, if a pull or a check has seen offsets after it.
    pub(crate) fn lags_from(&self) -> Option<Position> {
        let delivered = self.delivered_position.unwrap_or(self.next);
        let is_checked_ahead = self.check.end.is_some_and(|end| delivered < end);
        (self.has_more() || delivered < self.next || is_checked_ahead).then_some(delivered)
    }

    /// Takes one fetch from the buffer.
    pub(crate) fn deliver(&mut self, queue: QueueId, limits: FetchLimits) -> SourceEvent {
        let messages = self.take(limits);
        let position = match self.waiting.front() {
            Some(message) => message.offset().into(),
            None => self.next,
        };
        self.has_pending_event = !self.waiting.is_empty();
        if !self.has_pending_event {
            self.buffered = Size::default();
        }
        if messages.is_empty() && Some(position) == self.delivered_position {
            return SourceEvent::end(queue, self.end);
        }
        self.delivered_position = Some(position);
        SourceEvent::Fetched(Fetch::new(queue, messages, position, self.end))
    }

    pub(crate) fn wants_pull(&self, now: Instant) -> bool {
        let is_window_reading = self.rest.is_none() && self.window.in_flight() > 0;
        !self.pulling && !self.has_pending_event && !is_window_reading && self.retry.is_due(now)
    }

    pub(crate) fn has_more(&self) -> bool {
        match self.end {
            EndOffset::At(end) => self.is_first_pull || self.next < end,
            EndOffset::Unknown => true,
        }
    }

    /// Returns whether the next pull needs a share of the broker's budget.
    pub(crate) fn expects_backlog(&self) -> bool {
        self.is_heavy || self.has_more()
    }

    /// Makes the next pull one of a backlog, and no long poll.
    pub(crate) fn expect_heavy_traffic(&mut self) {
        self.is_heavy = true;
    }

    pub(crate) fn line(&self) -> Line {
        match self.end {
            EndOffset::At(end) if self.next.distance_to(end) > LIVE_LAG_MAX => Line::Lagging,
            _ => Line::Live,
        }
    }

    pub(crate) fn found(&mut self, found: Found) {
        let same = self.next == found.position && found.messages.is_empty();
        self.has_pending_event |= !same || self.end != found.end;
        self.buffered = self.buffered + Size::of_response(self.next, &found);
        self.next = found.position;
        self.reach = found.reach;
        self.end = found.end;
        self.gaps = found.gaps;
        self.rest = found.rest;
        self.is_heavy = found.is_heavy;
        self.last_bytes = found.response_bytes;
        if self.waiting.is_empty() {
            self.waiting = found.messages.into();
        } else {
            self.waiting.extend(found.messages);
        }
        self.succeeded();
    }

    /// Records a response without messages. Returns whether to pull again at once, because the
    /// position has moved or this was no long poll.
    pub(crate) fn record_empty_response(&mut self, position: Position, end: EndOffset) -> bool {
        let moved = self.next != position;
        self.has_pending_event = moved || self.end != end;
        self.next = position;
        self.reach = position;
        self.end = end;
        let was_long_poll = !self.is_first_pull && !self.is_heavy;
        self.is_heavy = false;
        self.succeeded();
        moved || !was_long_poll
    }

    fn succeeded(&mut self) {
        self.is_first_pull = false;
        self.retry = Backoff::default();
    }

    fn take(&mut self, limits: FetchLimits) -> Vec<Message> {
        let (mut count, mut bytes) = (0, 0usize);
        for message in self.waiting.iter().take(limits.messages.max(1)) {
            bytes = bytes.saturating_add(message.size());
            if count > 0 && bytes > limits.bytes {
                break;
            }
            count += 1;
        }
        if count == self.waiting.len() {
            return std::mem::take(&mut self.waiting).into();
        }
        self.waiting.drain(..count).collect()
    }
}
