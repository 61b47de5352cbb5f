//! Reports the result of a message that is the first of its lane, and carries out its
//! [disposition](super::disposition).

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use keylane_source::{DeadLetter, DeadLetterReason, SourceError};

use super::disposition::{Disposition, Fate, Policy, decide};
use super::tally::finish_one;
use crate::observer::{Event, REFUSED};
use crate::pipeline::shard::fill::admit::ShardFlow;
use crate::pipeline::shard::held::Held;
use crate::pipeline::shard::in_flight::InFlight;
use crate::pipeline::shard::lane::{Lanes, Letter, Reason, Wait};
use crate::pipeline::shard::resolution::{Resolution, Scope};
use crate::pipeline::shard::retry::{Random, Retry};
use crate::pipeline::shard::{Shard, ShardSettings, ShardStats};
use crate::pipeline::shared::effects::Effects;
use crate::pipeline::shared::failure::{Exhaustion, Input, Limits};
use crate::time::LONGEST;

/// The shortest postponement. It keeps a listener that always postpones from spinning.
const POSTPONE_MIN: Duration = Duration::from_millis(1);

/// A failed attempt.
pub(in crate::pipeline::shard) struct Failure {
    error: Arc<str>,
    requested_delay: Option<Duration>,
    panicked: bool,
}

impl Failure {
    pub(in crate::pipeline::shard) fn of(error: Arc<str>) -> Self {
        Self { error, requested_delay: None, panicked: false }
    }
}

/// Borrows the parts of a shard that a result can change, for one step at one time.
pub(in crate::pipeline::shard) struct Resolver<'a> {
    pub(super) settings: &'a ShardSettings,
    pub(super) lanes: &'a mut Lanes,
    in_flight: &'a mut InFlight,
    pub(super) flow: &'a ShardFlow,
    pub(super) random: &'a mut Random,
    pub(super) stats: &'a mut ShardStats,
    is_draining: bool,
    pub(super) now: Instant,
    pub(super) out: &'a mut Effects,
}

impl Shard {
    #[inline]
    pub(in crate::pipeline::shard) fn resolver<'a>(
        &'a mut self,
        now: Instant,
        out: &'a mut Effects,
    ) -> Resolver<'a> {
        let Self { settings, lanes, in_flight, flow, random, stats, .. } = self;
        Resolver {
            settings,
            lanes,
            in_flight,
            flow,
            random,
            stats,
            is_draining: self.draining,
            now,
            out,
        }
    }
}

impl Resolver<'_> {
    pub(super) fn resolve(&mut self, mut held: Held, resolution: Resolution) {
        let (queue, offset, key) = self.settings.name(&held);
        match resolution {
            Resolution::Done => {
                self.stats.succeeded += 1;
                finish_one(&held, self.stats, self.out);
                self.lanes.release(&held);
            }
            Resolution::Stale => {
                debug_assert!(!held.epoch.phase().counts_results(), "a stale result sets no bit");
                finish_one(&held, self.stats, self.out);
                self.lanes.release(&held);
            }
            Resolution::Skip(reason) => {
                held.tag.apply(Input::Dismissed);
                self.skip(&held, reason);
            }
            Resolution::Failed { error, requested_delay, panicked } => {
                self.fail(held, Failure { error, requested_delay, panicked });
            }
            Resolution::Cancelled { error, panicked } => {
                self.stats.panicked(panicked);
                let error = error.to_string();
                self.out.events.push(Event::Cancelled { queue, offset, key, error, panicked });
                self.dispose(held, Fate::Cancelled);
            }
            // The open breaker decides when the retry runs, so it needs no backoff.
            Resolution::Excused { error, requested_delay, panicked } => {
                self.stats.failed += 1;
                self.stats.panicked(panicked);
                held.tag.apply(Input::Excused(Arc::clone(&error)));
                let error = error.to_string();
                self.out.events.push(Event::Excused { queue, offset, key, error, panicked });
                let wait = requested_delay
                    .map(|delay| Reason::Backoff.until(self.now + delay.min(LONGEST)));
                self.retry(held, wait);
            }
            Resolution::Postponed(delay) => self.postpone(held, None, delay),
            Resolution::Held(scope, delay) => self.postpone(held, Some(scope), delay),
            Resolution::Refused(refusal) => self.refuse(held, refusal),
            Resolution::Malformed(reason) => self.judge_malformed(held, reason),
            Resolution::DeadLetter(reason) => self.dead_letter(held, reason),
            Resolution::Stop(reason) => self.dispose(held, Fate::Stop(reason)),
        }
    }

    /// Delays a message without failing it. If the listener has named a `scope`, the other messages
    /// of that scope are delayed too.
    fn postpone(&mut self, mut held: Held, scope: Option<Scope>, delay: Duration) {
        let now = self.now;
        let delay = delay.clamp(POSTPONE_MIN, LONGEST);
        self.stats.postponed += 1;
        let is_throttled = matches!(scope, Some(Scope::Unknown));
        held.tag.apply(Input::Postponed { is_throttled, now });
        let (queue, offset, key) = self.settings.name(&held);
        self.out.events.push(Event::Postponed { queue, offset, key, delay });
        let flow = &self.flow.shared;
        match (scope, flow.tenants.as_ref().zip(held.tag.tenant())) {
            (None, None) | (Some(Scope::Unknown), _) => {}
            (None, Some((table, tenant))) => table.postpone(tenant, delay, now),
            (Some(Scope::Tenant), Some((table, tenant))) => table.hold(tenant, delay, now),
            (Some(_), _) => flow.hold_all(delay, now),
        }
        // A hold delays the message too, and can be released early.
        let is_held = matches!(scope, Some(Scope::Tenant | Scope::All));
        let own_delay = if is_held { POSTPONE_MIN } else { delay };
        self.retry(held, Some(Reason::Postponed.until(now + own_delay)));
    }

    /// Dead-letters a message at the listener's request.
    pub(super) fn dead_letter(&mut self, mut held: Held, reason: DeadLetterReason) {
        if self.settings.has_sink {
            held.tag.apply(Input::Dismissed);
        }
        self.dispose(held, Fate::DeadLetter(reason));
    }

    pub(super) fn limits(&mut self, held: &Held) -> Limits<'_> {
        let now = self.now;
        let outage_time = self.flow.shared.outage_time_of(&held.tag, now);
        Limits {
            policy: self.settings.failure_of(&held.message),
            random: self.random,
            outage_time,
            now,
        }
    }

    /// Counts a failed attempt, then schedules the retry or handles the exhausted message.
    pub(super) fn fail(&mut self, mut held: Held, failure: Failure) {
        let Failure { error, requested_delay, panicked } = failure;
        let limits = self.limits(&held);
        let retry = held.tag.apply(Input::Failed {
            error: Arc::clone(&error),
            requested_delay,
            earlier_attempts: held.message.broker_redeliveries(),
            limits,
        });
        self.stats.failed += 1;
        self.stats.panicked(panicked);
        let attempts = held.attempts();
        let shard = self.settings.index;
        let delay = retry.and_then(Retry::delay);
        let is_kept = held.epoch.phase().keeps_unfinished();
        let again_in = delay.filter(|_| is_kept && !self.is_draining);
        let (queue, offset, key) = self.settings.name(&held);
        self.out.events.push(Event::Failed {
            queue,
            offset,
            key,
            shard,
            attempts,
            error: error.to_string(),
            panicked,
            again_in,
        });
        match delay {
            Some(delay) => self.retry(held, Some(Reason::Backoff.until(self.now + delay))),
            None if is_kept => self.exhaust(held, Failure { error, requested_delay, panicked }),
            None => {}
        }
    }

    /// Applies the failure policy to a message without attempts left, unless flow control grants a
    /// further attempt.
    pub(super) fn exhaust(
        &mut self,
        mut held: Held,
        Failure { error, requested_delay, .. }: Failure,
    ) {
        let now = self.now;
        let fate = match self.review_exhausted(&mut held, &error) {
            Exhaustion::Confirmed => Fate::Exhausted(error),
            Exhaustion::Undecided(delay) => Fate::Retry(Some(Reason::Backoff.until(now + delay))),
            // Use a timer to keep the retry out of the call that is being filled. That call may
            // have been admitted before the breaker opened.
            Exhaustion::Excused => Fate::Retry(Some(Reason::Backoff.until(now))),
            Exhaustion::OverBudget | Exhaustion::TopicDown => {
                let (queue, offset, key) = self.settings.name(&held);
                let longest = self.settings.failure_of(&held.message).delay(u32::MAX, self.random);
                let again_in = longest.max(requested_delay.unwrap_or_default()).min(LONGEST);
                self.out.events.push(Event::OverBudget {
                    queue,
                    offset,
                    key,
                    again_in,
                    error: error.to_string(),
                });
                Fate::Retry(Some(Reason::OverBudget.until(now + again_in)))
            }
        };
        self.dispose(held, fate);
    }

    pub(super) fn retry(&mut self, held: Held, wait: Option<Wait>) {
        self.dispose(held, Fate::Retry(wait));
    }

    pub(in crate::pipeline::shard) fn dispose(&mut self, held: Held, fate: Fate) {
        if let Some(claim) = held.tag.claim() {
            claim.release();
        }
        let ShardSettings { refused, has_sink, .. } = *self.settings;
        let phase = held.epoch.phase();
        let exhausted = self.settings.failure_of(&held.message).exhausted;
        match decide(fate, phase, self.is_draining, Policy { exhausted, refused, has_sink }) {
            Disposition::Requeue(wait) => self.lanes.requeue(held, wait),
            Disposition::Skip(reason) => self.skip(&held, reason),
            Disposition::SendLetter(reason) => {
                self.send_letter(held, (Letter::new(reason), false));
            }
            Disposition::Fail(error) => self.fail(held, Failure::of(error)),
            Disposition::Stop(reason) => {
                let message = &held.message;
                self.out.stop =
                    Some(format!("{} offset {}: {reason}", message.queue(), message.offset()));
                if phase.keeps_unfinished() {
                    self.lanes.requeue(held, Some(Wait::Stop));
                }
            }
            Disposition::Discard => self.lanes.discard(held),
            Disposition::Drop => {}
        }
    }

    /// Sends a dead letter to the sink. If `follows` is set, the dead letter is settled together
    /// with the previous dead letter.
    pub(in crate::pipeline::shard) fn send_letter(
        &mut self,
        held: Held,
        (letter, follows): (Letter, bool),
    ) {
        let mut dead =
            DeadLetter::new(held.message.clone(), held.attempts(), letter.reason.clone());
        dead.routing_key = held.tag.custom_key(&held.message).map(Bytes::copy_from_slice);
        dead.tenant =
            held.tag.tenant().map(|tenant| tenant.name().clone()).filter(|name| !name.is_empty());
        self.lanes.block_until_settled(&held);
        self.out.letters.push((self.in_flight.open_letter(held, letter, follows, self.now), dead));
    }

    fn skip(&mut self, held: &Held, reason: String) {
        self.report_skipped(held, reason);
        finish_one(held, self.stats, self.out);
        self.lanes.release(held);
    }

    pub(super) fn report_skipped(&mut self, held: &Held, reason: String) {
        let (queue, offset, key) = self.settings.name(held);
        self.stats.skipped += 1;
        self.out.events.push(Event::Skipped {
            queue,
            offset,
            key,
            attempts: held.attempts(),
            reason,
        });
    }

    pub(super) fn letter_failed(
        &mut self,
        mut held: Held,
        (mut letter, error): (Letter, SourceError),
    ) {
        let (queue, offset, key) = self.settings.name(&held);
        if error.is_fatal() {
            let reason = format!("{REFUSED}: {error}");
            self.out.events.push(Event::DeadLetterFailed {
                queue,
                offset,
                key,
                error,
                again_in: None,
            });
            held.tag.apply(Input::LetterRefused(reason.as_str().into()));
            return self.dispose(held, Fate::LetterRefused(reason));
        }
        letter.failures = letter.failures.saturating_add(1);
        letter.error = Some(error.to_string());
        let delay = self.settings.failure_of(&held.message).delay(letter.failures, self.random);
        let again_in = Some(delay);
        self.out.events.push(Event::DeadLetterFailed { queue, offset, key, error, again_in });
        self.retry(held, Some(Reason::Resend(Box::new(letter)).until(self.now + delay)));
    }
}
