//! Searches for the number of calls that a service takes, in steps of about one call duration.
//!
//! | phase | the limit | ends |
//! | --- | --- | --- |
//! | joining | follows the wave for about a second, if calls are fast | in tracking, if the group has saturated the service |
//! | doubling | doubles while messages wait | when latency has [risen twice](super::history), or at the ceiling |
//! | holding | stays | when latency returns, as after a pause or a cold start; otherwise in a trial |
//! | at the ceiling | stays | in a trial, because a queue may have been there from the first step on |
//! | [trial](super::trial) | falls while that lowers latency | in tracking; if it never does, the limit is restored |
//! | tracking | follows the [wave](super::wave) | when goodput follows the limit, or calls time out |

use std::time::{Duration, Instant};

use super::cohort::{CALLS_MIN, Cohort, Running};
use super::history::{History, Trend};
use super::trial::{Trial, Verdict};
use super::wave::Wave;
use super::{Bounds, Sample};

/// The most results that a step waits for.
const CALLS_MAX: usize = 64;
/// With calls up to this long, the wave has a result within a second.
const FAST: Duration = Duration::from_millis(150);
/// Pauses and cold starts that are shorter than this cause no trial.
const HOLD: Duration = Duration::from_secs(4);
/// A hold ends sooner after this many call durations. With fast calls, the wave soon corrects an error.
const HOLD_CALLS: u32 = 4;
/// At the ceiling, a trial costs a step. The first one comes after about this many call durations, and
/// each one that fails doubles the interval, up to three times.
const TRIAL_INTERVAL: u32 = 8;
const BACKOFFS_MAX: u32 = 3;
/// The history outlasts this many steps without demand, because a doubling can move all waiting
/// messages to the service's queue.
const IDLE_STEPS: u32 = 16;

#[derive(Debug)]
pub(super) struct Estimate {
    phase: Phase,
    /// The current step, with its limit.
    step: Cohort,
    history: History,
    /// The trials in a row that have restored the limit.
    failed_trials: u32,
    /// The last trial has found a queue, which has to appear again.
    awaits_repeat: bool,
    /// The consumer has just started, and no step has ended.
    is_new: bool,
}

#[derive(Debug)]
enum Phase {
    /// With the consecutive steps in which no message waited.
    Doubling {
        idle: u32,
    },
    Holding {
        until: Instant,
    },
    AtCeiling {
        until_unix: Duration,
    },
    Trial(Trial),
    /// Latency hardly shows one new member's load on a service that its group saturates. The group's
    /// wave does, and with fast calls that takes only a moment.
    Joining(Box<Wave>),
    Tracking(Box<Wave>),
}

const DOUBLING: Phase = Phase::Doubling { idle: 0 };

/// What a survey of the running calls has found.
pub(super) struct Survey<'a> {
    pub(super) running: Running<'a>,
    /// Messages wait for a permit.
    pub(super) has_demand: bool,
    pub(super) bounds: Bounds,
    pub(super) unix: Duration,
}

/// The next step's phase and limit.
type Next = (Phase, usize);

impl Estimate {
    pub(super) fn new(limit: usize, is_new: bool, now: Instant) -> Self {
        let (step, history) = (Cohort::new(limit, now), History::default());
        Self { phase: DOUBLING, step, history, failed_trials: 0, awaits_repeat: false, is_new }
    }

    pub(super) fn limit(&self) -> usize {
        if let Phase::Tracking(wave) | Phase::Joining(wave) = &self.phase {
            wave.limit()
        } else {
            self.step.limit()
        }
    }

    /// Returns whether there is evidence of a queue or a quota, or a trial looks for it.
    pub(super) fn is_saturated(&self) -> bool {
        !matches!(self.phase, Phase::Doubling { .. } | Phase::Joining(_) | Phase::AtCeiling { .. })
    }

    /// Returns whether a trial has proven that.
    pub(super) fn is_tracking(&self) -> bool {
        matches!(self.phase, Phase::Tracking(_))
    }

    fn is_lowering(&self) -> bool {
        matches!(self.phase, Phase::Trial(_))
    }

    /// Grows from this limit, and discards the current step.
    pub(super) fn restart(&mut self, limit: usize, now: Instant) {
        (self.phase, self.step) = (DOUBLING, Cohort::new(limit, now));
    }

    /// The breaker has closed after an outage, unless the overload that a trial examines had opened it.
    pub(super) fn resume(&mut self, now: Instant) {
        self.step = Cohort::new(self.limit(), now);
        if !self.is_lowering() {
            self.phase = DOUBLING;
        }
    }

    /// A timeout has opened the breaker, so the step may never get a result. If the same calls resumed
    /// together, a service that collapses under them would never recover.
    pub(super) fn back_off(&mut self, started: Instant, now: Instant) {
        let starts_trial = self.step.is_timing_out() && !self.is_lowering();
        if self.step.contains(started) && !starts_trial {
            let limit = self.limit().div_ceil(2);
            self.resume(now);
            self.step = Cohort::new(limit, now);
        }
    }

    /// Stands for the second rise, if there has been a first one.
    pub(super) fn confirm_overload(&mut self, now: Instant) {
        if !matches!(self.phase, Phase::Trial(_) | Phase::Tracking(_))
            && let Some(risen) = self.history.take_risen()
        {
            let (phase, limit) = start_trial(risen, Trend::Slower);
            (self.phase, self.step) = (phase, Cohort::new(limit, now));
        }
    }

    pub(super) fn record(&mut self, sample: Sample, unix: Duration) {
        self.step.record(sample);
        self.history.record(sample);
        match &mut self.phase {
            Phase::Trial(trial) => trial.record(sample),
            Phase::Tracking(wave) | Phase::Joining(wave) => wave.record(sample, unix),
            _ => {}
        }
    }

    /// Takes the next step, if the current one has a result.
    pub(super) fn advance(&mut self, survey: &Survey<'_>) {
        if survey.has_demand
            && let Phase::Tracking(wave) = &mut self.phase
        {
            wave.note_demand();
        }
        // A doubling starts half of the limit at once, and a quarter of those calls suffice.
        let needed = self.limit() / if self.is_lowering() { 2 } else { 8 };
        // Timeouts open the breaker, after which no further results arrive.
        let is_urgent = self.step.is_timing_out() && !self.is_lowering();
        if self.step.ended() < if is_urgent { 1 } else { needed.clamp(CALLS_MIN, CALLS_MAX) } {
            return;
        }
        let now = survey.running.now;
        let mut step = std::mem::replace(&mut self.step, Cohort::new(1, now));
        step.close(now);
        let is_fast =
            step.mean() <= FAST && survey.running.starts.iter().all(|at| now <= *at + 2 * FAST);
        if std::mem::take(&mut self.is_new) {
            self.phase = Phase::Joining(Box::new(Wave::new(
                step.limit(),
                survey.bounds.max,
                Duration::ZERO,
                survey.unix,
            )));
        }
        let (phase, limit) = match std::mem::replace(&mut self.phase, DOUBLING) {
            Phase::Trial(trial) => self.continue_trial(trial, step, survey),
            _ if is_urgent => start_trial(step, Trend::Overloaded),
            // Probably an outage, whose end would prove any trial right.
            _ if step.has_only_timeouts() && step.peak() >= step.limit() => {
                (DOUBLING, step.limit().div_ceil(2))
            }
            Phase::Tracking(wave) => {
                // Below the initial limit, a member's windows can be longer than its group's.
                let limit = wave.limit();
                let grows = wave.has_found_capacity()
                    && limit >= survey.bounds.initial.min(survey.bounds.max);
                (if grows { DOUBLING } else { Phase::Tracking(wave) }, limit)
            }
            Phase::Joining(wave) if is_fast && survey.has_demand => match wave.finds_queue() {
                None => (Phase::Joining(wave), step.limit()),
                Some(true) => (Phase::Tracking(wave), step.limit()),
                Some(false) => self.grow(DOUBLING, step, survey),
            },
            Phase::Doubling { idle } if !survey.has_demand => self.rest(idle, &step, survey.bounds),
            phase => self.grow(phase, step, survey),
        };
        (self.phase, self.step) = (phase, Cohort::new(limit.clamp(1, survey.bounds.max), now));
    }

    fn grow(&mut self, phase: Phase, step: Cohort, survey: &Survey<'_>) -> Next {
        let (limit, running) = (step.limit(), survey.running);
        self.history.adopt_jump(running);
        let (trend, is_at_ceiling) =
            (self.history.trend(&step, running), limit == survey.bounds.max);
        // At the ceiling, no doubling can confirm the first rise. A repetition needs none.
        let is_overloaded = trend == Trend::Overloaded
            || (trend == Trend::Slower && (is_at_ceiling || self.awaits_repeat));
        // Until a trial has cleared the ceiling, that rise is as suspect as a second one.
        let trend =
            if is_overloaded && self.failed_trials == 0 { Trend::Overloaded } else { trend };
        let next = match phase {
            Phase::Holding { until } if is_overloaded && running.now < until => (phase, limit),
            Phase::Holding { .. } if is_overloaded => return start_trial(step, trend),
            _ if !survey.has_demand => (DOUBLING, limit),
            // The overload has already lasted for as long as the step's calls.
            _ if is_overloaded => match HOLD.min(HOLD_CALLS * step.mean()).checked_sub(step.mean())
            {
                Some(left) => (Phase::Holding { until: running.now + left }, limit),
                None => return start_trial(step, trend),
            },
            Phase::AtCeiling { until_unix } if survey.unix < until_unix => (phase, limit),
            Phase::AtCeiling { .. } => return start_trial(step, trend),
            _ if is_at_ceiling => {
                (Phase::AtCeiling { until_unix: self.next_trial(&step, survey.unix) }, limit)
            }
            // Probes may exceed the limit, and must not take the place of the next step's calls.
            _ => (DOUBLING, limit + running.starts.len().clamp(limit, 2 * limit)),
        };
        self.history.add(step, trend);
        next
    }

    /// A multiple of a power of two seconds, so that the members of a group choose the same time. One
    /// member's trial would hardly change their queue.
    fn next_trial(&self, step: &Cohort, unix: Duration) -> Duration {
        let first = HOLD.max(step.mean() * TRIAL_INTERVAL).as_secs().next_power_of_two();
        let period = first << self.failed_trials;
        Duration::from_secs((unix.as_secs() + period / 2).next_multiple_of(period))
    }

    /// No message waits, so an unused limit decays.
    fn rest(&mut self, idle: u32, step: &Cohort, bounds: Bounds) -> Next {
        if idle >= IDLE_STEPS {
            (self.history, self.awaits_repeat) = (History::default(), false);
        }
        let unused = step.limit().saturating_sub(bounds.initial.max(2 * step.peak()));
        (Phase::Doubling { idle: idle.saturating_add(1) }, step.limit() - unused / 16)
    }

    fn continue_trial(&mut self, mut trial: Trial, step: Cohort, survey: &Survey<'_>) -> Next {
        let Survey { running, bounds, unix, .. } = *survey;
        let has_no_queue = self.history.is_at_baseline(&step, bounds.initial, running);
        let next = match trial.judge(&step, has_no_queue, bounds.initial, running) {
            Verdict::Open => {
                let limit = trial.halve(step);
                return (Phase::Trial(trial), limit);
            }
            // The end of a pause or an incident looks the same. That is likely at the ceiling, where no
            // doubling has confirmed the rise, and takes the wave minutes to correct if calls are slow.
            Verdict::Saturated(limit)
                if !self.awaits_repeat
                    && !trial.is_conclusive()
                    && (step.mean() > FAST || trial.first_limit() == bounds.max) =>
            {
                self.awaits_repeat = true;
                (DOUBLING, trial.first_limit().div_ceil(2).max(2 * limit))
            }
            Verdict::Saturated(limit) => {
                (self.failed_trials, self.awaits_repeat) = (0, false);
                (Phase::Tracking(Box::new(Wave::new(limit, bounds.max, step.mean(), unix))), limit)
            }
            Verdict::Spare(limit) => {
                self.awaits_repeat = false;
                self.failed_trials = BACKOFFS_MAX.min(self.failed_trials + 1);
                (DOUBLING, limit)
            }
        };
        self.history = History::starting_at(step);
        next
    }
}

fn start_trial(above: Cohort, trend: Trend) -> Next {
    let (trial, limit) = Trial::start(above, trend == Trend::Overloaded);
    (Phase::Trial(trial), limit)
}
