//! Logs the messages that a fetch cannot deliver, as errors at a bounded rate.

use std::fmt;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// The least time between two errors. Damage usually affects many consecutive messages.
const INTERVAL: Duration = Duration::from_secs(1);

/// The limit belongs to the process, like the logger.
static LIMIT: Mutex<Limit> = Mutex::new(Limit::NEW);

struct Limit {
    quiet_until: Option<Instant>,
    suppressed: u64,
}

impl Limit {
    const NEW: Self = Self { quiet_until: None, suppressed: 0 };

    /// Counts a loss. If it may be logged, returns how many were suppressed since the last error.
    fn admit(&mut self, now: Instant) -> Option<u64> {
        if self.quiet_until.is_some_and(|until| now < until) {
            self.suppressed += 1;
            return None;
        }
        self.quiet_until = Some(now + INTERVAL);
        Some(std::mem::take(&mut self.suppressed))
    }
}

pub(super) fn log_loss(line: fmt::Arguments<'_>) {
    let admitted = LIMIT.lock().admit(Instant::now());
    match admitted {
        None => log::debug!("{line}"),
        Some(0) => log::error!("{line}"),
        Some(more) => log::error!("{line}; {more} earlier losses were logged at debug level"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_of_losses_is_one_error_a_second() {
        let mut limit = Limit::NEW;
        let start = Instant::now();
        let times = (0..2_500).map(|millis| start + Duration::from_millis(millis));
        assert_eq!(times.filter_map(|now| limit.admit(now)).collect::<Vec<_>>(), [0, 999, 999]);
    }
}
