//! Implements the option `dead_letter_budget`, which decides whether a message may be dead-lettered
//! or skipped. A state machine without clock or I/O.
//!
//! | a message that is | needs |
//! | --- | --- |
//! | out of retries | a token |
//! | rejected | a token from a second bucket, and room in the burst |
//! | malformed | room in the burst, unless it is [proven invalid](crate::pipeline::shared::readable) |
//!
//! The *burst* is the number of such dead letters that is allowed between two successes. Time
//! refills the buckets, but only a success renews the burst. So an endpoint that rejects
//! everything, or a new message format, causes only one burst of dead letters, however long it
//! lasts.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use keylane_source::Message;

use crate::config::DeadLetterBudget;
use crate::pipeline::shared::readable::{Readable, Stamp};

/// The number of recent rejections over which the rejection rate is measured. `REPORTED_FOR` is how
/// long a high rate is still reported after the last rejection.
const RECENT_REJECTIONS: usize = 20;
const REPORTED_FOR: Duration = Duration::from_secs(60);

/// The dead-letter budget of one consumer. In its methods, `successes` is the total number of
/// successful messages since the consumer started.
#[derive(Debug)]
pub(super) struct LetterBudget {
    options: DeadLetterBudget,
    exhausted: Bucket,
    rejected: Bucket,
    /// The number of rejected and malformed messages that were dead-lettered since the last
    /// success.
    burst_used: u32,
    /// The number of successes when `burst_used` was last reset.
    burst_since: u64,
    /// The time and the number of successes at each of the latest dead-lettered rejections.
    rejections: VecDeque<(Instant, u64)>,
}

#[derive(Debug)]
struct Bucket {
    tokens: f64,
    /// The fraction of a token that each success adds.
    share: f64,
    /// The time and the total number of successes at the last refill.
    filled: (Instant, u64),
}

impl Bucket {
    /// Takes a token, unless fewer tokens than `reserve` would remain.
    fn take(
        &mut self,
        options: DeadLetterBudget,
        reserve: u32,
        successes: u64,
        now: Instant,
    ) -> bool {
        let (since, before) = std::mem::replace(&mut self.filled, (now, successes));
        let by_time = now.saturating_duration_since(since).div_duration_f64(options.interval);
        let added = self.share * successes.saturating_sub(before) as f64 + by_time;
        self.tokens = (self.tokens + added).min(options.burst.into());
        let has_token = self.tokens >= 1.0 + f64::from(reserve);
        if has_token {
            self.tokens -= 1.0;
        }
        has_token
    }
}

impl LetterBudget {
    pub(super) fn new(options: DeadLetterBudget, now: Instant) -> Self {
        let full = |share| Bucket { share, tokens: options.burst.into(), filled: (now, 0) };
        Self {
            options,
            exhausted: full(options.share),
            rejected: full(options.rejected_share),
            burst_used: 0,
            burst_since: 0,
            rejections: VecDeque::new(),
        }
    }

    /// Takes a token for a message that has exhausted its retries, and returns whether there was
    /// one.
    ///
    /// Messages of a tenant that is down (`is_abandoned`) may use only half of the bucket. Such
    /// messages keep arriving, and could otherwise take every token, so that a healthy tenant's
    /// poison message would block its key forever.
    pub(super) fn admit_exhausted(
        &mut self,
        is_abandoned: bool,
        successes: u64,
        now: Instant,
    ) -> bool {
        let reserve = if is_abandoned { self.options.burst / 2 } else { 0 };
        self.exhausted.take(self.options, reserve, successes, now)
    }

    pub(super) fn admit_rejected(&mut self, successes: u64, now: Instant) -> bool {
        let is_admitted =
            self.has_burst(successes) && self.rejected.take(self.options, 0, successes, now);
        if is_admitted {
            self.burst_used += 1;
            if self.rejections.len() == RECENT_REJECTIONS {
                self.rejections.pop_front();
            }
            self.rejections.push_back((now, successes));
        }
        is_admitted
    }

    /// Returns the number of recent rejections, and the number of all messages in the same period.
    /// Returns `None` unless the proportion of rejections exceeds the `share` option. That option
    /// limits only messages that are out of retries, but users expect it to hold for rejections
    /// too.
    pub(super) fn many_rejections(&self, now: Instant) -> Option<(u64, u64)> {
        let (&(_, first), &(at, last)) =
            (self.rejections.front()?, self.rejections.get(RECENT_REJECTIONS - 1)?);
        let (rejected, successes) = (RECENT_REJECTIONS as u64, last.saturating_sub(first));
        let is_high = rejected as f64 > self.options.share * successes as f64;
        (is_high && now < at + REPORTED_FOR).then_some((rejected, rejected + successes))
    }

    /// Returns whether the burst has room for a malformed message, and if so, counts it. Each queue
    /// also has its own burst, because successes in other queues keep renewing the consumer's.
    pub(super) fn admit_malformed(
        &mut self,
        message: &Message,
        queue: &Readable,
        successes: u64,
        now: Stamp,
    ) -> bool {
        let is_admitted = self.has_room_for_malformed(message, queue, successes);
        if is_admitted {
            self.burst_used += 1;
            queue.use_burst(message, now);
        }
        is_admitted
    }

    /// Returns what [`admit_malformed`](Self::admit_malformed) would, without using the budget.
    pub(super) fn has_room_for_malformed(
        &mut self,
        message: &Message,
        queue: &Readable,
        successes: u64,
    ) -> bool {
        self.has_burst(successes) && queue.burst_used(message) < self.options.burst
    }

    fn has_burst(&mut self, successes: u64) -> bool {
        if successes > self.burst_since {
            self.burst_used = 0;
            self.burst_since = successes;
        }
        debug_assert!(self.burst_used <= self.options.burst);
        self.burst_used < self.options.burst
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use keylane_source::{Offset, QueueId};

    use super::*;
    use crate::time::Clock;

    fn message(offset: u64) -> Message {
        let message = Message::new(QueueId::new("budget", 0), Offset::new(offset).unwrap());
        message.with_payload("x").with_timestamp_ms(i64::try_from(offset).unwrap())
    }

    fn admitted(mut admit: impl FnMut(u64) -> bool) -> usize {
        (100..200).filter(|offset| admit(*offset)).count()
    }

    #[test]
    fn successes_and_time_refill_it_up_to_the_burst() {
        let start = Clock.now();
        let mut budget = LetterBudget::new(DeadLetterBudget::default(), start);
        let mut tokens = |successes, seconds| {
            admitted(|_| {
                budget.admit_exhausted(false, successes, start + Duration::from_secs(seconds))
            })
        };
        assert_eq!(tokens(0, 0), 20);
        assert_eq!(tokens(350, 0), 3);
        assert_eq!(tokens(350, 26), 3);
        assert_eq!(tokens(1_000_000, 3_600), 20);
    }

    #[test]
    fn a_tenant_that_is_down_leaves_half_of_the_tokens() {
        let now = Clock.now();
        let mut budget = LetterBudget::new(DeadLetterBudget::default(), now);
        assert_eq!(admitted(|_| budget.admit_exhausted(true, 0, now)), 10);
        assert_eq!(admitted(|_| budget.admit_exhausted(false, 0, now)), 10);
    }

    #[test]
    fn rejected_and_malformed_messages_share_one_burst_until_a_success() {
        let (start, queue) = (Clock.now(), Readable::default());
        let mut budget = LetterBudget::new(DeadLetterBudget::default(), start);
        assert!((0..5).all(|offset| budget.admit_malformed(
            &message(offset),
            &queue,
            0,
            Stamp::default()
        )));
        assert_eq!(admitted(|_| budget.admit_rejected(0, start)), 15);
        let next_day = start + Duration::from_secs(24 * 3_600);
        assert_eq!(admitted(|_| budget.admit_rejected(0, next_day)), 0);
        assert_eq!(
            admitted(|offset| budget.admit_malformed(
                &message(offset),
                &queue,
                0,
                Stamp::default()
            )),
            0
        );
        assert_eq!(admitted(|_| budget.admit_rejected(1, next_day)), 20);
    }

    #[test]
    fn each_success_admits_a_rejection_unless_the_share_is_set() {
        let (now, default) = (Clock.now(), DeadLetterBudget::default());
        for (options, letters) in [(default, 100), (default.share(0.01), 20)] {
            let mut budget = LetterBudget::new(options, now);
            assert_eq!(admitted(|successes| budget.admit_rejected(successes, now)), letters);
            assert_eq!(budget.many_rejections(now), Some((20, 39)));
            assert_eq!(budget.many_rejections(now + REPORTED_FOR), None);
        }
        let mut budget = LetterBudget::new(default, now);
        assert_eq!(admitted(|nth| budget.admit_rejected(200 * nth, now)), 100);
        assert_eq!(budget.many_rejections(now), None, "0.5 % is not many");
    }

    #[test]
    fn successes_elsewhere_do_not_renew_the_burst_of_a_queue() {
        let (start, queue) = (Clock.now(), Readable::default());
        let at = |seconds| Stamp::new(start, start + Duration::from_secs(seconds));
        let mut budget = LetterBudget::new(DeadLetterBudget::default(), start);
        let mut successes = 0;
        let mut malformed = |now| {
            admitted(|offset| {
                successes += 1;
                budget.admit_malformed(&message(offset), &queue, successes, now)
            })
        };
        queue.record_success(&message(200), Some(at(1)));
        assert_eq!(malformed(at(2)), 20, "the later message succeeded before the fault");
        queue.record_success(&message(201), Some(at(3)));
        assert_eq!(malformed(at(4)), 20, "one success renews one burst");
        assert_eq!(malformed(at(5)), 0);
    }
}
