//! Decides whether an exhausted, rejected or malformed message may be dead-lettered or skipped.

use std::time::{Duration, Instant};

use keylane_source::Message;

use super::{Flow, State, View};
use crate::pipeline::flow::KeyHash;
use crate::pipeline::flow::letter_budget::LetterBudget;
use crate::pipeline::shared::chunk::Tag;
use crate::pipeline::shared::epoch::Epoch;
use crate::pipeline::shared::failure::Exhaustion;
use crate::pipeline::shared::readable::{Stamp, can_decode};

impl Flow {
    /// Returns whether the breaker of the message's tenant has opened since the message first
    /// failed. If so, the message's failed attempts must not count.
    pub(crate) fn is_refund_due(&self, tag: &Tag) -> bool {
        let all = self.tenants.as_ref().zip(tag.tenant()).zip(tag.failed_at());
        all.is_some_and(|((table, tenant), since)| table.has_opened_since(tenant, since))
    }

    /// Returns whether a call that started after `failure` has succeeded. Always `false` without a
    /// breaker, because only the breaker records successes.
    pub(crate) fn has_worked_since(&self, failure: Instant) -> bool {
        self.state.lock().limiter.breaker().is_some_and(|breaker| breaker.worked_since(failure))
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
    /// [`View`] that the message's shard has applied. `is_lifted` means that the budget does not
    /// apply to the message.
    pub(crate) fn judge(
        &self,
        key: KeyHash,
        tag: &Tag,
        seen: &View,
        is_lifted: bool,
        now: Instant,
    ) -> Exhaustion {
        self.update(now, |state| {
            let exhaustion = self.check_breakers(state, tag, seen);
            if exhaustion != Exhaustion::Confirmed {
                return exhaustion;
            }
            let is_abandoned = tag.failure().suspicion().is_abandoned;
            let admit = |budget: &mut LetterBudget, now| {
                budget.admit_exhausted(is_abandoned, self.keys.successes(), now)
            };
            if self.gives_up && !is_lifted && !state.check_budget(admit) {
                return Exhaustion::OverBudget;
            }
            self.keys.record_dead_letter(key);
            if is_abandoned && let Some((table, tenant)) = self.tenants.as_ref().zip(tag.tenant()) {
                // Let the tenant's next probe start at once. Each probe dead-letters or skips only
                // one message, so the usual two probes per second would never clear the tenant's
                // backlog.
                table.probe_at_once(tenant, now);
            }
            exhaustion
        })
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

    /// Returns whether a message that the service has rejected may be dead-lettered.
    pub(crate) fn admit_rejected(&self, now: Instant) -> bool {
        self.update(now, |state| {
            state.check_budget(|budget, now| budget.admit_rejected(self.keys.successes(), now))
        })
    }

    /// Converts a time for a queue's record of successes. Returns `None` if no message has been
    /// malformed yet, so that nothing needs the time.
    #[inline]
    pub(crate) fn stamp(&self, at: Instant) -> Option<Stamp> {
        Some(Stamp::new(*self.first_malformed.get()?, at))
    }

    /// Returns whether a message that the listener has just found malformed may be dead-lettered.
    /// `waits_since` is when the budget first refused it.
    pub(crate) fn admit_malformed(
        &self,
        message: &Message,
        epoch: &Epoch,
        waits_since: Option<Instant>,
        now: Instant,
    ) -> bool {
        if !self.judges_malformed || self.is_exempt(message, epoch) {
            return true;
        }
        let origin = *self.first_malformed.get_or_init(|| now);
        let waits_since = waits_since.map(|since| Stamp::new(origin, since));
        let queue = &epoch.readable;
        let mut state = self.state.lock();
        if queue.is_invalid(message, waits_since) {
            if let Some(since) = waits_since {
                queue.extend_run(message, since);
            }
            return true;
        }
        let is_admitted = state.check_budget(|budget, _| {
            budget.admit_malformed(message, queue, self.keys.successes(), Stamp::new(origin, now))
        });
        if !is_admitted {
            queue.await_success();
        }
        is_admitted
    }

    /// Returns whether a waiting message would be dead-lettered if it were found malformed again.
    pub(crate) fn has_room_for_malformed(
        &self,
        message: &Message,
        epoch: &Epoch,
        waits_since: Option<Instant>,
    ) -> bool {
        let waits_since = waits_since.and_then(|since| self.stamp(since));
        if self.is_exempt(message, epoch) || epoch.readable.is_invalid(message, waits_since) {
            return true;
        }
        let has_room = self.state.lock().letter_budget.as_mut().is_none_or(|budget| {
            budget.has_room_for_malformed(message, &epoch.readable, self.keys.successes())
        });
        if !has_room {
            epoch.readable.await_success();
        }
        has_room
    }

    /// Returns whether a malformed message needs neither a proof nor room in the burst.
    fn is_exempt(&self, message: &Message, epoch: &Epoch) -> bool {
        epoch.is_budget_lifted(message.offset()) || self.has_outdated_format(message, epoch)
    }

    /// Returns whether the user's `decodable` function rejects this message, but has accepted a
    /// later message of the same queue.
    fn has_outdated_format(&self, message: &Message, epoch: &Epoch) -> bool {
        let Some(is_decodable) = &self.decodable else { return false };
        epoch.readable.precedes_decodable(message) && !can_decode(is_decodable, message)
    }
}

impl State {
    fn check_budget(&mut self, admit: impl FnOnce(&mut LetterBudget, Instant) -> bool) -> bool {
        let is_admitted = self.letter_budget.as_mut().is_none_or(|budget| admit(budget, self.now));
        self.metrics.over_budget += u64::from(!is_admitted);
        is_admitted
    }
}
