//! Implements the option `dead_letter_budget`, which decides whether a message may be dead-lettered
//! or skipped. A state machine without clock or I/O.
//!
//! | a message that is | needs a token from |
//! | --- | --- |
//! | out of retries | one bucket, which successes and time refill |
//! | *invalid*: rejected, malformed or unroutable | its topic's bucket, and the consumer's |
//!
//! Only its own successes refill a bucket for invalid messages. So an endpoint that rejects
//! everything, or a new message format, causes one burst of dead letters, however long it lasts and
//! however many topics it affects.
//!
//! A full bucket forgets further successes, so that a sudden fault cannot spend those of the past.
//! They count again for a *remainder*: the bad messages that have outlasted their backlog. The
//! successes of earlier backlogs [expire](LetterBudget::expire_successes).

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use crate::config::DeadLetterBudget;

/// The number of recent invalid messages over which their share is measured. `REPORTED_FOR` is how
/// long a high share is still reported after the last of them.
const RECENT_INVALID: usize = 20;
const REPORTED_FOR: Duration = Duration::from_secs(60);

/// The dead-letter budget of one consumer.
#[derive(Debug)]
pub(super) struct LetterBudget {
    options: DeadLetterBudget,
    exhausted: Bucket,
    /// When time last refilled `exhausted`.
    refilled_at: Instant,
    invalid: Bucket,
    /// The buckets for invalid messages, by topic index.
    topics: Vec<Bucket>,
    /// The time and the consumer's successes at each of the latest dead-lettered invalid messages.
    recent: VecDeque<(Instant, u64)>,
}

/// The current counts of a topic, or of the consumer.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Counts {
    /// The successful messages since the consumer started.
    pub(super) successes: u64,
    /// The messages that wait for a token. Each enlarges the bucket by one, because all successes of
    /// a backlog can come before its next call.
    pub(super) waiting: u32,
    /// The tokens that are reserved for other messages.
    pub(super) reserved: u32,
    /// Whether the message may also use the successes that did not fit the bucket.
    pub(super) is_remainder: bool,
}

/// The counts that decide about an invalid message.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Request {
    pub(super) topic_index: usize,
    pub(super) topic: Counts,
    pub(super) consumer: Counts,
}

#[derive(Debug, Clone, Copy)]
struct Bucket {
    tokens: f64,
    /// The number of successes at the last refill.
    successes: u64,
    /// The tokens that were ever taken.
    taken: u64,
    /// The [balance](Self::balance) at the last expiry, and at the one before. A remainder may use
    /// only what was added since the latter.
    recent_balance: f64,
    expired_balance: f64,
}

impl Bucket {
    fn full(burst: u32) -> Self {
        Self {
            tokens: burst.into(),
            successes: 0,
            taken: 0,
            recent_balance: 0.0,
            expired_balance: 0.0,
        }
    }

    /// Adds the `share` of each new success, and returns whether an unreserved token is left.
    fn refill(&mut self, share: f64, burst: u32, counts: Counts) -> bool {
        let added = share * counts.successes.saturating_sub(self.successes) as f64;
        self.tokens = (self.tokens + added).min(f64::from(burst) + f64::from(counts.waiting));
        self.successes = self.successes.max(counts.successes);
        let needed = 1.0 + f64::from(counts.reserved);
        let unspent = self.balance(share, burst, self.successes) - self.expired_balance;
        self.tokens >= needed || (counts.is_remainder && unspent >= needed)
    }

    /// Returns the tokens that a bucket without a cap would hold.
    fn balance(&self, share: f64, burst: u32, successes: u64) -> f64 {
        f64::from(burst) + share * successes as f64 - self.taken as f64
    }

    fn expire(&mut self, share: f64, burst: u32, successes: u64) {
        let balance = self.balance(share, burst, successes);
        self.expired_balance = std::mem::replace(&mut self.recent_balance, balance);
    }

    fn take(&mut self) {
        self.tokens = (self.tokens - 1.0).max(0.0);
        self.taken += 1;
    }
}

impl LetterBudget {
    pub(super) fn new(options: DeadLetterBudget, now: Instant) -> Self {
        Self {
            options,
            exhausted: Bucket::full(options.burst),
            refilled_at: now,
            invalid: Bucket::full(options.burst),
            topics: Vec::new(),
            recent: VecDeque::new(),
        }
    }

    /// Takes a token for a message that has exhausted its retries, and returns whether there was
    /// one.
    ///
    /// Messages of a tenant that is down (`is_abandoned`) may use only half of the bucket. Such
    /// messages keep arriving, and could otherwise take every token, so that a healthy tenant's
    /// poison message would block its key forever.
    pub(super) fn take_exhausted(
        &mut self,
        is_abandoned: bool,
        counts: Counts,
        now: Instant,
    ) -> bool {
        let DeadLetterBudget { share, burst, interval, .. } = self.options;
        let elapsed = now.saturating_duration_since(self.refilled_at);
        self.refilled_at += elapsed;
        self.exhausted.tokens += elapsed.div_duration_f64(interval);
        let reserved = if is_abandoned { burst / 2 } else { 0 };
        let has_token = self.exhausted.refill(share, burst, Counts { reserved, ..counts });
        if has_token {
            self.exhausted.take();
        }
        has_token
    }

    /// Refills the buckets for an invalid message, and returns whether both have a token for it.
    pub(super) fn refill_invalid(&mut self, request: Request) -> bool {
        let DeadLetterBudget { invalid_share, burst, .. } = self.options;
        if self.topics.len() <= request.topic_index {
            self.topics.resize(request.topic_index + 1, Bucket::full(burst));
        }
        let of_topic = self.topics[request.topic_index].refill(invalid_share, burst, request.topic);
        let of_consumer = self.invalid.refill(invalid_share, burst, request.consumer);
        of_topic && of_consumer
    }

    /// Keeps remainders from using the successes that came before the previous call. `of_topics` has
    /// each topic's index and successes.
    pub(super) fn expire_successes(&mut self, of_consumer: u64, of_topics: &[(usize, u64)]) {
        let DeadLetterBudget { invalid_share: share, burst, .. } = self.options;
        self.topics.resize(self.topics.len().max(of_topics.len()), Bucket::full(burst));
        for (index, successes) in of_topics {
            self.topics[*index].expire(share, burst, *successes);
        }
        self.invalid.expire(share, burst, of_consumer);
    }

    /// Takes the tokens for an invalid message, and returns whether there were any.
    pub(super) fn take_invalid(&mut self, request: Request, now: Instant) -> bool {
        if !self.refill_invalid(request) {
            return false;
        }
        self.topics[request.topic_index].take();
        self.invalid.take();
        if self.recent.len() == RECENT_INVALID {
            self.recent.pop_front();
        }
        self.recent.push_back((now, request.consumer.successes));
        true
    }

    /// Returns the number of recent invalid messages, and the number of all messages in the same
    /// period. Returns `None` unless their proportion exceeds the `share` for messages that are out
    /// of retries.
    pub(super) fn many_invalid(&self, now: Instant) -> Option<(u64, u64)> {
        let &(_, first) = self.recent.front()?;
        let &(at, last) = self.recent.get(RECENT_INVALID - 1)?;
        let invalid = RECENT_INVALID as u64;
        let successes = last.saturating_sub(first);
        let is_high = invalid as f64 > self.options.share * successes as f64;
        (is_high && now < at + REPORTED_FOR).then_some((invalid, invalid + successes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::Clock;

    fn admitted(mut admit: impl FnMut(u64) -> bool) -> usize {
        (0..100).filter(|nth| admit(*nth)).count()
    }

    fn counts(successes: u64) -> Counts {
        Counts { successes, ..Counts::default() }
    }

    fn request(topic_index: usize, of_topic: u64, of_consumer: u64) -> Request {
        Request { topic_index, topic: counts(of_topic), consumer: counts(of_consumer) }
    }

    #[test]
    fn successes_and_time_refill_it_up_to_the_burst() {
        let start = Clock.now();
        let mut budget = LetterBudget::new(DeadLetterBudget::default(), start);
        let mut tokens = |successes, seconds| {
            let now = start + Duration::from_secs(seconds);
            admitted(|_| budget.take_exhausted(false, counts(successes), now))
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
        assert_eq!(admitted(|_| budget.take_exhausted(true, counts(0), now)), 10);
        assert_eq!(admitted(|_| budget.take_exhausted(false, counts(0), now)), 10);
    }

    #[test]
    fn an_invalid_message_needs_successes_of_its_topic_and_of_the_consumer() {
        let start = Clock.now();
        let mut budget = LetterBudget::new(DeadLetterBudget::default(), start);
        let next_day = start + Duration::from_secs(24 * 3_600);
        let mut tokens = |request| admitted(|_| budget.take_invalid(request, next_day));
        assert_eq!(tokens(request(0, 0, 0)), 20);
        assert_eq!(tokens(request(1, 0, 0)), 0, "the consumer's bucket is empty");
        assert_eq!(tokens(request(0, 0, 1_000)), 0, "the topic's bucket is empty");
        assert_eq!(tokens(request(0, 35, 1_035)), 3);
        assert_eq!(tokens(request(1, 1_000, 1_035)), 17);
    }

    #[test]
    fn waiting_messages_enlarge_the_buckets_and_keep_their_reserved_tokens() {
        let now = Clock.now();
        let mut budget = LetterBudget::new(DeadLetterBudget::default(), now);
        let counts = Counts { successes: 10_000, waiting: 30, reserved: 4, is_remainder: false };
        let request = Request { topic_index: 0, topic: counts, consumer: counts };
        assert_eq!(admitted(|_| budget.take_invalid(request, now)), 46);
    }

    #[test]
    fn a_remainder_uses_each_forgotten_success_once() {
        let now = Clock.now();
        let mut budget = LetterBudget::new(DeadLetterBudget::default(), now);
        let mut tokens = |successes, is_remainder| {
            let counts = Counts { is_remainder, ..counts(successes) };
            let request = Request { topic_index: 0, topic: counts, consumer: counts };
            admitted(|_| budget.take_invalid(request, now))
        };
        assert_eq!([tokens(505, false), tokens(505, true), tokens(505, true)], [20, 50, 0]);
        assert_eq!([tokens(600, false), tokens(605, true)], [9, 1]);
    }

    #[test]
    fn a_high_share_of_invalid_messages_is_reported_for_a_minute() {
        let now = Clock.now();
        for (successes, reported) in [(20, Some((20, 400))), (200, None)] {
            let mut budget = LetterBudget::new(DeadLetterBudget::default(), now);
            let take = |nth| budget.take_invalid(request(0, successes * nth, successes * nth), now);
            assert_eq!(admitted(take), 100);
            assert_eq!(budget.many_invalid(now), reported);
            assert_eq!(budget.many_invalid(now + REPORTED_FOR), None);
        }
    }
}
