//! Decides whether a message that is out of retries is at fault itself, or an outage explains its
//! failures.

use std::time::{Duration, Instant};

use keylane_source::Message;

use super::{Flow, Ground, State, View};
use crate::pipeline::flow::KeyHash;
use crate::pipeline::flow::impasse::Impasse;
use crate::pipeline::shared::chunk::{Route, Tag};
use crate::pipeline::shared::epoch::Epoch;
use crate::pipeline::shared::failure::Exhaustion;

impl Flow {
    /// Returns whether the breaker of the message's tenant has opened since the message first
    /// failed. If so, the message's failed attempts must not count.
    pub(crate) fn is_refund_due(&self, tag: &Tag) -> bool {
        let all = self.tenants.as_ref().zip(tag.tenant()).zip(tag.failed_at());
        all.is_some_and(|((table, tenant), since)| table.has_opened_since(tenant, since))
    }

    /// Returns whether a call to the message's service has started after `failure`, and succeeded.
    /// Always `false` if nothing records successes.
    pub(crate) fn has_worked_since(&self, message: &Message, failure: Instant) -> bool {
        if !self.independent.is_empty() {
            return self.topics.get(message.topic()).has_worked_since(failure);
        }
        self.state.lock().limiter.breaker().is_some_and(|breaker| breaker.worked_since(failure))
    }

    /// Returns how long the service of a message has been down in total: the open time of its
    /// independent topic's breaker, or else of the consumer's.
    pub(crate) fn outage_time_of(&self, tag: &Tag, now: Instant) -> Duration {
        match self.tenants.as_ref().zip(tag.tenant()) {
            Some((table, tenant)) if !self.independent.is_empty() => table.open_time(tenant, now),
            _ => self.outage_time(now),
        }
    }

    /// Returns whether the message's failure policy dead-letters or skips.
    pub(super) fn gives_up_on(&self, message: &Message) -> bool {
        let own = self.independent.of(message).and_then(|topic| topic.failure);
        own.map_or(self.gives_up, |policy| policy.gives_up())
    }

    /// Returns the timeout of a call that begins with this message.
    #[inline]
    pub(crate) fn timeout_of(&self, message: &Message) -> Option<Duration> {
        self.independent.of(message).and_then(|topic| topic.call_timeout).or(self.call_timeout)
    }

    /// Returns how long the consumer's breaker has been open in total.
    pub(crate) fn outage_time(&self, now: Instant) -> Duration {
        let state = self.state.lock();
        state.limiter.breaker().map_or(Duration::ZERO, |breaker| breaker.open_time(now))
    }

    /// Returns whether each queue that has reached `span_max` may admit one further message now.
    /// That message is a [canary](crate::pipeline::flow::canary), which tests whether the service
    /// works.
    pub(crate) fn take_canary(&self, now: Instant) -> bool {
        !self.is_idle()
            && self.state.lock().canaries.as_mut().is_some_and(|canaries| canaries.take(now))
    }

    /// Decides what happens to a message that has exhausted its retries. `seen` is the last
    /// [`View`] that the message's shard has applied.
    pub(crate) fn judge(
        &self,
        key: KeyHash,
        (message, tag, epoch): (&Message, &mut Tag, &Epoch),
        seen: &View,
        now: Instant,
    ) -> Exhaustion {
        // An unroutable message has had no call, so no outage explains its failures.
        if tag.route() == Route::Unroutable {
            let is_admitted = self.admit_letter(Ground::Unroutable, (message, tag, epoch), now);
            return if is_admitted { Exhaustion::Confirmed } else { Exhaustion::OverBudget };
        }
        // The doubling waits of an impasse bound its dead letters, so they need no token.
        if tag.failure().suspicion().is_overdue && self.end_wait_of_impasse(now) {
            return Exhaustion::Confirmed;
        }
        let exhaustion = self.update(now, |state| match self.check_breakers(state, tag, seen) {
            Exhaustion::Confirmed => self.check_topic(state, message, tag, epoch),
            other => other,
        });
        if exhaustion != Exhaustion::Confirmed {
            return exhaustion;
        }
        if !self.admit_letter(Ground::OutOfRetries, (message, tag, epoch), now) {
            return Exhaustion::OverBudget;
        }
        self.keys.record_dead_letter(key);
        if tag.failure().suspicion().is_abandoned
            && let Some((table, tenant)) = self.tenants.as_ref().zip(tag.tenant())
        {
            // Let the tenant's next probe start at once. Each probe dead-letters or skips only one
            // message, so the usual two probes per second would never clear the tenant's backlog.
            table.probe_at_once(tenant, now);
        }
        exhaustion
    }

    fn end_wait_of_impasse(&self, now: Instant) -> bool {
        let successes = self.keys.successes();
        let state = &mut *self.state.lock();
        let now = state.now.max(now);
        state.impasse.as_mut().is_some_and(|impasse| impasse.give_up(successes, now))
    }

    /// Returns how long calls may fail without any success before a message is given up, or `None`
    /// if no message is given up in that way.
    pub(crate) fn impasse_period(&self) -> Option<Duration> {
        self.state.lock().impasse.as_ref().map(Impasse::period)
    }

    fn check_breakers(&self, state: &mut State, tag: &Tag, seen: &View) -> Exhaustion {
        let blame = tag.failure().suspicion();
        let exhaustion = match state.limiter.breaker_mut() {
            Some(breaker) if breaker.openings != seen.openings => Exhaustion::Excused,
            Some(breaker) => breaker.judge(&blame, state.latency.mean(), state.now),
            None => Exhaustion::Confirmed,
        };
        let Some((table, tenant)) = self.tenants.as_ref().zip(tag.tenant()) else {
            return exhaustion;
        };
        if exhaustion != Exhaustion::Confirmed || blame.is_abandoned {
            exhaustion
        } else if blame.first_failure.is_some() && !blame.is_suspect && self.is_refund_due(tag) {
            Exhaustion::Excused
        } else {
            table.judge(tenant, &blame, state.now)
        }
    }

    /// Checks for an outage of the message's topic, which other topics' successes hide from the
    /// breaker.
    fn check_topic(
        &self,
        state: &mut State,
        message: &Message,
        tag: &Tag,
        epoch: &Epoch,
    ) -> Exhaustion {
        let is_guarded = self.gives_up_on(message)
            && self.letter_budget.is_some()
            && !epoch.is_budget_lifted(message.offset());
        let Some(breaker) = state.limiter.breaker().filter(|_| is_guarded) else {
            return Exhaustion::Confirmed;
        };
        let topic = self.topics.get(message.topic());
        let exhaustion = breaker.judge_topic(&topic, &tag.failure().suspicion(), state.now);
        let waits = matches!(exhaustion, Exhaustion::TopicDown | Exhaustion::OverBudget);
        state.metrics.over_budget += u64::from(waits);
        exhaustion
    }

    /// Lets the failure policy apply although the breaker is open, because an operator has found the
    /// messages at fault. Returns whether the breaker was open.
    pub(crate) fn expire_breaker(&self, now: Instant) -> bool {
        self.any_gives_up
            && self.update(now, |state| {
                state.limiter.breaker_mut().is_some_and(|breaker| breaker.expire_now(state.now))
            })
    }
}
