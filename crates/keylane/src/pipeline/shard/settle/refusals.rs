//! Handles the results that may not be the message's fault: an unavailable service, a rejection
//! beyond the budget, and a payload that cannot be decoded. None of these results counts as an
//! attempt.

use std::sync::Arc;
use std::time::{Duration, Instant};

use keylane_source::DeadLetterReason;

use super::resolve::{Failure, Resolver};
use crate::observer::Event;
use crate::pipeline::flow::admission::Ground;
use crate::pipeline::shard::Shard;
use crate::pipeline::shard::held::Held;
use crate::pipeline::shard::lane::{Lane, Reason, Watch};
use crate::pipeline::shard::resolution::{Cause, Refusal};
use crate::pipeline::shard::retry::{MALFORMED_CHECK_MAX, Retry, malformed_delay};
use crate::pipeline::shared::claim::Claim;
use crate::pipeline::shared::failure::{Candidacy, Input};

/// How often a message checks whether other calls succeed, while it waits for a delay that the
/// service has requested. Such a success ends the wait.
const RETRY_AFTER_CHECK: Duration = Duration::from_millis(500);

impl Shard {
    /// Ends the waits for the dead-letter budget, after it was lifted or enlarged. Returns the
    /// number of keys that were waiting for it, or for a breaker that `was_open`.
    pub(crate) fn retry_over_budget(&mut self, was_open: bool) -> usize {
        let has_failed =
            |lane: &Lane| lane.first().is_some_and(|held| held.tag.last_error().is_some());
        let was_waiting = |lane: &&Lane| lane.is_over_budget() || (was_open && has_failed(lane));
        let keys = self.lanes.iter().filter(was_waiting).count();
        self.lanes.wake_over_budget();
        keys
    }

    /// Returns whether a message that an impasse may give up has other messages waiting for it: in
    /// its lane, or behind a barrier if `has_barrier` is set.
    pub(crate) fn has_blocking_candidate(&self, has_barrier: bool) -> bool {
        self.lanes.iter().any(|lane| {
            let candidacy = lane.head.as_ref().map(|head| head.tag.failure().suspicion().candidacy);
            matches!(candidacy, Some(Candidacy::Since(_))) && (has_barrier || !lane.rest.is_empty())
        })
    }

    /// Returns whether every message is invalid and waits for a token, or waits behind such a
    /// message. Only a success elsewhere or an operator can then let the shard continue.
    pub(crate) fn only_awaits_tokens(&self) -> bool {
        let lacks_token = |held: &Held| {
            held.tag.claim().is_some()
                && !self.flow.shared.has_token_for(&held.message, &held.epoch)
        };
        let waits = |lane: &Lane| lane.is_over_budget() && lane.first().is_some_and(lacks_token);
        !self.in_flight.is_busy()
            && self.intake.is_empty()
            && self.tenants.as_ref().is_none_or(|tenants| !tenants.has_backlogs())
            && self.lanes.iter().all(waits)
    }
}

impl Resolver<'_> {
    /// Schedules the retry of a message that the service has not accepted.
    pub(super) fn refuse(&mut self, mut held: Held, refusal: Refusal) {
        let now = self.now;
        let Refusal { error, cause, is_excused } = refusal;
        self.stats.failed += 1;
        let retry = held.tag.apply(Input::Refused {
            error: Arc::clone(&error),
            is_rejected: matches!(cause, Cause::Rejected),
            is_excused,
            limits: self.limits(&held),
        });
        let Some(backoff) = retry.and_then(Retry::delay) else {
            return self.exhaust(held, Failure::of(error));
        };
        let (queue, offset, key) = self.settings.name(&held);
        let error = error.to_string();
        let wait = match cause {
            Cause::Rejected => {
                self.out.events.push(Event::OverBudget {
                    queue,
                    offset,
                    key,
                    again_in: backoff,
                    error,
                });
                let watch = Watch::Rejected { since: held.tag.failed_at().unwrap_or(now) };
                (!is_excused).then(|| Reason::Watching(watch).until(now + backoff))
            }
            Cause::Unavailable { retry_after } => {
                self.out.events.push(Event::Excused { queue, offset, key, error, panicked: false });
                match retry_after {
                    // This message waits for the requested delay. If the breaker is open, other
                    // messages serve as probes meanwhile.
                    Some(delay) => {
                        let watch = Watch::RetryAfter { until: now + delay };
                        Some(Reason::Watching(watch).until(now + backoff))
                    }
                    None if is_excused => None,
                    None => Some(Reason::Backoff.until(now + backoff)),
                }
            }
        };
        self.retry(held, wait);
    }

    /// Dead-letters a malformed message, or makes it wait for the dead-letter budget.
    pub(super) fn judge_malformed(&mut self, mut held: Held, reason: Arc<str>) {
        let now = self.now;
        // Without a sink, the message is not dead-lettered but counts as a failed attempt, which
        // needs no budget.
        let place = (&held.message, &mut held.tag, &*held.epoch);
        if !self.settings.has_sink || self.flow.shared.admit_letter(Ground::Malformed, place, now) {
            let key = self.flow.key(&held.message, &held.tag, &held.epoch);
            self.flow.shared.keys.record_dead_letter(key);
            return self.dead_letter(held, DeadLetterReason::Listener(reason));
        }
        let (queue, offset, key) = self.settings.name(&held);
        let error = reason.to_string();
        let limits = self.limits(&held);
        let retry = held.tag.apply(Input::Malformed { error: reason, limits });
        let again_in =
            retry.and_then(Retry::delay).expect("a malformed message is never exhausted");
        self.out.events.push(Event::OverBudget { queue, offset, key, again_in, error });
        let since = held.tag.failed_at().unwrap_or(now);
        let watch = Watch::Malformed { since, failed_at: now };
        self.retry(held, Some(Reason::Watching(watch).until(now + again_in)));
    }

    /// Returns whether a message that was first found malformed at `since`, and last at `failed_at`,
    /// is due for another call. The message is always called again before it is dead-lettered. The
    /// reason is that the dead-letter budget gets room when another message succeeds, and this
    /// message may then succeed too.
    fn is_malformed_due(&self, held: &Held, since: Instant, failed_at: Instant) -> bool {
        let now = self.now;
        let Some(claim) = held.tag.claim() else { return true };
        if self.can_end_wait(Ground::Malformed, held, claim) {
            return true;
        }
        // Truly invalid messages may take every token, so do not depend on one.
        let longest = self.settings.failure_of(&held.message).backoff_max.max(MALFORMED_CHECK_MAX);
        (now >= failed_at + longest && claim.has_topic_succeeded() && claim.take_recheck())
            || (now >= since + MALFORMED_CHECK_MAX && held.epoch.readable.take_turn(now))
    }

    /// Returns whether a rejected message is due for another call, now that its backoff is over.
    /// Only calls that would displace successful ones are rationed.
    fn is_rejected_due(&self, held: &Held) -> bool {
        let Some(claim) = held.tag.claim() else { return true };
        !claim.has_topic_succeeded()
            || self.can_end_wait(Ground::Rejected, held, claim)
            || claim.take_recheck()
            || held.epoch.readable.take_turn(self.now)
    }

    /// Returns whether the next call is likely to succeed, or has a token for its dead letter.
    fn can_end_wait(&self, ground: Ground, held: &Held, claim: &Claim) -> bool {
        claim.has_peer_recovered()
            || self.flow.shared.reserve_token(ground, (&held.message, claim, &held.epoch))
    }

    /// Checks, without a call, whether a message's wait is over.
    pub(in crate::pipeline::shard) fn check_watch(&mut self, held: Held, watch: Watch) {
        let now = self.now;
        if !held.epoch.admits(now) || self.lanes.is_ruled(&held) {
            return self.lanes.requeue(held, None); // The ended epoch or the rule applies next.
        }
        let wait = match watch {
            Watch::Malformed { since, failed_at }
                if self.is_malformed_due(&held, since, failed_at) =>
            {
                None
            }
            Watch::Rejected { .. } if self.is_rejected_due(&held) => None,
            Watch::Malformed { since, .. } | Watch::Rejected { since } => {
                let delay = malformed_delay(now.saturating_duration_since(since), self.random);
                Some(Reason::Watching(watch).until(now + delay))
            }
            Watch::RetryAfter { until } if now >= until || self.has_worked_since_failure(&held) => {
                None
            }
            Watch::RetryAfter { until } => {
                Some(Reason::Watching(watch).until(until.min(now + RETRY_AFTER_CHECK)))
            }
        };
        self.lanes.requeue(held, wait);
    }

    fn has_worked_since_failure(&self, held: &Held) -> bool {
        let failure = held.tag.failure().suspicion().last_failure;
        failure.is_some_and(|failure| self.flow.shared.has_worked_since(&held.message, failure))
    }
}
