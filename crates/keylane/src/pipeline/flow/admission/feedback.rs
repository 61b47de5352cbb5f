//! Feeds the results of calls to the breaker, the adaptive limit and the table of dead keys.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::{Duration, Instant};

use smallvec::SmallVec;

use super::{Flow, State};
use crate::pipeline::flow::KeyHash;
use crate::pipeline::flow::adaptive::Sample;
use crate::pipeline::flow::breaker::Breaker;
use crate::pipeline::flow::ramp::Ramp;
use crate::pipeline::flow::tenants::{Standing, TenantTable};
use crate::pipeline::shared::chunk::Blame;
use crate::pipeline::shared::tenant::{Tenant, TenantId};

/// The number of calls in the moving average of the latency.
const LATENCY_CALLS: u32 = 256;
/// A shorter cooldown is not worth a timer.
const COOLDOWN_MIN: Duration = Duration::from_millis(1);
/// A longer one would delay the first probe.
const COOLDOWN_MAX: Duration = Duration::from_secs(2);
/// The assumed call latency before the first success.
const LATENCY_GUESS: Duration = Duration::from_millis(50);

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
    /// The delay that an unavailable service has asked for.
    pub(crate) retry_after: Option<Duration>,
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
            unreported: std::mem::take(unreported),
            succeeded: SmallVec::new(),
            failed: SmallVec::new(),
            dead_letters: SmallVec::new(),
            error: None,
            is_postponed: false,
            is_unavailable: false,
            retry_after: None,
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
            breaker.record_failure(&keys, self.error.as_ref(), started, running, now);
            // One tenant's delay must not keep the others from probing.
            if let (Some(delay), Attribution::Keys) = (self.retry_after, attribution) {
                breaker.delay_probes(now + delay);
            }
        }
        breaker.excuses(started)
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
            let is_outage = state.breaker.as_ref().is_some_and(|it| it.excuses(report.started));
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
        let Some(breaker) = &mut state.breaker else { return false };
        report.find_witnesses(breaker, state.now);
        if report.is_part {
            return report.record_in(breaker, Attribution::Nobody, 0, state.now);
        }
        let is_tenants_probe = tenant == Some(Standing::Excused) && report.succeeded.is_empty();
        if report.says_nothing() || is_tenants_probe {
            breaker.cancel_probe(state.now);
            return false;
        }
        let was_open = breaker.is_open();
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
        if tenant != Some(Standing::Down) {
            let sample = self.sample(state, report, running);
            state.record_sample(sample, was_open);
            self.record_in_ramp(state, report, was_open);
        }
        is_excused
    }

    fn sample(&self, state: &State, report: &CallReport<'_>, running: usize) -> Sample {
        // The limit is raised for calls that hang, so they are no part of the load that it measures.
        let raised = self.limits(state).zip(state.estimated_capacity());
        let raised = raised.map_or(0, |(limits, estimate)| limits.total.saturating_sub(estimate));
        Sample {
            took: report.took,
            succeeded: report.succeeded.len() + report.other_successes,
            concurrency: (running + state.cooldowns.len()).saturating_sub(raised).max(1),
            is_crowded: self.tenants.as_ref().is_some_and(TenantTable::take_crowded),
        }
    }

    fn record_in_ramp(&self, state: &mut State, report: &CallReport<'_>, was_open: bool) {
        let Some(timeout) = self.call_timeout.filter(|_| state.adaptive.is_none()) else { return };
        let has_opened = !was_open && state.breaker.as_ref().is_some_and(Breaker::is_open);
        match &mut state.ramp {
            ramp if has_opened && report.has_timed_out => {
                *ramp = Some(Ramp::new(timeout, state.now))
            }
            Some(ramp) if report.has_timed_out => ramp.record_timeout(report.started, state.now),
            Some(ramp) if !report.succeeded.is_empty() => ramp.record_success(report.took),
            _ => {}
        }
        // It ends where the limit that it replaces begins.
        let most = state.concurrency_limit.unwrap_or(self.ceiling.calls);
        state.ramp.take_if(|ramp| ramp.limit() >= most);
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

impl State {
    fn record_sample(&mut self, sample: Sample, was_open: bool) {
        let latency = self.latency.mean;
        let cooldown = latency.saturating_sub(sample.took).min(COOLDOWN_MAX);
        if sample.succeeded > 0 {
            self.latency.add(sample.took);
            self.hanging.record_success(sample.took, self.now);
        } else if cooldown >= COOLDOWN_MIN && !was_open {
            // Otherwise a service that rejects calls quickly would get many times its usual load.
            self.cooldowns.push(Reverse(self.now + cooldown));
        }
        let (unix, is_open) = (self.unix(), self.breaker.as_ref().is_some_and(Breaker::is_open));
        let Some(adaptive) = &mut self.adaptive else { return };
        match (was_open, is_open) {
            (false, false) => adaptive.record(sample, unix),
            // Poison messages fail within the usual time.
            (false, true) if sample.took > 2 * latency => adaptive.back_off(),
            (true, false) => adaptive.restart(unix),
            (_, true) => {}
        }
    }
}
