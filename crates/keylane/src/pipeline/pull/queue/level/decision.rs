//! Decides how long levelling may take, and whether it continues. It has no clock, lock or I/O.

use std::time::{Duration, Instant};

use crate::pipeline::shard::CANCEL_GRACE;

/// Levelling delays a revoked queue's healthy keys, so its duration is limited. The limit is this
/// time, or `REVOCATION_CALLS` times the typical call duration if that is longer.
const REVOCATION_TIME: Duration = Duration::from_secs(5);
const REVOCATION_CALLS: u32 = 3;

/// The minimum sample from which the progress of levelling is extrapolated. The three constants
/// give its size as a time, as a number of typical call durations, and as a number of messages. A
/// smaller sample misleads, because calls finish in bursts, and the remaining messages may wait
/// behind many others.
const SAMPLE_TIME: Duration = Duration::from_secs(2);
const SAMPLE_CALLS: u32 = 2;
const SAMPLE_MESSAGES: usize = 4;

/// The time available for levelling one queue.
#[derive(Debug)]
pub(super) struct Schedule {
    began: Instant,
    /// The deadline by which the last call must have returned.
    calls_until: Instant,
    is_revocation: bool,
    typical_call: Duration,
    longest_call: Duration,
    has_hooks: bool,
}

impl Schedule {
    pub(super) fn new(began: Instant, calls_until: Instant, is_revocation: bool) -> Self {
        let (typical_call, longest_call) = (Duration::ZERO, Duration::ZERO);
        Self { began, calls_until, is_revocation, typical_call, longest_call, has_hooks: false }
    }

    pub(super) fn shorten(&mut self, calls_until: Instant) {
        self.calls_until = self.calls_until.min(calls_until);
    }

    pub(super) fn note_calls(&mut self, typical: Duration, oldest: Duration, has_hooks: bool) {
        self.longest_call = self.longest_call.max(oldest).max(typical);
        (self.typical_call, self.has_hooks) = (typical, has_hooks);
    }

    /// Returns the time after which no call may start. This leaves time for the last calls and the
    /// hooks to return. A call that is still running when the next owner starts is worse than a few
    /// duplicates.
    pub(super) fn until(&self) -> Instant {
        let all = self.calls_until.saturating_duration_since(self.began);
        let for_hooks = if self.has_hooks { all / 4 } else { Duration::ZERO };
        let time = all.saturating_sub(for_hooks.max(2 * self.longest_call));
        if !self.is_revocation {
            return self.began + time; // A stop has its own margin for cancelled calls.
        }
        // Leave time to cancel calls after levelling, since `longest_call` does not include stalled
        // calls.
        let before_notice = all - CANCEL_GRACE.min(all / 4);
        let brief = REVOCATION_TIME.max(REVOCATION_CALLS * self.typical_call);
        self.began + time.min(before_notice).min(brief)
    }
}

/// The unfinished messages below the ceiling.
#[derive(Debug, Clone, Copy)]
pub(super) struct Gaps {
    pub(super) all: usize,
    /// The largest number of unfinished messages that any one key has below the ceiling.
    pub(super) of_one_key: usize,
}

/// The findings of a levelling scan.
#[derive(Debug, Clone, Copy)]
pub(super) struct ScanResult {
    /// Whether a commit would already cover every finished message.
    pub(super) is_covered: bool,
    /// Whether every message between the watermark and the ceiling is running. Levelling can then
    /// end, because closing the queue waits for running calls anyway.
    pub(super) is_all_running: bool,
    pub(super) time_left: Duration,
    /// The time needed to finish the messages below the ceiling at the listener's mean speed.
    pub(super) listener_time: Duration,
    pub(super) typical_call: Duration,
    pub(super) gaps: Gaps,
    /// The unfinished messages below the ceiling that an earlier scan found, and how long ago that
    /// was.
    pub(super) earlier: (Gaps, Duration),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Decision {
    Continue,
    End,
}

/// Continues levelling only while it prevents redeliveries and is expected to finish in time.
pub(super) fn decide(outlook: &ScanResult) -> Decision {
    match time_needed(outlook) {
        Some(needed) if needed < outlook.time_left => Decision::Continue,
        _ => Decision::End,
    }
}

/// Returns the share of the gaps that can still finish, if only a lack of time would end levelling.
pub(super) fn reachable_share(outlook: &ScanResult) -> Option<f64> {
    let needed = time_needed(outlook)?;
    let is_late = needed >= outlook.time_left && !outlook.time_left.is_zero();
    // Leave a margin, or the next scan would lower the ceiling again.
    is_late.then(|| 0.75 * outlook.time_left.div_duration_f64(needed))
}

/// Estimates the time to finish the gaps. Returns `None` if that would prevent no redelivery.
fn time_needed(outlook: &ScanResult) -> Option<Duration> {
    let ScanResult { gaps, earlier: (earlier, age), .. } = *outlook;
    if outlook.is_covered || outlook.is_all_running || gaps.all == 0 {
        return None;
    }
    // The listener's speed ignores rate limits, tickets and other queues, so also use the observed
    // rate.
    let mut needed = outlook.listener_time;
    if age >= SAMPLE_TIME.max(SAMPLE_CALLS * outlook.typical_call) {
        let observed = extrapolate(earlier.all, gaps.all, age).max(extrapolate(
            earlier.of_one_key,
            gaps.of_one_key,
            age,
        ));
        // Halve the estimate. Ending levelling is irreversible, so end it only if it would clearly
        // miss its deadline.
        needed = needed.max(observed / 2);
    }
    Some(needed)
}

/// Estimates the time until a count reaches zero at its rate so far. Returns zero if the sample is
/// too small.
fn extrapolate(before: usize, now: usize, elapsed: Duration) -> Duration {
    let closed = before.saturating_sub(now);
    if closed < SAMPLE_MESSAGES {
        return Duration::ZERO;
    }
    elapsed.mul_f64(now as f64 / closed as f64)
}

#[cfg(test)]
mod tests {
    use super::Decision::{Continue, End};
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn a_levelling_continues_only_if_it_is_useful_and_will_finish() {
        let gaps = |all, of_one_key| Gaps { all, of_one_key };
        let base = ScanResult {
            is_covered: false,
            is_all_running: false,
            time_left: 5 * SECOND,
            listener_time: 2 * SECOND,
            typical_call: SECOND,
            gaps: gaps(600, 50),
            earlier: (gaps(600, 50), Duration::ZERO),
        };
        let rows = [
            (base, Continue),
            (ScanResult { is_covered: true, ..base }, End),
            (ScanResult { is_all_running: true, ..base }, End),
            (ScanResult { gaps: gaps(0, 0), ..base }, End),
            (ScanResult { listener_time: 6 * SECOND, ..base }, End),
            (ScanResult { time_left: Duration::ZERO, listener_time: Duration::ZERO, ..base }, End),
            (ScanResult { earlier: (gaps(900, 70), 2 * SECOND), ..base }, Continue),
            (ScanResult { earlier: (gaps(700, 70), 2 * SECOND), ..base }, End),
            (ScanResult { earlier: (gaps(900, 55), 2 * SECOND), ..base }, End),
            (ScanResult { earlier: (gaps(610, 55), SECOND), ..base }, Continue),
            (
                ScanResult {
                    earlier: (gaps(610, 55), 3 * SECOND),
                    typical_call: 2 * SECOND,
                    ..base
                },
                Continue,
            ),
            (ScanResult { earlier: (gaps(601, 51), 2 * SECOND), ..base }, Continue),
        ];
        for (outlook, expected) in rows {
            assert_eq!(decide(&outlook), expected, "{outlook:?}");
        }
    }

    #[test]
    fn a_revocation_gets_a_few_seconds_or_calls_and_a_stop_its_deadline() {
        let now = crate::time::Clock.now();
        // Columns: whether it is a revocation, the call duration, whether there are hooks, and the
        // expected milliseconds out of 24 s.
        let rows = [
            (true, SECOND / 5, false, 5_000),
            (true, 2 * SECOND, false, 6_000),
            (true, 10 * SECOND, false, 4_000),
            (false, SECOND / 5, false, 23_600),
            (false, SECOND / 5, true, 18_000),
        ];
        for (is_revocation, call, has_hooks, expected) in rows {
            let mut schedule = Schedule::new(now, now + 24 * SECOND, is_revocation);
            schedule.note_calls(call, call / 2, has_hooks);
            assert_eq!((schedule.until() - now).as_millis(), expected, "{schedule:?}");
        }
    }

    #[test]
    fn a_short_revocation_keeps_time_for_cancelled_calls() {
        let now = crate::time::Clock.now();
        let time = |all: u32| Schedule::new(now, now + all * SECOND, true).until() - now;
        assert_eq!([1, 5].map(|all| time(all).as_millis()), [750, 4_500]);
    }
}
