//! Feeds the results of calls to the breaker, the adaptive limit and the table of dead keys.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::{Duration, Instant};

use smallvec::SmallVec;

use super::{Flow, State};
use crate::config::Adaptive;
use crate::pipeline::flow::KeyHash;
use crate::pipeline::flow::adaptive::{AdaptiveLimit, Bounds, Sample};
use crate::pipeline::flow::breaker::{Breaker, OUTAGE_MIN, Others};
use crate::pipeline::flow::tenants::Standing;
use crate::pipeline::shared::chunk::Blame;
use crate::pipeline::shared::tenant::{Tenant, TenantId};

/// The number of calls in the moving average of the latency.
const LATENCY_CALLS: u32 = 256;
/// A shorter cooldown is not worth a timer.
const COOLDOWN_MIN: Duration = Duration::from_millis(1);
/// A longer one would delay the first probe.
const COOLDOWN_MAX: Duration = Duration::from_secs(2);
/// Until failures are known to follow the load, a run of them must not occupy a small adaptive limit.
const COOLDOWN_WHILE_GROWING: Duration = Duration::from_millis(50);
/// The assumed call latency before the first success.
const LATENCY_GUESS: Duration = Duration::from_millis(50);

/// After an outage of this length, concurrency rises gradually.
const LONG_OUTAGE: Duration = Duration::from_secs(2);

/// While probes find tenants that had not failed yet, they are at most this far apart. Otherwise a
/// healthy tenant among hundreds that are down would wait for minutes.
const TENANT_PROBE_INTERVAL: Duration = Duration::from_millis(10);

/// A service that has named a later time is tried again after this one, in case it is back early.
pub(crate) const RETRY_AFTER_MAX: Duration = Duration::from_secs(30);

/// Whom the consumer's breaker holds responsible for a failed call.
#[derive(Debug, Clone, Copy)]
pub(in crate::pipeline::flow) enum Attribution {
    /// Its keys, unless their messages are suspects.
    Keys,
    /// A tenant with its own breaker. It counts as one key, and only its own successes make its
    /// messages suspects.
    Tenant(TenantId),
    /// Its tenant is known to be down, or the call is counted with another tenant's part.
    Nobody,
}

/// The moving average of the latency of successful calls.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Latency {
    mean: Duration,
    calls: u32,
}

impl Default for Latency {
    fn default() -> Self {
        Self { mean: LATENCY_GUESS, calls: 0 }
    }
}

impl Latency {
    pub(super) fn mean(&self) -> Duration {
        self.mean
    }

    /// The time within which calls usually succeed. Zero if a probe would show that about as soon.
    fn of_healthy_call(&self) -> Duration {
        if self.mean < OUTAGE_MIN { Duration::ZERO } else { self.mean * 3 / 2 }
    }

    pub(crate) fn add(&mut self, took: Duration) {
        self.merge(Self { mean: took, calls: 1 });
    }

    fn merge(&mut self, newer: Self) {
        let calls = LATENCY_CALLS.min(self.calls + newer.calls);
        let sum = self.mean * (calls - newer.calls) + newer.mean * newer.calls;
        *self = Self { mean: sum.checked_div(calls).unwrap_or(self.mean), calls };
    }
}

/// The result of a call or a ticket.
#[derive(Debug)]
pub(crate) struct CallReport<'a> {
    pub(in crate::pipeline::flow) started: Instant,
    took: Duration,
    has_timed_out: bool,
    /// How much longer a healthy call may take.
    patience: Duration,
    /// Of the shard's successes since its last report.
    unreported: Latency,
    pub(crate) succeeded: SmallVec<[KeyHash; 1]>,
    pub(crate) failed: SmallVec<[(KeyHash, &'a mut Blame); 1]>,
    pub(crate) dead_letters: SmallVec<[KeyHash; 1]>,
    /// Also set if a batch failed as a whole, which says nothing about its keys.
    pub(crate) error: Option<Arc<str>>,
    pub(crate) is_postponed: bool,
    /// The listener has reported that the service is unavailable.
    pub(crate) is_unavailable: bool,
    pub(crate) is_throttled: bool,
    /// The delay that the service has named for an untried message.
    pub(crate) throttled_for: Option<Duration>,
    /// It was the first call of one of its messages.
    pub(crate) has_untried: bool,
    /// One of its messages had already failed while the service worked.
    pub(crate) was_suspect: bool,
    /// It has closed a breaker, which had opened at this time.
    pub(in crate::pipeline::flow) ends_outage_from: Option<Instant>,
    /// A message that succeeded had failed before.
    pub(crate) is_retry: bool,
    pub(crate) tenant: Option<Tenant>,
    /// It is one tenant's part of a mixed batch, and another part stands for the call.
    pub(crate) is_part: bool,
    /// The successes in the other parts of a mixed batch.
    pub(crate) other_successes: usize,
}

impl CallReport<'_> {
    pub(crate) fn new(
        started: Instant,
        took: Duration,
        has_timed_out: bool,
        unreported: &mut Latency,
    ) -> Self {
        Self {
            started,
            took,
            has_timed_out,
            patience: Duration::ZERO,
            unreported: std::mem::take(unreported),
            succeeded: SmallVec::new(),
            failed: SmallVec::new(),
            dead_letters: SmallVec::new(),
            error: None,
            is_postponed: false,
            is_unavailable: false,
            is_throttled: false,
            throttled_for: None,
            has_untried: false,
            was_suspect: false,
            ends_outage_from: None,
            is_retry: false,
            tenant: None,
            is_part: false,
            other_successes: 0,
        }
    }

    /// Returns whether the call was skipped or cancelled, which says nothing about the service.
    pub(in crate::pipeline::flow) fn says_nothing(&self) -> bool {
        self.succeeded.is_empty() && self.error.is_none() && !self.is_postponed
    }

    /// Records the call, and returns whether the breaker excuses it.
    pub(in crate::pipeline::flow) fn record_in(
        &mut self,
        breaker: &mut Breaker,
        attribution: Attribution,
        running: usize,
        now: Instant,
    ) -> bool {
        let started = self.started;
        if !self.succeeded.is_empty() {
            breaker.record_success(self.is_retry, started, now);
        }
        let mut keys = SmallVec::<[KeyHash; 1]>::new();
        for (key, blame) in &mut self.failed {
            let first_failure = *blame.first_failure.get_or_insert(now);
            breaker.await_evidence(first_failure);
            match attribution {
                Attribution::Keys => {
                    blame.is_suspect |=
                        !breaker.excuses(started) && breaker.worked_since(first_failure);
                    keys.extend((!blame.is_suspect).then_some(*key));
                }
                Attribution::Tenant(tenant) => keys.extend((!blame.is_suspect).then_some(tenant)),
                Attribution::Nobody => {}
            }
        }
        if self.succeeded.is_empty() {
            breaker.record_failure(
                &keys,
                self.error.as_ref(),
                started,
                Others { running, patience: self.patience },
                now,
            );
        }
        breaker.excuses(started)
    }

    /// Records the call, and returns whether failures are independent of their messages.
    fn shows_refusals(&self, adaptive: &mut AdaptiveLimit) -> bool {
        let refusals = adaptive.refusals();
        if self.succeeded.len() + self.other_successes > 0 {
            refusals.record_success(self.is_retry && !self.has_untried);
        } else if self.error.is_none() {
            return false; // A postponement.
        } else if !self.is_throttled && !self.has_timed_out {
            refusals.record_failure(!self.has_untried);
        }
        refusals.are_indiscriminate()
    }

    /// Notes for each failed message whether the service has worked since its previous failure.
    fn find_witnesses(&mut self, breaker: &mut Breaker, now: Instant) {
        for (_, blame) in &mut self.failed {
            let previous = blame.last_failure.replace(now);
            blame.is_witnessed = previous.is_some_and(|at| breaker.worked_since(at));
        }
        if self.is_unavailable {
            breaker.await_evidence(now);
        }
    }
}

impl Flow {
    /// Records a call, and updates the blame of its failed messages. Returns whether they are excused.
    pub(crate) fn record(&self, mut report: CallReport<'_>, now: Instant) -> bool {
        self.record_keys(&mut report);
        self.update(now, |state| {
            state.metrics.timed_out += u64::from(report.has_timed_out);
            state.latency.merge(report.unreported);
            report.patience = state.latency.of_healthy_call().saturating_sub(report.took);
            self.infer_hold(state, &report);
            let is_outage = state.limiter.breaker().is_some_and(|it| it.excuses(report.started));
            let tenant =
                self.tenants.as_ref().and_then(|it| it.record(&mut report, is_outage, now));
            let is_excused = self.record_for_consumer(state, &mut report, tenant);
            is_excused || tenant == Some(Standing::Excused)
        })
    }

    /// Feeds a call to the consumer's breaker and limits. Returns whether that breaker excuses it.
    fn record_for_consumer(
        &self,
        state: &mut State,
        report: &mut CallReport<'_>,
        tenant: Option<Standing>,
    ) -> bool {
        let Some(breaker) = state.limiter.breaker_mut() else { return false };
        report.find_witnesses(breaker, state.now);
        if report.is_part {
            return report.record_in(breaker, Attribution::Nobody, 0, state.now);
        }
        let is_tenants_probe = tenant == Some(Standing::Excused) && report.succeeded.is_empty();
        if report.says_nothing() || is_tenants_probe {
            breaker.cancel_probe(state.now);
            return false;
        }
        let open_since = breaker.open_since();
        let was_open = open_since.is_some();
        let running = self.permits.in_use();
        let attribution = match (tenant, &report.tenant) {
            (Some(Standing::Down), _) => Attribution::Nobody,
            (Some(_), Some(tenant)) => Attribution::Tenant(tenant.id()),
            _ => Attribution::Keys,
        };
        let is_excused = report.record_in(breaker, attribution, running, state.now);
        if was_open && tenant == Some(Standing::NewlyFailing) {
            breaker.advance_probe(state.now + TENANT_PROBE_INTERVAL);
        }
        if was_open && !breaker.is_open() {
            report.ends_outage_from = open_since;
        }
        if tenant != Some(Standing::Down) {
            self.record_in_limits(state, report, running, was_open);
        }
        is_excused
    }

    fn record_in_limits(
        &self,
        state: &mut State,
        report: &CallReport<'_>,
        running: usize,
        was_open: bool,
    ) {
        let &CallReport { started, took, has_timed_out, .. } = report;
        let succeeded = report.succeeded.len() + report.other_successes;
        let concurrency = running + state.cooldowns.len();
        let sample = Sample { started, took, has_timed_out, succeeded, concurrency };
        // A message that fails again says nothing new about the service, and its backoff paces it. At
        // saturation its first retry still counts, or retries would crowd out the evidence of a quota.
        // All retries count while the service refuses calls whatever their messages.
        // A delay that the service names concerns the rate of calls, not their concurrency.
        let is_saturated = state.adaptive.as_ref().is_some_and(AdaptiveLimit::is_saturated);
        let has_refusals = state.adaptive.as_mut().is_some_and(|it| report.shows_refusals(it));
        let is_news = succeeded > 0
            || (!report.is_throttled
                && (report.has_untried || has_refusals || (is_saturated && !report.was_suspect)));
        let (now, unix, latency) = (state.now, state.unix(), state.latency.mean);
        let is_growing = state.adaptive.as_ref().is_some_and(AdaptiveLimit::is_growing);
        let longest =
            if is_growing && !has_refusals { COOLDOWN_WHILE_GROWING } else { COOLDOWN_MAX };
        let cooldown = latency.saturating_sub(took).min(longest);
        if succeeded > 0 {
            state.latency.add(took);
        } else if is_news && cooldown >= COOLDOWN_MIN && !was_open {
            // Otherwise a service that rejects calls quickly would get many times its usual load.
            state.cooldowns.push(Reverse(now + cooldown));
        }
        let is_open = state.limiter.is_open();
        let has_recovered =
            report.ends_outage_from.is_some_and(|since| started >= since + LONG_OUTAGE);
        // The probes of an outage can time out long after its end.
        let is_from_outage =
            !is_open && state.limiter.breaker().is_some_and(|it| it.excuses(started));
        let is_sampled = if has_timed_out { !is_from_outage } else { is_news };
        match (&mut state.adaptive, was_open, is_open) {
            (Some(adaptive), false, _) if is_sampled => {
                adaptive.record(sample, &state.limiter.evidence(), unix);
                if is_open && has_timed_out {
                    adaptive.back_off(started, now);
                }
            }
            (Some(adaptive), true, false) => {
                adaptive.resume(report.ends_outage_from.unwrap_or(now), now)
            }
            // If all keys resumed at once, the backlog could overload the service.
            (none @ None, ..) if has_recovered || (!was_open && is_open && has_timed_out) => {
                let max = state.concurrency_limit.unwrap_or(self.ceiling.calls);
                let usual = Adaptive::default().initial;
                let initial =
                    if is_open { usual.min(max.div_ceil(2)) } else { usual.max(2 * running) };
                let bounds = Bounds { initial, max, call_timeout: self.call_timeout };
                *none = Some(AdaptiveLimit::new(bounds, false, now));
            }
            _ => {}
        }
    }

    fn record_keys(&self, report: &mut CallReport<'_>) {
        self.keys.record_successes(report.succeeded.iter().copied());
        report.dead_letters.iter().for_each(|key| self.keys.record_dead_letter(*key));
        for (_, blame) in report.failed.iter_mut().filter(|(key, _)| self.keys.is_dead(*key)) {
            (blame.is_suspect, blame.is_exhausted) = (true, true);
        }
    }

    /// Notes that the listener uses tickets.
    pub(crate) fn allow_tickets(&self, now: Instant) {
        self.update(now, |state| state.has_tickets = true);
    }
}
