//! Reports a queue that stays at a [`Limit`], as an event and as a health problem.
//!
//! Such a *stall* has two forms. In a *standstill*, the queue's first unfinished message does not
//! change. In *head-of-line blocking*, the queue may advance, but one key's backlog fills the limit
//! while workers are idle. A standstill takes precedence.

use std::time::{Duration, Instant};

use keylane_source::{Offset, QueueId};

use super::Limit;
use crate::observer::{Event, HeldBy, LONG_HOLD};
use crate::pipeline::pull::condition::Condition;
use crate::pipeline::shard::Backlogs;
use crate::report::{HoldingState, ShownKey};

/// Head-of-line blocking is reported once it has lasted this long. The report is cleared once the
/// blocking has been absent for the same time.
const BLOCKING_REPORT_DELAY: Duration = Duration::from_secs(1);

/// The minimum interval between two events about head-of-line blocking.
const REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// The minimum backlog for a key to be reported as the cause of blocking.
const BACKLOG_MIN: usize = 32;

/// The divisor n for judging head-of-line blocking. A queue counts as blocked only if at most 1/n
/// of its messages in flight are runnable. The blocking is a health problem only if at least 1/n of
/// them wait behind one key.
const SIGNIFICANT: usize = 8;

/// A key is stuck, and not just slow, once its current message has taken this many times as long as
/// the slowest of its earlier messages.
const STUCK_FACTOR: u32 = 4;

/// The stall detector of one epoch.
#[derive(Debug, Default)]
pub(crate) struct Stall {
    standstill: Option<Standstill>,
    blocking: Option<Blocking>,
}

#[derive(Debug)]
struct Standstill {
    /// The first unfinished message; `None` if nothing is in flight.
    behind: Option<Offset>,
    condition: Condition,
    reported: Option<Reported>,
}

/// The last report of a standstill.
#[derive(Debug)]
struct Reported {
    by: HeldBy,
    /// The limit that is reached.
    full: HeldBy,
    event: Event,
}

#[derive(Debug)]
struct Blocking {
    condition: Condition,
    seen_at: Instant,
    front: Front,
    /// The queue, key and backlog of the health problem. `None` unless one key has a large share of
    /// the messages and is stuck. Reaching the limits is not enough, because a healthy consumer
    /// also reaches them while it catches up on a few keys.
    stuck: Option<(QueueId, ShownKey, usize)>,
}

/// Tracks how fast the key with the most waiting messages advances to its next message.
#[derive(Debug, Clone, Copy)]
struct Front {
    offset: Offset,
    since: Instant,
    /// The longest time that an earlier message has spent at the front of the key's backlog.
    slowest: Duration,
}

/// The details for reporting a queue whose first unfinished message does not change.
pub(crate) struct Stopped {
    pub(crate) queue: QueueId,
    pub(crate) limit: Option<Limit>,
    /// The kind of barrier at which the backlog waits.
    pub(crate) barrier: Option<HeldBy>,
    pub(crate) lag: Option<u64>,
    /// The queue's first unfinished message, or the first of its backlog if nothing is in flight.
    pub(crate) offset: Offset,
    pub(crate) key: Option<ShownKey>,
    pub(crate) state: Option<HoldingState>,
}

/// A queue that is at a hard limit while a worker is idle.
pub(crate) struct Blocked<'a> {
    pub(crate) queue: QueueId,
    pub(crate) in_flight: usize,
    pub(crate) parked: &'a Backlogs,
    pub(crate) fetch_max: usize,
}

impl Stall {
    /// Clears the standstill, because the queue has admitted its whole backlog.
    pub(crate) fn end_standstill(&mut self) {
        self.standstill = None;
    }

    /// Returns whether the last [check](Self::check) saw the same first unfinished message.
    pub(crate) fn is_behind(&self, first: Option<Offset>) -> bool {
        self.standstill.as_ref().is_some_and(|it| it.behind == first)
    }

    /// Records the first unfinished message of a queue with a backlog; called once per `tick`.
    /// Returns the duration of the standstill if a [report](Self::report) is due.
    pub(crate) fn check(
        &mut self,
        first: Option<Offset>,
        tick: Duration,
        stall_after: Duration,
        now: Instant,
    ) -> Option<Duration> {
        if !self.is_behind(first) {
            let condition = Condition::new(now, tick);
            self.standstill = Some(Standstill { behind: first, condition, reported: None });
        }
        self.standstill.as_mut()?.condition.take_report(now, stall_after)
    }

    pub(crate) fn report(&mut self, stopped: Stopped, lasting: Duration) -> Event {
        let standstill = self.standstill.as_mut().expect("a check has found it");
        let Stopped { queue, limit, barrier, lag, offset, key, state } = stopped;
        let full = if limit == Some(Limit::Span) { HeldBy::Span } else { HeldBy::Budget };
        // If the limit is a window that can still grow, the window is full of runnable messages. So
        // the first unfinished message is not the cause, and its state is ignored.
        let by = match state.filter(|_| limit != Some(Limit::Window)) {
            Some(HoldingState::Uncommitted) => HeldBy::Uncommitted,
            _ if let Some(barrier) = barrier => barrier,
            // With nothing in flight, only the size of the next message can prevent its admission.
            _ if standstill.behind.is_none() => HeldBy::Size,
            Some(HoldingState::BackingOff | HoldingState::DeadLettering) => HeldBy::Failure,
            _ => full,
        };
        let event = Event::Held { queue, by, offset, key, lag, lasting };
        standstill.reported = Some(Reported { by, full, event: event.clone() });
        event
    }

    /// Checks a sweep's result for head-of-line blocking, and returns an event if one is due.
    pub(crate) fn check_keys(
        &mut self,
        blocked: &Blocked<'_>,
        lag: impl FnOnce() -> Option<u64>,
        now: Instant,
    ) -> Option<Event> {
        let Blocked { queue, in_flight, parked, fetch_max } = *blocked;
        let longest = parked.longest.as_ref()?;
        let (key, offset, messages) = (&longest.key, longest.offset, longest.messages);
        let runnable = in_flight.saturating_sub(parked.resident.messages + parked.spilled.messages);
        if messages < BACKLOG_MIN || runnable > (in_flight / SIGNIFICANT).min(fetch_max) {
            return None;
        }
        let lag = lag();
        let (condition, front) =
            match self.blocking.take().filter(|it| now < it.seen_at + BLOCKING_REPORT_DELAY) {
                Some(before) => (before.condition, before.front.advanced_to(offset, now)),
                None => (Condition::new(now, BLOCKING_REPORT_DELAY), Front::new(offset, now)),
            };
        let is_stuck = SIGNIFICANT * messages >= in_flight && front.is_stuck(now);
        let stuck = is_stuck.then(|| (queue, key.clone(), messages));
        let blocking = self.blocking.insert(Blocking { condition, seen_at: now, front, stuck });
        if self.standstill.as_ref().is_some_and(|it| it.reported.is_some()) {
            return None;
        }
        let lasting = blocking.condition.take_report(now, REPORT_INTERVAL)?;
        Some(Event::Held { queue, by: HeldBy::Key, offset, key: Some(key.clone()), lag, lasting })
    }

    /// Returns the current health problem, if any, and how long it has lasted.
    pub(crate) fn problem(
        &self,
        now: Instant,
        stall_after: Duration,
    ) -> Option<(String, Duration)> {
        let standstill = self.standstill.as_ref().and_then(|it| it.problem(now, stall_after));
        let standstill = standstill.map(|(reported, lasting)| (reported.describe(), lasting));
        standstill.or_else(|| self.blocking.as_ref()?.problem(now))
    }

    /// Returns whether a standstill has become a health problem.
    pub(super) fn is_stuck(&self, now: Instant, stall_after: Duration) -> bool {
        self.standstill.as_ref().is_some_and(|it| it.problem(now, stall_after).is_some())
    }
}

impl Standstill {
    /// Returns the standstill as a health problem once it has lasted long enough. A failing message
    /// is reported at once, a full span or a barrier after ten seconds, and a full budget after the
    /// `stall_after` duration.
    fn problem(&self, now: Instant, stall_after: Duration) -> Option<(&Reported, Duration)> {
        let reported = self.reported.as_ref()?;
        let lasting = self.condition.lasting(now);
        let after = match reported.by {
            HeldBy::Budget => stall_after,
            HeldBy::Span | HeldBy::Barrier | HeldBy::ShardingChange => stall_after.min(LONG_HOLD),
            _ => Duration::ZERO,
        };
        (lasting >= after).then_some((reported, lasting))
    }
}

impl Reported {
    fn describe(&self) -> String {
        let Self { by, full, event } = self;
        if *by == HeldBy::Failure { format!("{event}; {full}") } else { event.to_string() }
    }
}

impl Blocking {
    fn problem(&self, now: Instant) -> Option<(String, Duration)> {
        let is_current = self.condition.lasting(self.seen_at) >= BLOCKING_REPORT_DELAY
            && now < self.seen_at + BLOCKING_REPORT_DELAY;
        if !is_current {
            return None;
        }
        let (queue, key, messages) = self.stuck.as_ref()?;
        let what =
            format!("{queue}: head-of-line blocking: {messages} messages wait behind key {key}");
        Some((what, self.condition.lasting(now)))
    }
}

impl Front {
    fn new(offset: Offset, now: Instant) -> Self {
        Self { offset, since: now, slowest: Duration::ZERO }
    }

    fn advanced_to(self, offset: Offset, now: Instant) -> Self {
        let slowest = self.slowest.max(now.saturating_duration_since(self.since));
        if offset == self.offset { self } else { Self { offset, since: now, slowest } }
    }

    fn is_stuck(self, now: Instant) -> bool {
        now >= self.since + BLOCKING_REPORT_DELAY.max(STUCK_FACTOR * self.slowest)
    }
}
