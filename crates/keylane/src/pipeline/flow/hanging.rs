//! Recognizes calls that hang, so that they do not fill an estimated concurrency limit. A state machine
//! without clock or I/O.
//!
//! At low load the adaptive limit is small, and a few keys whose calls hang would stop all others until
//! they time out. With several tenants, the [tenant table](super::tenants) knows more, and decides.

use std::time::{Duration, Instant};

use super::tenants::Stuck;

/// A call hangs once it has taken twice as long as the longest recent success, and at least this long.
const HANGS_MIN: Duration = Duration::from_millis(250);
/// The same before the first success.
const HANGS_UNKNOWN: Duration = Duration::from_secs(1);

/// A success is remembered for one to two such periods. Without a later one, it is kept.
const PERIOD: Duration = Duration::from_secs(15);

#[derive(Debug, Default)]
pub(super) struct Hanging {
    longest: Option<Longest>,
    calls: usize,
    /// So many calls hung when one last succeeded.
    proven: usize,
}

/// The longest successful call of this period, and of the previous one.
#[derive(Debug, Clone, Copy)]
struct Longest {
    since: Instant,
    current: Duration,
    previous: Duration,
}

impl Hanging {
    /// The duration from which a call hangs.
    pub(super) fn threshold(&self) -> Duration {
        self.longest.map_or(HANGS_UNKNOWN, |it| HANGS_MIN.max(2 * it.current.max(it.previous)))
    }

    pub(super) fn record_success(&mut self, took: Duration, now: Instant) {
        if took >= self.threshold() {
            self.calls = 0; // They may be just as slow. The next count uses the new threshold.
        }
        self.proven = self.calls;
        let first = Longest { since: now, current: took, previous: Duration::ZERO };
        self.longest = Some(match self.longest {
            None => first,
            Some(last) if now >= last.since + PERIOD => Longest { previous: last.current, ..first },
            Some(last) => Longest { current: last.current.max(took), ..last },
        });
    }

    /// So many running calls have reached the [threshold](Self::threshold).
    pub(super) fn set_calls(&mut self, calls: usize) {
        self.calls = calls;
        self.proven = self.proven.min(calls);
    }

    pub(super) fn stuck(&self) -> Stuck {
        Stuck { overdue: self.calls, hung: self.calls, proven: self.proven }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pipeline::flow::tenants::WorkerLimits;
    use crate::time::Clock;

    const MS: Duration = Duration::from_millis(1);

    #[test]
    fn hanging_calls_come_on_top_of_the_estimate_as_far_as_successes_prove_them() {
        let (mut hanging, now) = (Hanging::default(), Clock.now());
        let limit = |hanging: &Hanging| WorkerLimits::around(16, hanging.stuck()).total;
        hanging.record_success(5 * MS, now);
        hanging.set_calls(16);
        assert_eq!(limit(&hanging), 32);
        hanging.set_calls(40);
        assert_eq!(limit(&hanging), 41, "the whole service may hang");
        hanging.record_success(5 * MS, now);
        assert_eq!(limit(&hanging), 56);
        hanging.record_success(3_000 * MS, now);
        assert_eq!((limit(&hanging), hanging.threshold()), (16, 6_000 * MS));
    }

    #[test]
    fn a_slow_success_is_forgotten_after_two_periods_of_fast_ones() {
        let (mut hanging, start) = (Hanging::default(), Clock.now());
        hanging.record_success(3_000 * MS, start);
        let thresholds = [1, 2].map(|periods| {
            hanging.record_success(MS, start + PERIOD * periods);
            hanging.threshold()
        });
        assert_eq!(thresholds, [6_000 * MS, HANGS_MIN]);
    }
}
