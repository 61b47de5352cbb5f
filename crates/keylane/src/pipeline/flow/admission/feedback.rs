//! Feeds the results of calls to the breaker, the adaptive limit and the per-key counts of
//! consecutive dead letters.

use std::cmp::Reverse;
use std::time::{Duration, Instant};

use super::{Flow, State};
use crate::config::Adaptive;
use crate::pipeline::flow::adaptive::{AdaptiveLimit, Bounds, Sample};
use crate::pipeline::flow::report::{Attribution, CallReport};
use crate::pipeline::flow::tenants::Standing;

/// The shortest cooldown, the time for which a failed call's permit stays unavailable. A shorter
/// one is not worth a timer.
const COOLDOWN_MIN: Duration = Duration::from_millis(1);
/// The longest time for which a failed call's permit stays unavailable. A longer cooldown would
/// delay the breaker's first probe.
const COOLDOWN_MAX: Duration = Duration::from_secs(2);
/// The longest time for which a failed call's permit stays unavailable while the adaptive limit
/// grows. The limit is still small then, and failures that are unrelated to the load must not use
/// it up.
const COOLDOWN_WHILE_GROWING: Duration = Duration::from_millis(50);

/// After an outage of at least this length, concurrency is raised gradually.
const LONG_OUTAGE: Duration = Duration::from_secs(2);

/// The longest interval between probes, as long as each probe fails for a tenant that had not
/// failed before. With the usual backoff, it would take minutes to reach a healthy tenant among
/// hundreds that are down.
const TENANT_PROBE_INTERVAL: Duration = Duration::from_millis(10);

/// The longest delay before a retry. A longer delay requested by the service is capped at this
/// value, in case the service recovers early.
pub(crate) const RETRY_AFTER_MAX: Duration = Duration::from_secs(30);

impl Flow {
    /// Records a call's result, and completes the observations of its failed messages. Returns
    /// whether the failures are *excused*: attributed to an outage, so that they do not count as
    /// attempts.
    pub(crate) fn record(&self, report: &mut CallReport, now: Instant) -> bool {
        self.record_keys(report);
        for failed in &report.failed {
            failed.topic.count_failure();
        }
        let counts = self.any_gives_up && !report.failed.is_empty();
        let successes = counts.then(|| self.keys.successes());
        self.update(now, |state| {
            state.metrics.timed_out += u64::from(report.has_timed_out);
            state.latency.merge(report.unreported);
            report.success_wait = state.latency.of_healthy_call().saturating_sub(report.took);
            self.infer_hold(state, report);
            let is_outage = state.limiter.breaker().is_some_and(|it| it.excuses(report.started));
            if let Some(breaker) = state.limiter.breaker() {
                report.outage_time = breaker.open_time(state.now);
            }
            let tenant = self.tenants.as_ref().and_then(|it| it.record(report, is_outage, now));
            let is_excused = self.record_for_consumer(state, report, tenant)
                || tenant == Some(Standing::Excused);
            let awaits_evidence =
                report.is_unavailable || (is_excused && !report.failed.is_empty());
            if awaits_evidence && let Some(canaries) = &mut state.canaries {
                canaries.request();
            }
            let is_due = match (&mut state.impasse, successes) {
                (Some(impasse), Some(successes)) => impasse.record(report, successes, state.now),
                _ => false,
            };
            let is_overdue = is_excused && is_due;
            for failed in &mut report.failed {
                failed.observation.suspicion.is_overdue = is_overdue;
                failed.observation.is_last_attempt |= is_overdue;
            }
            is_excused && !is_overdue
        })
    }

    /// Records a call in the consumer's breaker and limits. Returns whether the breaker attributes
    /// a failure of the call to an outage.
    fn record_for_consumer(
        &self,
        state: &mut State,
        report: &mut CallReport,
        tenant: Option<Standing>,
    ) -> bool {
        let Some(breaker) = state.limiter.breaker_mut() else { return false };
        if tenant.is_some() && !self.independent.is_empty() {
            // Only the topic's own breaker judges its failures, and they lower no shared limit.
            report.compare_with_successes(breaker, false, state.now);
            report.record_in(breaker, Attribution::Nobody, 0, state.now);
            if !report.succeeded.is_empty() {
                state.latency.add(report.took);
            }
            return false;
        }
        report.compare_with_successes(breaker, tenant == Some(Standing::Down), state.now);
        if report.is_part {
            return report.record_in(breaker, Attribution::Nobody, 0, state.now);
        }
        let is_tenants_probe = tenant == Some(Standing::Excused) && report.succeeded.is_empty();
        if report.is_inconclusive() || is_tenants_probe {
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
        report: &CallReport,
        running: usize,
        was_open: bool,
    ) {
        let &CallReport { started, took, has_timed_out, .. } = report;
        let succeeded = report.succeeded.len() + report.other_successes;
        let concurrency = running + state.cooldowns.len();
        let sample = Sample { started, took, has_timed_out, succeeded, concurrency };
        // Do not count the repeated failure of one message: it reveals nothing about the service,
        // and the message's backoff already paces it. There are two exceptions. At a saturated
        // service the first retry counts, because retries may make up most calls, which would hide
        // a quota. And all retries count while the service refuses calls regardless of their
        // messages. Throttled calls never count, because they concern the rate of calls, not their
        // concurrency.
        let is_saturated = state.adaptive.as_ref().is_some_and(AdaptiveLimit::is_saturated);
        let has_refusals = state.adaptive.as_mut().is_some_and(|it| report.shows_refusals(it));
        let is_news = succeeded > 0
            || (!report.is_throttled
                && (report.has_untried || has_refusals || (is_saturated && !report.was_suspect)));
        let (now, unix, latency) = (state.now, state.unix(), state.latency.mean());
        let is_growing = state.adaptive.as_ref().is_some_and(AdaptiveLimit::is_growing);
        let longest =
            if is_growing && !has_refusals { COOLDOWN_WHILE_GROWING } else { COOLDOWN_MAX };
        let cooldown = latency.saturating_sub(took).min(longest);
        if succeeded > 0 {
            state.latency.add(took);
        } else if is_news && cooldown >= COOLDOWN_MIN && !was_open {
            // Keep the call's permit unavailable for a while, or a service that fails fast would
            // get many times its usual load.
            state.cooldowns.push(Reverse(now + cooldown));
        }
        let is_open = state.limiter.is_open();
        let has_recovered =
            report.ends_outage_from.is_some_and(|since| started >= since + LONG_OUTAGE);
        // A call that started during an outage can time out long after the outage has ended.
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
            // Ramp up with a temporary adaptive limit. If all keys resumed at once, the backlog
            // could overload the service.
            (none @ None, ..) if has_recovered || (!was_open && is_open && has_timed_out) => {
                let max = state.concurrency_limit.unwrap_or(self.ceiling.calls);
                let usual = Adaptive::default().initial;
                // Each doubling takes one call, so long calls start with `usual` per second.
                let seconds = usize::try_from(latency.as_secs()).unwrap_or(usize::MAX).max(1);
                let paced = usual.saturating_mul(seconds).max(2 * running);
                let initial = if is_open { usual.min(max.div_ceil(2)) } else { paced };
                let bounds = Bounds { initial, max, call_timeout: self.call_timeout };
                *none = Some(AdaptiveLimit::new(bounds, false, now));
            }
            _ => {}
        }
    }

    fn record_keys(&self, report: &mut CallReport) {
        self.keys.record_successes(report.succeeded.iter().copied());
        report.dead_letters.iter().for_each(|key| self.keys.record_dead_letter(*key));
        for failed in report.failed.iter_mut().filter(|failed| self.keys.is_dead(failed.key)) {
            failed.observation.suspicion.is_suspect = true;
            failed.observation.is_last_attempt = true;
        }
    }

    /// Records that the listener uses tickets.
    pub(crate) fn allow_tickets(&self, now: Instant) {
        self.update(now, |state| state.has_tickets = true);
    }
}
