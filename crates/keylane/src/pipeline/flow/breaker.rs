//! The circuit breaker: decides whether a failure is due to the message or to an outage.
//!
//! ```text
//! closed ── consecutive failures of several keys ──► open ── open_time_max ──► expired
//!    ▲                                                │ a probe succeeds         │ a call succeeds
//!    └────────────────────────────────────────────────┴──────────────────────────┘
//! ```
//!
//! The only evidence that a message is at fault is a successful call that *started after its first
//! failure*, because calls that were already running often succeed after an outage has begun. A
//! message that fails again after such a success is a *suspect*. Its failures do not open the
//! breaker, and its attempts are not refunded. Each opening therefore turns some poison messages
//! into suspects, and a series of them cannot reopen the breaker indefinitely.
//!
//! A key counts once for each queue in which it fails. If poison blocks every probe, the
//! [impasse](super::impasse) gives up a message while the breaker stays open.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::KeyHash;
use super::evidence::SuccessHistory;
use crate::config::CircuitBreaker;
use crate::metrics::BreakerState;
use crate::observer::Event;
use crate::pipeline::shared::failure::{Exhaustion, Suspicion};
use crate::pipeline::shared::topic::Topic;

/// The first delay between probes.
const PROBE_FIRST: Duration = Duration::from_millis(1);
/// The minimum time to wait for a probe's result before the next probe starts.
pub(super) const PROBE_TIMEOUT_MIN: Duration = Duration::from_secs(1);
/// The maximum time to wait for a probe's result. The wait grows with the usual call duration. It
/// needs a cap because that duration may have been measured during a cold start long ago.
const PROBE_TIMEOUT_MAX: Duration = Duration::from_secs(15);
/// The minimum time that a message with no retries left waits for evidence of an outage.
/// `GRACE_STEP` is the interval between checks for such evidence. The wait is needed because on a
/// quiet topic, or with `attempts_max(1)`, retries run out before an outage opens the breaker.
const GRACE: Duration = Duration::from_secs(1);
const GRACE_STEP: Duration = Duration::from_millis(20);
/// If several keys fail and nothing succeeds for this long, that counts as an outage even if the
/// breaker has not opened.
pub(super) const OUTAGE_MIN: Duration = Duration::from_millis(100);

#[derive(Debug)]
enum State {
    Closed(Option<Streak>),
    Open { since: Instant, probe_at: Instant, delay: Duration },
    Expired { since: Instant },
}

/// The failures since the last success, excluding those of suspects (messages that have failed
/// while the service was working).
#[derive(Debug)]
struct Streak {
    since: Instant,
    calls: usize,
    first_key: KeyHash,
    spans_keys: bool,
}

/// An outage that ended without opening the breaker.
#[derive(Debug)]
struct ShortOutage {
    /// From the first failure to the start of the call that succeeded.
    period: Range<Instant>,
    /// When that call returned.
    ended_at: Instant,
}

impl ShortOutage {
    /// Returns whether a message first failed during this outage, and has not failed since its end.
    ///
    /// A later failure usually makes the message a suspect, but not if it has a tenant whose own
    /// calls never succeed. Such a message must still reach `give_up_after`.
    fn explains(&self, first_failure: Instant, last_failure: Option<Instant>) -> bool {
        self.period.contains(&first_failure) && last_failure.is_none_or(|at| at <= self.ended_at)
    }
}

/// The calls that are running at the time of a failure.
#[derive(Debug, Clone, Copy)]
pub(super) struct ConcurrentCalls {
    /// The number of running calls, including the one that has failed.
    pub(super) running: usize,
    /// How long to wait for one of these calls to succeed before the breaker may open.
    pub(super) success_wait: Duration,
}

/// The breaker's state machine.
#[derive(Debug)]
pub(super) struct Breaker {
    options: CircuitBreaker,
    state: State,
    evidence: SuccessHistory,
    /// The time of the latest failure that is not yet attributed to its message or to an outage. A
    /// later successful call would show that the message itself is at fault.
    failed_at: Option<Instant>,
    closed_at: Option<Instant>,
    /// The total length of the open periods that have ended.
    past_open_time: Duration,
    /// The latest of the outages that ended without opening the breaker.
    short_outage: Option<ShortOutage>,
    /// The start of an outage that may still be going on: the open breaker was
    /// [reset](Self::reset), and no later call has succeeded.
    unresolved_outage: Option<Instant>,
    last_error: Arc<str>,
    pub(super) openings: u64,
    /// Events for state transitions that have not been reported yet.
    pub(super) events: Vec<Event>,
}

impl Breaker {
    pub(super) fn new(options: CircuitBreaker) -> Self {
        Self {
            options,
            state: State::Closed(None),
            evidence: SuccessHistory::default(),
            failed_at: None,
            closed_at: None,
            past_open_time: Duration::ZERO,
            short_outage: None,
            unresolved_outage: None,
            last_error: Arc::default(),
            openings: 0,
            events: Vec::new(),
        }
    }

    pub(super) fn state(&self) -> BreakerState {
        match self.state {
            State::Closed(_) => BreakerState::Closed,
            State::Open { .. } => BreakerState::Open,
            State::Expired { .. } => BreakerState::Expired,
        }
    }

    /// Returns the record of successful calls of this breaker's consumer or tenant.
    pub(super) fn evidence(&self) -> &SuccessHistory {
        &self.evidence
    }

    pub(super) fn set_options(&mut self, options: CircuitBreaker) {
        self.options = options;
    }

    pub(super) fn is_open(&self) -> bool {
        matches!(self.state, State::Open { .. })
    }

    pub(super) fn open_since(&self) -> Option<Instant> {
        let State::Open { since, .. } = self.state else { return None };
        Some(since)
    }

    /// Returns how long the breaker has been open in total.
    pub(super) fn open_time(&self, now: Instant) -> Duration {
        self.past_open_time + now.saturating_duration_since(self.open_since().unwrap_or(now))
    }

    /// Returns a description of the breaker's state and the time when it opened, or `None` if it is
    /// closed.
    pub(super) fn problem(&self) -> Option<(String, Instant)> {
        let (state, since) = match self.state {
            State::Closed(_) => return None,
            State::Open { since, .. } => {
                ("is open until a probe succeeds (`circuit_breaker`)", since)
            }
            State::Expired { since } => ("has expired, so the failure policy applies", since),
        };
        Some((format!("circuit breaker {state}; last error: {:?}", self.last_error), since))
    }

    /// Returns when the next probe may start, or `None` unless the breaker is open.
    pub(super) fn probe_at(&self) -> Option<Instant> {
        let State::Open { probe_at, .. } = self.state else { return None };
        Some(probe_at)
    }

    /// Records the start of a probe. While this probe is running, the next probe is delayed long
    /// enough for the service to handle both in sequence. Otherwise probes could pile up at a
    /// service that keeps working on timed-out calls.
    pub(super) fn start_probe(&mut self, now: Instant) {
        if let State::Open { probe_at, .. } = &mut self.state {
            let patience = (2 * self.evidence.usual()).clamp(PROBE_TIMEOUT_MIN, PROBE_TIMEOUT_MAX);
            *probe_at = now + self.options.probe_interval.max(patience);
        }
    }

    /// Lets the next probe start now, because the last one did not reach the service.
    pub(super) fn cancel_probe(&mut self, now: Instant) {
        if let State::Open { probe_at, .. } = &mut self.state {
            *probe_at = now;
        }
    }

    /// Brings the next probe forward to the `latest` time, if the probe was planned for later.
    pub(super) fn advance_probe(&mut self, latest: Instant) {
        if let State::Open { probe_at, .. } = &mut self.state {
            *probe_at = latest.min(*probe_at);
        }
    }

    pub(super) fn expires_at(&self) -> Option<Instant> {
        let State::Open { since, .. } = self.state else { return None };
        Some(since + self.options.open_time_max?)
    }

    pub(super) fn expire(&mut self, now: Instant) {
        if self.expires_at().is_some_and(|at| at <= now) {
            self.expire_now(now);
        }
    }

    /// Lets the failure policy apply until a call succeeds. Returns whether the breaker was open.
    pub(super) fn expire_now(&mut self, now: Instant) -> bool {
        let State::Open { since, .. } = self.state else { return false };
        self.past_open_time = self.open_time(now);
        self.state = State::Expired { since };
        self.events.push(Event::BreakerExpired { open_for: now - since });
        true
    }

    /// Closes the breaker because no message is left to probe with, as during an eager rebalance.
    /// The outage is remembered as unresolved, because nothing shows that it is over.
    pub(super) fn reset(&mut self, now: Instant) {
        self.unresolved_outage = self.open_since().or(self.unresolved_outage);
        if let State::Open { since, .. } | State::Expired { since } = self.state {
            self.past_open_time = self.open_time(now);
            self.state = State::Closed(None);
            self.events.push(Event::BreakerClosed { open_for: now - since });
        }
    }

    pub(super) fn record_success(&mut self, is_retry: bool, started: Instant, now: Instant) {
        // If a probe succeeds with a message that had failed, the failures were due to an outage.
        // That outage may resume, so do not use this success as evidence against other messages.
        if !(is_retry && self.is_open()) {
            self.evidence.record_success(started, now.saturating_duration_since(started));
        }
        if let State::Open { since, .. } | State::Expired { since } = self.state {
            if started <= since {
                return;
            }
            self.past_open_time = self.open_time(now);
            self.closed_at = Some(now);
            self.events.push(Event::BreakerClosed { open_for: now - since });
        }
        if self.unresolved_outage.is_some_and(|since| started > since) {
            self.unresolved_outage = None;
        }
        match &mut self.state {
            // The call started before the failures, so it does not rule out an outage. Reset the
            // count, but remember which keys have failed.
            State::Closed(Some(streak)) if started <= streak.since => streak.calls = 0,
            State::Closed(Some(streak))
                if streak.spans_keys && started >= streak.since + OUTAGE_MIN =>
            {
                self.short_outage =
                    Some(ShortOutage { period: streak.since..started, ended_at: now });
                self.state = State::Closed(None);
            }
            state => *state = State::Closed(None),
        }
    }

    /// Records a call in which no message succeeded. `keys` are the keys of its failed messages,
    /// except those that are already suspected of being poison messages.
    pub(super) fn record_failure(
        &mut self,
        keys: &[KeyHash],
        error: Option<&Arc<str>>,
        started: Instant,
        ConcurrentCalls { running, success_wait }: ConcurrentCalls,
        now: Instant,
    ) {
        if let Some(error) = error {
            self.last_error = Arc::clone(error);
        }
        let is_excused = self.excuses(started);
        match (&mut self.state, keys) {
            (State::Open { since, probe_at, delay }, _) if started > *since => {
                *delay = (*delay * 2).min(self.options.probe_interval);
                *probe_at = (*probe_at).min(now + *delay);
            }
            (State::Closed(streak), &[first_key, ..]) if !is_excused => {
                let streak = streak.get_or_insert(Streak {
                    since: now,
                    calls: 0,
                    first_key,
                    spans_keys: false,
                });
                streak.calls += 1;
                streak.spans_keys |= keys.iter().any(|key| *key != streak.first_key);
                // Require more failures at high concurrency: of many calls that start together, the
                // few that fail usually finish first.
                let needed = (self.options.failures as usize).max(running / 4);
                let may_be_refuted = running > 1 && now < streak.since + success_wait;
                if streak.spans_keys && streak.calls >= needed && !may_be_refuted {
                    self.open(now);
                }
            }
            _ => {}
        }
    }

    /// Reopens a breaker that was [reset](Self::reset) during an outage, because a message has
    /// failed. The usual rule is too strict here: the messages that return after a rebalance may be
    /// suspects or of one key, and would reach `give_up_after` during the rest of the outage.
    pub(super) fn resume_outage(&mut self, now: Instant) {
        if matches!(self.state, State::Closed(_)) && self.unresolved_outage.is_some() {
            self.open(now);
        }
    }

    /// Returns whether the breaker was open during the call that began at `started`. The failure of
    /// such a call does not count as an attempt.
    pub(super) fn excuses(&self, started: Instant) -> bool {
        self.is_open() || self.closed_at.is_some_and(|at| started < at)
    }

    /// Records that a message failed at `at`. Shards then report their successes until a call that
    /// started later has succeeded.
    pub(super) fn await_evidence(&mut self, at: Instant) {
        self.failed_at = self.failed_at.max(Some(at));
    }

    /// Returns whether a success could change anything that the breaker decides.
    pub(super) fn needs_successes(&self) -> bool {
        !matches!(self.state, State::Closed(None))
            || self.unresolved_outage.is_some()
            || self.evidence.worked_at() <= self.failed_at
    }

    /// Returns whether a call that started after `first_failure` has succeeded.
    pub(super) fn worked_since(&self, first_failure: Instant) -> bool {
        self.evidence.has_worked_since(first_failure)
    }

    /// Decides what happens to a message that has no retries left.
    pub(super) fn judge(
        &mut self,
        blame: &Suspicion,
        latency: Duration,
        now: Instant,
    ) -> Exhaustion {
        let first_failure = blame.first_failure.filter(|_| !blame.is_suspect);
        let explains = |outage: &ShortOutage, at| outage.explains(at, blame.last_failure);
        let (streak, failed_at) = match (&self.state, first_failure) {
            (State::Open { .. }, _) => return Exhaustion::Excused,
            (_, Some(at)) if self.short_outage.as_ref().is_some_and(|it| explains(it, at)) => {
                return Exhaustion::Excused;
            }
            (State::Closed(streak), Some(at)) if !self.worked_since(at) => (streak.as_ref(), at),
            _ => return Exhaustion::Confirmed,
        };
        let since = streak.map_or(failed_at, |streak| streak.since.min(failed_at));
        if now < since + GRACE.max(2 * latency) {
            return Exhaustion::Undecided(GRACE_STEP);
        }
        if !streak.is_some_and(|streak| streak.spans_keys) {
            return Exhaustion::Confirmed;
        }
        self.open(now);
        Exhaustion::Excused
    }

    /// Decides whether a message that has no retries left waits for an outage of its topic to end:
    /// several of the topic's keys fail and none succeeds, while other topics do. A lone failing key
    /// is no outage, or a topic's only key could wait forever.
    pub(super) fn judge_topic(&self, topic: &Topic, blame: &Suspicion, now: Instant) -> Exhaustion {
        let unproven_since = blame.first_failure.filter(|at| !topic.has_worked_since(*at));
        let failing_since = topic.failing_since(blame.is_tenant_down);
        let Some(since) = failing_since.into_iter().chain(unproven_since).min() else {
            // If the topic's outage has just ended, the message has not been tried since.
            return if blame.is_topic_down { Exhaustion::Excused } else { Exhaustion::Confirmed };
        };
        let has_expired = matches!(self.state, State::Expired { .. })
            || self.options.open_time_max.is_some_and(|time| now >= since + time);
        if has_expired || !self.worked_since(since) {
            return Exhaustion::Confirmed;
        }
        if now < since + GRACE {
            return Exhaustion::Undecided(GRACE_STEP);
        }
        match (failing_since, unproven_since) {
            (None, _) => Exhaustion::Confirmed,
            (Some(_), Some(_)) => Exhaustion::TopicDown,
            // It has also failed while the topic worked, so its retries will not start again.
            (Some(_), None) => Exhaustion::OverBudget,
        }
    }

    fn open(&mut self, now: Instant) {
        self.state = State::Open { since: now, probe_at: now + PROBE_FIRST, delay: PROBE_FIRST };
        self.openings += 1;
        self.events.push(Event::BreakerOpened { error: self.last_error.to_string() });
    }
}
