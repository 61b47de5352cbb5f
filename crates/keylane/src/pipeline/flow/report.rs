//! The result of a call, as a shard reports it to the consumer's and the tenant's flow control.

use std::sync::Arc;
use std::time::{Duration, Instant};

use smallvec::SmallVec;

use super::KeyHash;
use super::adaptive::AdaptiveLimit;
use super::breaker::{Breaker, ConcurrentCalls, OUTAGE_MIN};
use crate::pipeline::shared::failure::{Exhaustion, Observation};
use crate::pipeline::shared::tenant::{Tenant, TenantId};
use crate::pipeline::shared::topic::Topic;

/// The number of calls in the moving average of the latency.
const LATENCY_CALLS: u32 = 256;
/// The assumed call latency before the first success.
const LATENCY_GUESS: Duration = Duration::from_millis(50);

/// What the consumer's breaker attributes a failed call to.
#[derive(Debug, Clone, Copy)]
pub(super) enum Attribution {
    /// The lanes of the failed messages, except messages that have already failed while the service
    /// was working.
    Keys,
    /// A tenant that has its own breaker. The whole tenant counts as one failing key, and only the
    /// tenant's own successes can show that one of its messages is at fault.
    Tenant(TenantId),
    /// The failure is not counted. Either its tenant is known to be down, or the failure is already
    /// counted for another tenant in the same batch.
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

    /// Returns the time within which a healthy call usually succeeds. Returns zero if calls are
    /// fast: waiting for a running call then gains nothing, because a breaker's probe would succeed
    /// about as soon.
    pub(super) fn of_healthy_call(&self) -> Duration {
        if self.mean < OUTAGE_MIN { Duration::ZERO } else { self.mean * 3 / 2 }
    }

    pub(crate) fn add(&mut self, took: Duration) {
        self.merge(Self { mean: took, calls: 1 });
    }

    pub(super) fn merge(&mut self, newer: Self) {
        let calls = LATENCY_CALLS.min(self.calls + newer.calls);
        let sum = self.mean * (calls - newer.calls) + newer.mean * newer.calls;
        *self = Self { mean: sum.checked_div(calls).unwrap_or(self.mean), calls };
    }
}

/// A failed message of a call. Flow control completes the observation, and the shard applies it.
#[derive(Debug)]
pub(crate) struct FailedMessage {
    /// The message's index in its call.
    pub(crate) index: usize,
    pub(crate) key: KeyHash,
    /// The hash of the key and the queue. Failures are counted by lane, because the messages without
    /// a key share one key in all queues.
    pub(crate) lane: KeyHash,
    /// Whether the failure is an ordinary one of this message, which uses an attempt outside outages.
    pub(crate) is_attempt: bool,
    pub(crate) topic: Arc<Topic>,
    pub(crate) observation: Observation,
}

/// The result of a call or a ticket.
#[derive(Debug)]
pub(crate) struct CallReport {
    pub(super) started: Instant,
    pub(super) took: Duration,
    pub(super) has_timed_out: bool,
    /// How much longer than this call a healthy call may take.
    pub(super) success_wait: Duration,
    /// How long the consumer's breaker has been open in total.
    pub(super) outage_time: Duration,
    /// The latency of the shard's successful calls since its last report.
    pub(super) unreported: Latency,
    pub(crate) succeeded: SmallVec<KeyHash, 1>,
    pub(crate) failed: SmallVec<FailedMessage, 1>,
    pub(crate) dead_letters: SmallVec<KeyHash, 1>,
    /// The call's error. It is also set if a batch failed as a whole, which implicates no single
    /// key.
    pub(crate) error: Option<Arc<str>>,
    pub(crate) is_postponed: bool,
    /// Whether the listener has reported that the service is unavailable.
    pub(crate) is_unavailable: bool,
    pub(crate) is_throttled: bool,
    /// The delay that the service requested, if it throttled a message's first attempt.
    pub(crate) throttled_for: Option<Duration>,
    /// Whether this was the first call for at least one of the messages.
    pub(crate) has_untried: bool,
    /// Whether one of the messages had already failed while the service was working.
    pub(crate) was_suspect: bool,
    /// If this call has closed a breaker, the time at which that breaker had opened.
    pub(super) ends_outage_from: Option<Instant>,
    /// Whether a message that succeeded had failed before.
    pub(crate) is_retry: bool,
    pub(crate) tenant: Option<Tenant>,
    /// Whether this report covers only one tenant's part of a batch with several tenants. The
    /// report of another part then represents the call as a whole.
    pub(crate) is_part: bool,
    /// The number of successful messages in the other parts of a mixed batch.
    pub(crate) other_successes: usize,
}

impl CallReport {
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
            success_wait: Duration::ZERO,
            outage_time: Duration::ZERO,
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

    /// Returns whether the call was skipped or cancelled, and so reveals nothing about the service.
    pub(super) fn is_inconclusive(&self) -> bool {
        self.succeeded.is_empty() && self.error.is_none() && !self.is_postponed
    }

    /// Records the call in `breaker`, and returns whether the breaker attributes it to an outage.
    pub(super) fn record_in(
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
        let mut keys = SmallVec::<KeyHash, 1>::new();
        for FailedMessage { lane, observation, .. } in &mut self.failed {
            let blame = &mut observation.suspicion;
            let first_failure = *blame.first_failure.get_or_insert(now);
            breaker.await_evidence(first_failure);
            match attribution {
                Attribution::Keys => {
                    blame.is_suspect |=
                        !breaker.excuses(started) && breaker.worked_since(first_failure);
                    keys.extend((!blame.is_suspect).then_some(*lane));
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
                ConcurrentCalls { running, success_wait: self.success_wait },
                now,
            );
            if !self.failed.is_empty() && !self.is_part {
                breaker.resume_outage(now);
            }
        }
        breaker.excuses(started)
    }

    /// Records the call in the refusal statistics, and returns whether the service is refusing
    /// calls regardless of their messages.
    pub(super) fn shows_refusals(&self, adaptive: &mut AdaptiveLimit) -> bool {
        let refusals = adaptive.refusals();
        if self.succeeded.len() + self.other_successes > 0 {
            refusals.record_success(self.is_retry && !self.has_untried);
        } else if self.error.is_none() {
            return false; // The call was only postponed.
        } else if !self.is_throttled && !self.has_timed_out {
            refusals.record_failure(!self.has_untried);
        }
        refusals.are_indiscriminate()
    }

    /// Records each failure in its topic, and for each failed message what has succeeded since its
    /// earlier failures.
    pub(super) fn compare_with_successes(
        &mut self,
        breaker: &mut Breaker,
        is_tenant_down: bool,
        now: Instant,
    ) {
        let tenant = self.tenant.as_ref().map(Tenant::id);
        for FailedMessage { lane, topic, observation, .. } in &mut self.failed {
            let blame = &mut observation.suspicion;
            let first_failure = blame.first_failure.unwrap_or(now);
            topic.record_failure(*lane, tenant, first_failure, now);
            blame.is_tenant_down = is_tenant_down;
            // A tenant that is down may have a topic to itself, so any other success counts.
            blame.fails_alone = blame.last_failure.replace(now).is_some_and(|at| {
                breaker.worked_since(at) && (is_tenant_down || topic.has_worked_since(at))
            });
            if topic.has_worked_since(first_failure) {
                observation.restarts = std::mem::take(&mut blame.is_topic_down);
            } else if breaker.judge_topic(topic, blame, now) == Exhaustion::TopicDown {
                blame.is_topic_down = true;
            }
        }
        if self.is_unavailable {
            breaker.await_evidence(now);
        }
    }
}
