//! Checks the promise about a time in which nothing succeeds: one message is given up after a
//! period, and each further one after twice the previous wait.

use std::time::Duration;

/// The waits of one process. Times count from the start of the run.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Waits {
    period: Duration,
    /// The start and the length of the current wait. `None` until a call fails.
    current: Option<(Duration, Duration)>,
}

impl Waits {
    pub(crate) fn new(period: Duration) -> Self {
        Self { period, current: None }
    }

    pub(crate) fn record_success(&mut self) {
        self.current = None;
    }

    pub(crate) fn record_failure(&mut self, now: Duration) {
        self.current.get_or_insert((now, self.period));
    }

    /// Returns whether a message that first failed at `first_failure` may be given up `now`.
    pub(crate) fn allows(&self, first_failure: Duration, now: Duration) -> bool {
        now >= first_failure + self.period
            && self.current.is_some_and(|(since, length)| now >= since + length)
    }

    pub(crate) fn record_given_up(&mut self, now: Duration) {
        self.current = self.current.map(|(_, length)| (now, 2 * length));
    }
}
