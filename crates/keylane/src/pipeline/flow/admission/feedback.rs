//! Feeds the results of calls to the breaker, the adaptive limit and the table of dead keys.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::{Duration, Instant};

use smallvec::SmallVec;

use super::{Flow, State, View};
use crate::pipeline::flow::KeyHash;
use crate::pipeline::flow::adaptive::Sample;
use crate::pipeline::flow::breaker::{Breaker, Exhaustion};
use crate::pipeline::flow::ramp::Ramp;
use crate::pipeline::shared::chunk::{Blame, Tag};
use crate::pipeline::shared::tenant::{Tenant, TenantId};

/// The number of calls in the moving average of the latency.
const LATENCY_CALLS: u32 = 256;
/// A shorter cooldown is not worth a timer.
const COOLDOWN_MIN: Duration = Duration::from_millis(1);
/// A longer one would delay the first probe.
const COOLDOWN_MAX: Duration = Duration::from_secs(2);
/// The assumed call latency before the first success.
const LATENCY_GUESS: Duration = Duration::from_millis(50);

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
    started: Instant,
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
    /// A message that succeeded had failed before.
    pub(crate) is_retry: bool,
    pub(crate) tenant: Option<Tenant>,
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
            is_retry: false,
            tenant: None,
        }
    }

    /// Returns whether the call was skipped or cancelled, which says nothing about the service.
    pub(in crate::pipeline::flow) fn says_nothing(&self) -> bool {
        self.succeeded.is_empty() && self.error.is_none() && !self.is_postponed
    }

    /// Records the call, and returns whether the breaker excuses it. A `tenant` that has its own
    /// breaker counts as one key, and only its own successes make its messages suspects.
    pub(in crate::pipeline::flow) fn record_in(
        &mut self,
        breaker: &mut Breaker,
        tenant: Option<TenantId>,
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
            breaker.note_first_failure(first_failure);
            blame.is_suspect |= tenant.is_none()
                && !breaker.excuses(started)
                && breaker.worked_since(first_failure);
            keys.extend((!blame.is_suspect).then_some(tenant.unwrap_or(*key)));
        }
        if self.succeeded.is_empty() {
            breaker.record_failure(&keys, self.error.as_ref(), started, running, now);
        }
        breaker.excuses(started)
    }
}

impl Flow {
    /// Records a call, and updates the blame of its failed messages. Returns whether they are excused.
    pub(crate) fn record(&self, mut report: CallReport<'_>, now: Instant) -> bool {
        let took = report.took;
        self.record_keys(&mut report);
        self.update(now, |state| {
            state.metrics.timed_out += u64::from(report.has_timed_out);
            state.latency.merge(report.unreported);
            let was_open = state.breaker.as_ref().is_some_and(Breaker::is_open);
            let running = self.permits.in_use();
            let own = self.tenants.as_ref().and_then(|it| it.record(&mut report, was_open, now));
            let is_tenant_down = own == Some(true);
            let Some(breaker) = &mut state.breaker else { return is_tenant_down };
            if report.says_nothing() || (is_tenant_down && report.succeeded.is_empty()) {
                breaker.cancel_probe(state.now);
                return is_tenant_down;
            }
            let tenant = own.and(report.tenant.as_ref()).map(Tenant::id);
            let is_excused =
                report.record_in(breaker, tenant, running, state.now) || is_tenant_down;
            let concurrency = running + state.cooldowns.len();
            let sample = Sample { took, succeeded: report.succeeded.len(), concurrency };
            state.record_sample(sample, was_open);
            self.record_in_ramp(state, &report, was_open);
            is_excused
        })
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

    /// Returns whether the message has used attempts before its tenant's breaker opened.
    pub(crate) fn is_refund_due(&self, tag: &Tag) -> bool {
        let all = self.tenants.as_ref().zip(tag.tenant()).zip(tag.failed_at());
        all.is_some_and(|((table, tenant), since)| table.has_opened_since(tenant, since))
    }

    /// Decides about a message that has exhausted its retries, in a shard that has applied `seen`.
    pub(crate) fn judge(&self, key: KeyHash, tag: &Tag, seen: &View, now: Instant) -> Exhaustion {
        self.update(now, |state| {
            let first_failure = tag.blame().first_failure.filter(|_| !tag.blame().is_suspect);
            let exhaustion = match &mut state.breaker {
                Some(breaker) if breaker.openings != seen.openings => Exhaustion::Excused,
                Some(breaker) => breaker.judge(first_failure, state.latency.mean, state.now),
                None => Exhaustion::Confirmed,
            };
            let exhaustion = match self.tenants.as_ref().zip(tag.tenant()) {
                Some((table, tenant)) if exhaustion == Exhaustion::Confirmed => {
                    let is_refunded = self.is_refund_due(tag) && first_failure.is_some();
                    if is_refunded {
                        Exhaustion::Excused
                    } else {
                        table.judge(tenant, first_failure, now)
                    }
                }
                _ => exhaustion,
            };
            if exhaustion != Exhaustion::Confirmed {
                return exhaustion;
            }
            let mut budget = state.letter_budget.iter_mut();
            if !budget.all(|budget| budget.take(self.keys.successes(), state.now)) {
                state.metrics.over_budget += 1;
                return Exhaustion::OverBudget;
            }
            self.keys.record_dead_letter(key);
            exhaustion
        })
    }
}

impl State {
    fn record_sample(&mut self, sample: Sample, was_open: bool) {
        let latency = self.latency.mean;
        let cooldown = latency.saturating_sub(sample.took).min(COOLDOWN_MAX);
        if sample.succeeded > 0 {
            self.latency.add(sample.took);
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
