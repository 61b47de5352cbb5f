//! Adaptive concurrency: estimates how many calls a service takes. A state machine without clock or I/O.
//!
//! ```text
//! growth ── latency rises with the limit ──► wave
//!    ▲                                         │
//!    └──── no message waits, or an outage ─────┘
//! ```
//!
//! Calls that are [overtaken](super::evidence) come on top of the estimate.

use std::time::{Duration, Instant};

use super::breaker::{OUTAGE_MIN, PROBE_PATIENCE};
use super::evidence::{Evidence, RunningCall};

mod baseline;
mod growth;
mod step;
mod wave;

use self::growth::{Finding, Growth};
use self::wave::Wave;

/// So many calls may run beside overdue ones that fill the limit.
const PROBES: usize = 4;

/// With calls up to this long, the wave finds its answers within seconds.
const FAST: Duration = Duration::from_millis(150);
/// The longest that the wave may delay the first growth.
const CHECK: Duration = Duration::from_secs(3);
/// With fast calls, a quota reopens the breaker after each probe. If such a short opening restarted
/// growth, no step would end, and the limit would stay above the quota.
const OPENING_MIN: Duration = OUTAGE_MIN.saturating_mul(2);

/// A call that has ended.
#[derive(Debug, Clone, Copy)]
pub(super) struct Sample {
    pub(super) started: Instant,
    pub(super) took: Duration,
    pub(super) has_timed_out: bool,
    pub(super) is_retry: bool,
    /// The messages that succeeded.
    pub(super) succeeded: usize,
    /// The permits in use, including the call's own.
    pub(super) concurrency: usize,
}

/// The options that bound a limit.
#[derive(Debug, Clone, Copy)]
pub(super) struct Bounds {
    /// An unused limit decays to this one.
    pub(super) initial: usize,
    pub(super) max: usize,
    pub(super) timeout: Option<Duration>,
}

#[derive(Debug)]
pub(super) struct AdaptiveLimit {
    growth: Growth,
    /// Takes over once growth has found the service saturated.
    wave: Option<Wave>,
    bounds: Bounds,
    evidence: Evidence,
    /// The calls that come on top of the estimate.
    extra: usize,
    /// The latest survey that has found messages waiting, unless that is long ago.
    demand: Option<Instant>,
    /// The consumer has just started, and no call has succeeded.
    is_new: bool,
    check_ends: Option<Instant>,
}

impl AdaptiveLimit {
    pub(super) fn new(bounds: Bounds, now: Instant) -> Self {
        let growth = Growth::new(bounds.initial.min(bounds.max), now);
        Self {
            growth,
            wave: None,
            bounds,
            evidence: Evidence::default(),
            extra: 0,
            demand: Some(now),
            is_new: true,
            check_ends: None,
        }
    }

    /// A limit for the time after an outage, when a whole group resumes together.
    pub(super) fn for_recovery(bounds: Bounds, now: Instant) -> Self {
        Self { is_new: false, ..Self::new(bounds, now) }
    }

    pub(super) fn limit(&self) -> usize {
        self.bounds.max.min(self.estimate() + self.extra)
    }

    fn estimate(&self) -> usize {
        self.wave.as_ref().map_or(self.growth.limit(), Wave::limit)
    }

    pub(super) fn is_saturated(&self) -> bool {
        self.wave.is_some()
    }

    /// Returns whether messages have recently waited for a permit.
    pub(super) fn has_demand(&self) -> bool {
        self.demand.is_some()
    }

    pub(super) fn is_below_ceiling(&self) -> bool {
        self.limit() < self.bounds.max
    }

    /// Returns whether the service has taken all that there was to send, or all that may be sent.
    pub(super) fn has_caught_up(&self) -> bool {
        self.estimate() == self.bounds.max
            || (self.demand.is_none() && self.evidence.worked_at().is_some())
    }

    pub(super) fn set_max(&mut self, max: usize, now: Instant) {
        if std::mem::replace(&mut self.bounds.max, max) != max {
            self.restart(now);
        }
    }

    /// Slow failures have opened the breaker: the service may be overloaded.
    pub(super) fn back_off(&mut self, now: Instant) {
        if !self.growth.is_lowering() {
            self.grow_from(self.estimate() / 2, now);
        }
    }

    /// The breaker has closed, and has left a backlog.
    pub(super) fn resume(&mut self, opened_at: Instant, now: Instant) {
        (self.demand, self.is_new) = (Some(now), false);
        if now >= opened_at + OPENING_MIN && !self.growth.has_missed_repeatedly() {
            self.restart(now);
        }
    }

    fn restart(&mut self, now: Instant) {
        self.grow_from(self.estimate(), now);
    }

    fn grow_from(&mut self, limit: usize, now: Instant) {
        self.growth.restart(limit.clamp(1, self.bounds.max), now);
        (self.wave, self.check_ends) = (None, None);
    }

    pub(super) fn note_stall(&mut self, stall: Duration) {
        self.growth.note_stall(stall);
    }

    pub(super) fn record(&mut self, mut sample: Sample, unix: Duration) {
        sample.concurrency = sample.concurrency.saturating_sub(self.extra).max(1);
        let is_overtaken = sample.took >= self.evidence.overdue_after()
            && self.evidence.has_worked_since(sample.started);
        if sample.succeeded > 0 {
            self.evidence.record_success(sample.started, sample.took);
        }
        match &mut self.wave {
            Some(wave) => wave.record(sample, unix),
            None if is_overtaken => {}
            None => self.growth.record(sample),
        }
    }

    fn steer(
        &mut self,
        load: &[Instant],
        has_demand: bool,
        latency: Duration,
        (now, unix): (Instant, Duration),
    ) {
        if let Some(wave) = &mut self.wave {
            if has_demand {
                wave.note_demand();
            }
            let is_check_over =
                self.check_ends.take_if(|at| *at <= now || latency > FAST).is_some();
            if !wave.may_be_saturated(is_check_over) {
                self.restart(now);
            }
            return;
        }
        // Latency hardly shows one new member's load on a service that its group saturates. The group's
        // wave does, and with fast calls that takes only a moment.
        let is_start = self.evidence.worked_at().is_some() && std::mem::take(&mut self.is_new);
        if is_start && has_demand && latency <= FAST {
            self.check_ends = Some(now + CHECK);
        } else if self.growth.advance(load, has_demand, self.bounds, now) == Finding::Open {
            return;
        }
        self.wave = Some(Wave::new(self.growth.limit(), self.bounds, latency, unix));
    }

    /// Looks at the running calls. `has_demand`: messages wait for a permit. `latency` is the
    /// recent mean.
    pub(super) fn survey(
        &mut self,
        calls: &[RunningCall],
        has_demand: bool,
        latency: Duration,
        (now, unix): (Instant, Duration),
    ) {
        let is_over =
            |last: &mut Instant| calls.is_empty() || now > *last + self.evidence.overdue_after();
        if !has_demand && self.demand.take_if(is_over).is_some() && self.is_saturated() {
            self.restart(now);
        }
        if has_demand {
            self.demand = Some(now);
        }
        let load = calls.iter().filter(|call| !self.evidence.is_overtaken(**call, now));
        let load: Vec<_> = load.map(|call| call.started).collect();
        self.steer(&load, has_demand, latency, (now, unix));
        // If overdue calls fill the limit, only further ones can show whether the service works.
        let (after, probes) = match self.evidence.worked_at() {
            Some(_) => (self.evidence.overdue_after(), PROBES),
            None => (PROBE_PATIENCE, 1), // All calls may just be slow.
        };
        let overdue = calls.iter().filter(|call| now >= call.started + after).count();
        self.extra = (calls.len() - load.len())
            .max((overdue + probes.min(self.estimate())).saturating_sub(self.estimate()));
    }
}
