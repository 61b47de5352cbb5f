//! Adaptive concurrency: estimates how many concurrent calls the service can handle. A state
//! machine without clock or I/O.
//!
//! The limit is the [`Estimate`] plus the number of [overtaken](super::evidence) calls: calls that
//! are taking far longer than usual although later calls have succeeded.

use std::time::{Duration, Instant};

use super::breaker::{OUTAGE_MIN, PROBE_TIMEOUT_MIN};
use super::evidence::{OVERDUE_MULTIPLE, RunningCall, SuccessHistory};

mod cohort;
mod estimate;
mod history;
mod refusals;
mod schedule;
mod trial;
mod wave;

use self::cohort::Running;
use self::estimate::{CallScan, Estimate};
use self::refusals::Refusals;

/// How many extra calls may run when overdue calls fill the limit.
const PROBES: usize = 4;

/// A breaker that closes again within this time indicates an overload, not an outage. The adaptive
/// limit needs this signal if calls are fast and the service enforces a quota. The breaker then
/// reopens after each probe, so too few calls are refused to reveal the overload.
const OPENING_MIN: Duration = OUTAGE_MIN.saturating_mul(2);

/// The result of a completed call.
#[derive(Debug, Clone, Copy)]
pub(super) struct Sample {
    pub(super) started: Instant,
    pub(super) took: Duration,
    pub(super) has_timed_out: bool,
    /// The number of messages that succeeded.
    pub(super) succeeded: usize,
    /// The number of permits in use, including the call's own.
    pub(super) concurrency: usize,
}

/// Whether messages are waiting for a permit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Demand {
    None,
    Waiting,
    /// The breaker is open, so messages wait regardless of the limit.
    Unknown,
}

/// The configured bounds of the adaptive limit.
#[derive(Debug, Clone, Copy)]
pub(super) struct Bounds {
    /// The starting limit. An unused limit decays back to it.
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
    /// The number of calls allowed in addition to the estimate, to make up for overdue calls.
    extra: usize,
    /// When messages were last seen waiting for a permit. `None` if no message has waited recently.
    demand: Option<Instant>,
}

impl AdaptiveLimit {
    /// Creates the limit. `is_new` is set if the consumer has just started, and so may be joining a
    /// busy group. The flag is not set after an outage, when the whole group resumes together.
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

    /// Returns whether the limit is below its maximum while the service's capacity is still
    /// unknown.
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

    /// Returns whether the ramp-up is complete: the estimate has reached the maximum, or the
    /// service works and no messages are waiting.
    pub(super) fn has_caught_up(&self, evidence: &SuccessHistory) -> bool {
        self.estimate.limit() == self.bounds.max
            || (self.demand.is_none() && evidence.has_worked_since(self.created_at))
    }

    pub(super) fn set_max(&mut self, max: usize, now: Instant) {
        if std::mem::replace(&mut self.bounds.max, max) != max {
            self.restart(now);
        }
    }

    /// Lowers the limit because a call has timed out and opened the breaker. `started` is the start
    /// time of that call.
    pub(super) fn back_off(&mut self, started: Instant, now: Instant) {
        self.estimate.back_off(started, now);
    }

    /// Handles the closing of the breaker. Messages have accumulated while it was open, so assume
    /// that they are waiting for permits.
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

    /// Returns the statistics on calls that the service refuses. The statistics include every call,
    /// even a call that yields no [`Sample`].
    pub(super) fn refusals(&mut self) -> &mut Refusals {
        &mut self.refusals
    }

    pub(super) fn record(&mut self, mut sample: Sample, evidence: &SuccessHistory, unix: Duration) {
        sample.concurrency = sample.concurrency.saturating_sub(self.extra).max(1);
        let call = RunningCall { started: sample.started, failed_at: None };
        let has_hung =
            sample.has_timed_out && evidence.is_overtaken(call, sample.started + sample.took);
        if !has_hung {
            self.estimate.record(sample, unix);
        }
    }

    /// Updates the limit from a snapshot of the running calls. `latency` is the recent mean
    /// duration.
    pub(super) fn scan(
        &mut self,
        calls: &[RunningCall],
        evidence: &SuccessHistory,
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
        // At a saturated service, slow calls add to the load too. So exempt a call from the limit
        // only once it has far exceeded the mean duration.
        let usual_max =
            if self.is_saturated() { OVERDUE_MULTIPLE * latency } else { Duration::ZERO };
        let is_overtaken = |call: &&RunningCall| {
            now >= call.started + usual_max && evidence.is_overtaken(**call, now)
        };
        // Leave out retries that are still running although later calls have succeeded. Otherwise
        // each retry of a hanging key would distort the measured latency.
        let sampled = calls.iter().filter(|call| call.failed_at.is_none() || !is_overtaken(call));
        let starts: Vec<_> = sampled.map(|call| call.started).collect();
        self.estimate.advance(&CallScan {
            running: Running { starts: &starts, now },
            has_demand,
            has_refusals: self.refusals.are_indiscriminate(),
            bounds: self.bounds,
            unix,
        });
        // If overdue calls fill the limit, only additional calls can show whether the service
        // works.
        let (after, probes) = match evidence.worked_at() {
            Some(_) => (evidence.overdue_after().max(usual_max), PROBES),
            // No call has succeeded yet, and timeouts have lowered the limit. Probe rarely, because
            // the probes of all group members together could keep the service overloaded.
            None if self.estimate.limit() < self.bounds.initial => {
                let longest = self.bounds.call_timeout.unwrap_or(Duration::MAX) / 2;
                (longest.min(OVERDUE_MULTIPLE * PROBE_TIMEOUT_MIN), 1)
            }
            None => (PROBE_TIMEOUT_MIN, 1), // All calls may just be slow.
        };
        let overdue = calls.iter().filter(|call| now >= call.started + after).count();
        self.extra = calls.iter().filter(is_overtaken).count().max(
            (overdue + probes.min(self.estimate.limit())).saturating_sub(self.estimate.limit()),
        );
    }
}

#[cfg(test)]
mod tests;
