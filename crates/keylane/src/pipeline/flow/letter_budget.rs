//! The token bucket of the option `dead_letter_budget`. A state machine without clock or I/O.

use std::time::Instant;

use crate::config::DeadLetterBudget;

/// How many more messages the failure policy may dead-letter or skip.
#[derive(Debug)]
pub(super) struct LetterBudget {
    options: DeadLetterBudget,
    tokens: f64,
    /// The time and the number of successes up to which tokens were added.
    filled: (Instant, u64),
}

impl LetterBudget {
    pub(super) fn new(options: DeadLetterBudget, now: Instant) -> Self {
        Self { options, tokens: options.burst.into(), filled: (now, 0) }
    }

    /// Takes a token, if there is one. `successes` counts the messages since the start.
    pub(super) fn take(&mut self, successes: u64, now: Instant) -> bool {
        let DeadLetterBudget { share, burst, interval } = self.options;
        let (since, before) = std::mem::replace(&mut self.filled, (now, successes));
        let by_time = now.saturating_duration_since(since).div_duration_f64(interval);
        let added = share * successes.saturating_sub(before) as f64 + by_time;
        self.tokens = (self.tokens + added).min(burst.into());
        let has_token = self.tokens >= 1.0;
        self.tokens -= f64::from(u8::from(has_token));
        has_token
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::time::Clock;

    #[test]
    fn successes_and_time_refill_it_up_to_the_burst() {
        let start = Clock.now();
        let mut budget = LetterBudget::new(DeadLetterBudget::default(), start);
        let mut tokens = |successes, seconds| {
            (0..100)
                .filter(|_| budget.take(successes, start + Duration::from_secs(seconds)))
                .count()
        };
        assert_eq!(tokens(0, 0), 20);
        assert_eq!(tokens(350, 0), 3);
        assert_eq!(tokens(350, 26), 3);
        assert_eq!(tokens(1_000_000, 3_600), 20);
    }
}
