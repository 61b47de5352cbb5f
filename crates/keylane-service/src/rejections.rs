//! The budget of [`Call::reject`](crate::Call::reject): a token bucket that successes and time fill.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::{Error, Settings};

/// The settings `dead_letter_budget`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Budget {
    share: f64,
    burst: f64,
    interval: Duration,
}

impl Budget {
    /// The defaults are those of [`keylane::DeadLetterBudget`], and the engine checks the ranges.
    pub(crate) fn read(settings: &Settings) -> Result<Option<Self>, Error> {
        let interval = settings.duration("dead_letter_budget.interval")?;
        let budget = Self {
            share: settings.get("dead_letter_budget.share")?.unwrap_or(0.01),
            burst: settings.get("dead_letter_budget.burst")?.unwrap_or(20.0),
            interval: interval.unwrap_or(Duration::from_secs(10)),
        };
        Ok((!settings.is_off("dead_letter_budget")).then_some(budget))
    }
}

pub(crate) struct Rejections {
    budget: Option<Budget>,
    /// Successes that have not been turned into tokens yet.
    successes: AtomicU64,
    /// The tokens, and when they were counted.
    bucket: Mutex<(f64, Instant)>,
}

impl Rejections {
    pub(crate) fn new(budget: Option<Budget>) -> Self {
        let tokens = budget.map_or(0.0, |budget| budget.burst);
        Self { budget, successes: AtomicU64::new(0), bucket: Mutex::new((tokens, Instant::now())) }
    }

    pub(crate) fn count_successes(&self, messages: usize) {
        if self.budget.is_some() {
            self.successes.fetch_add(messages as u64, Ordering::Relaxed);
        }
    }

    /// Takes a token, if there is one.
    pub(crate) fn admit(&self) -> bool {
        let Some(Budget { share, burst, interval }) = self.budget else { return true };
        let mut bucket = self.bucket.lock();
        let ((tokens, since), now) = (*bucket, Instant::now());
        let earned = self.successes.swap(0, Ordering::Relaxed) as f64 * share;
        let tokens = burst.min(tokens + earned + (now - since).div_duration_f64(interval));
        let is_admitted = tokens >= 1.0;
        *bucket = (tokens - f64::from(u8::from(is_admitted)), now);
        is_admitted
    }
}
