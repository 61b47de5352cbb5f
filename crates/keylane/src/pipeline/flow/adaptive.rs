//! Adaptive concurrency: estimates how many calls a service takes. A state machine without clock or I/O.
//!
//! Calls that are [overtaken](super::evidence) come on top of the [`Estimate`].

use std::time::{Duration, Instant};

use super::breaker::{OUTAGE_MIN, PROBE_PATIENCE};
use super::evidence::{Evidence, OVERDUE_MULTIPLE, RunningCall};

mod cohort;
mod estimate;
mod history;
mod refusals;
mod schedule;
mod trial;
mod wave;

use self::cohort::Running;
use self::estimate::{Estimate, Survey};
use self::refusals::Refusals;

/// So many calls may run beside overdue ones that fill the limit.
const PROBES: usize = 4;

/// With fast calls, a quota reopens the breaker after each probe. Such short openings are no outage, and
/// keep further refusals from showing in a step.
const OPENING_MIN: Duration = OUTAGE_MIN.saturating_mul(2);

/// A call that has ended.
#[derive(Debug, Clone, Copy)]
pub(super) struct Sample {
    pub(super) started: Instant,
    pub(super) took: Duration,
    pub(super) has_timed_out: bool,
    /// The messages that succeeded.
    pub(super) succeeded: usize,
    /// The permits in use, including the call's own.
    pub(super) concurrency: usize,
}

/// Whether messages wait for a permit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Demand {
    None,
    Waiting,
    /// They wait for the breaker first.
    Unknown,
}

/// The options that bound a limit.
#[derive(Debug, Clone, Copy)]
pub(super) struct Bounds {
    /// An unused limit decays to this one.
    pub(super) initial: usize,
    pub(super) max: usize,
    pub(super) call_timeout: Option<Duration>,
}

#[derive(Debug)]
pub(super) struct AdaptiveLimit {
    estimate: Estimate,
    refusals: Refusals,
    bounds: Bounds,
    created_at: Instant,
    /// The calls that come on top of the estimate.
    extra: usize,
    /// The latest survey that has found messages waiting, unless that is long ago.
    demand: Option<Instant>,
}

impl AdaptiveLimit {
    /// `is_new`: the consumer has just started. After an outage, a whole group resumes together.
    pub(super) fn new(bounds: Bounds, is_new: bool, now: Instant) -> Self {
        let estimate = Estimate::new(bounds.initial.min(bounds.max), is_new, now);
        let refusals = Refusals::default();
        Self { estimate, refusals, bounds, created_at: now, extra: 0, demand: Some(now) }
    }

    pub(super) fn limit(&self) -> usize {
        self.bounds.max.min(self.estimate.limit() + self.extra)
    }

    pub(super) fn is_saturated(&self) -> bool {
        self.estimate.is_saturated()
    }

    /// Returns whether it is below its ceiling, and has not found the capacity.
    pub(super) fn is_growing(&self) -> bool {
        self.is_below_ceiling() && !self.estimate.is_tracking()
    }

    /// Returns whether messages have recently waited for a permit.
    pub(super) fn has_demand(&self) -> bool {
        self.demand.is_some()
    }

    pub(super) fn is_below_ceiling(&self) -> bool {
        self.limit() < self.bounds.max
    }

    /// Returns whether the service has taken all that there was to send, or all that may be sent.
    pub(super) fn has_caught_up(&self, evidence: &Evidence) -> bool {
        self.estimate.limit() == self.bounds.max
            || (self.demand.is_none() && evidence.has_worked_since(self.created_at))
    }

    pub(super) fn set_max(&mut self, max: usize, now: Instant) {
        if std::mem::replace(&mut self.bounds.max, max) != max {
            self.restart(now);
        }
    }

    /// The timeout of a call with this start has opened the breaker.
    pub(super) fn back_off(&mut self, started: Instant, now: Instant) {
        self.estimate.back_off(started, now);
    }

    /// The breaker has closed, and has left a backlog.
    pub(super) fn resume(&mut self, opened_at: Instant, now: Instant) {
        self.demand = Some(now);
        if now < opened_at + OPENING_MIN {
            self.estimate.confirm_overload(now);
        } else {
            self.refusals = Refusals::default();
            self.estimate.resume(now);
        }
    }

    fn restart(&mut self, now: Instant) {
        self.estimate.restart(self.estimate.limit().min(self.bounds.max), now);
    }

    /// They take every call, including those that are no [`Sample`].
    pub(super) fn refusals(&mut self) -> &mut Refusals {
        &mut self.refusals
    }

    pub(super) fn record(&mut self, mut sample: Sample, evidence: &Evidence, unix: Duration) {
        sample.concurrency = sample.concurrency.saturating_sub(self.extra).max(1);
        let call = RunningCall { started: sample.started, failed_at: None };
        let has_hung =
            sample.has_timed_out && evidence.is_overtaken(call, sample.started + sample.took);
        if !has_hung {
            self.estimate.record(sample, unix);
        }
    }

    /// Looks at the running calls. `latency` is the recent mean.
    pub(super) fn survey(
        &mut self,
        calls: &[RunningCall],
        evidence: &Evidence,
        demand: Demand,
        latency: Duration,
        (now, unix): (Instant, Duration),
    ) {
        let has_demand = demand == Demand::Waiting;
        let is_over =
            |last: &mut Instant| calls.is_empty() || now > *last + evidence.overdue_after();
        let has_ended = !has_demand && (self.demand.take_if(is_over).is_some() || calls.is_empty());
        if has_ended && demand == Demand::None && self.is_saturated() {
            self.restart(now);
        }
        if has_demand {
            self.demand = Some(now);
        }
        // At a saturated service, the slower mode of its call times is load too.
        let usual_max =
            if self.is_saturated() { OVERDUE_MULTIPLE * latency } else { Duration::ZERO };
        let is_overtaken = |call: &&RunningCall| {
            now >= call.started + usual_max && evidence.is_overtaken(**call, now)
        };
        // A key that hangs would be sampled again with each retry.
        let sampled = calls.iter().filter(|call| call.failed_at.is_none() || !is_overtaken(call));
        let starts: Vec<_> = sampled.map(|call| call.started).collect();
        self.estimate.advance(&Survey {
            running: Running { starts: &starts, now },
            has_demand,
            has_refusals: self.refusals.are_indiscriminate(),
            bounds: self.bounds,
            unix,
        });
        // If overdue calls fill the limit, only further ones can show whether the service works.
        let (after, probes) = match evidence.worked_at() {
            Some(_) => (evidence.overdue_after().max(usual_max), PROBES),
            // Timeouts have lowered the limit, and a group's probes could sustain them.
            None if self.estimate.limit() < self.bounds.initial => {
                let longest = self.bounds.call_timeout.unwrap_or(Duration::MAX) / 2;
                (longest.min(OVERDUE_MULTIPLE * PROBE_PATIENCE), 1)
            }
            None => (PROBE_PATIENCE, 1), // All calls may just be slow.
        };
        let overdue = calls.iter().filter(|call| now >= call.started + after).count();
        self.extra = calls.iter().filter(is_overtaken).count().max(
            (overdue + probes.min(self.estimate.limit())).saturating_sub(self.estimate.limit()),
        );
    }
}

#[cfg(test)]
mod tests;
