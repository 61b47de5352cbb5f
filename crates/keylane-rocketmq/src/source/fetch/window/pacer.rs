//! Decides how many pulls a window may have in flight: its *depth*. A state machine without clock
//! or I/O.
//!
//! The depth starts at 1 and grows with each response, so it doubles with each round trip. The
//! broker's [budget](crate::source::fetch::budget) limits it if the network or the broker is the
//! bottleneck. Three other signals show that more pulls would not help:
//!
//! | signal | meaning | effect |
//! | --- | --- | --- |
//! | the engine pauses the queue | the listener is the bottleneck | depth follows consumption |
//! | many messages are dropped | predictions are wrong | depth 1, until enough messages are delivered |
//! | a pull fails | the window may be the cause | depth 0, with exponential backoff |

use std::time::{Duration, Instant};

const DEPTH_MAX: usize = 64;
/// The shortest time over which the consumption is measured.
const PERIOD: Duration = Duration::from_millis(200);
/// If the engine has not paused the queue for this long, the listener no longer counts as the
/// bottleneck. While the listener is the bottleneck, the engine pauses and resumes the queue about
/// twice within this time.
const SATURATION_LASTS: Duration = Duration::from_millis(500);

/// How much each fetched but dropped message lowers the pacer's credit. Pipelining stops while the
/// credit is negative.
const WASTE_COST: i64 = 16;
/// How much each delivered message raises the pacer's credit if there is no filter. With a filter,
/// `EARNED_FILTERED` applies.
const EARNED: i64 = 1;
const EARNED_FILTERED: i64 = 12;
const CREDIT_MAX: i64 = 1_024 * WASTE_COST;

const BACKOFF_FIRST: Duration = Duration::from_secs(1);
const BACKOFF_DOUBLINGS: u32 = 6;

#[derive(Debug)]
pub(super) struct Pacer {
    depth: usize,
    saturation: Option<Saturation>,
    /// A balance that delivered messages raise and dropped messages lower. While it is negative,
    /// only one pull is in flight.
    credit: i64,
    /// Consecutive failures.
    failures: u32,
    closed_until: Option<Instant>,
}

/// A period in which the engine keeps pausing the queue, because the listener is the bottleneck.
#[derive(Debug)]
struct Saturation {
    period_start: Instant,
    /// The sum of the response times in this period.
    busy: Duration,
    /// When the queue was last resumed. `None` while it is paused.
    resumed: Option<Instant>,
    /// Whether a whole measurement period has passed. From then on, the number of pulls in flight
    /// follows the listener's rate.
    is_measured: bool,
}

impl Default for Pacer {
    fn default() -> Self {
        Self { depth: 1, saturation: None, credit: 0, failures: 0, closed_until: None }
    }
}

impl Pacer {
    pub(super) fn depth(&self, now: Instant) -> usize {
        if self.closed_until.is_some_and(|until| now < until) { 0 } else { self.depth }
    }

    pub(super) fn record_response(&mut self, sent: Instant, now: Instant) {
        let took = now.saturating_duration_since(sent);
        self.end_saturation(now);
        if let Some(saturation) = &mut self.saturation {
            saturation.busy += took;
        }
        let is_saturated = self.saturation.as_ref().is_some_and(|known| known.is_measured);
        if !is_saturated && self.credit >= 0 {
            self.depth = (self.depth + 1).min(DEPTH_MAX);
        }
    }

    /// Updates the credit for messages that were delivered, and for those that were fetched but
    /// dropped.
    pub(super) fn record_use(&mut self, delivered: usize, dropped: usize, is_filtered: bool) {
        let count = |messages: usize| i64::from(u32::try_from(messages).unwrap_or(u32::MAX));
        let earned = count(delivered) * if is_filtered { EARNED_FILTERED } else { EARNED };
        self.credit = (self.credit + earned - count(dropped) * WASTE_COST).min(CREDIT_MAX);
        if self.credit < 0 {
            self.depth = 1;
        }
    }

    pub(super) fn record_success(&mut self) {
        self.failures = 0;
    }

    pub(super) fn record_failure(&mut self, now: Instant) {
        self.closed_until = Some(now + BACKOFF_FIRST * (1 << self.failures));
        self.failures = (self.failures + 1).min(BACKOFF_DOUBLINGS);
        self.depth = 1;
    }

    pub(super) fn pause(&mut self, now: Instant) {
        self.end_saturation(now);
        let start = Saturation {
            period_start: now,
            busy: Duration::ZERO,
            resumed: None,
            is_measured: false,
        };
        self.saturation.get_or_insert(start).resumed = None;
    }

    pub(super) fn resume(&mut self, now: Instant) {
        self.end_saturation(now);
        let Some(saturation) = &mut self.saturation else { return };
        saturation.resumed.get_or_insert(now);
        let elapsed = now.saturating_duration_since(saturation.period_start);
        if elapsed < PERIOD {
            return;
        }
        // Allow 1.5 times the average number of pulls that were in flight.
        let needed = (3 * saturation.busy.as_micros()).div_ceil(2 * elapsed.as_micros());
        let depth_max = if self.credit < 0 { 1 } else { DEPTH_MAX };
        self.depth = usize::try_from(needed).unwrap_or(DEPTH_MAX).clamp(1, depth_max);
        saturation.period_start = now;
        saturation.busy = Duration::ZERO;
        saturation.is_measured = true;
    }

    fn end_saturation(&mut self, now: Instant) {
        let resumed = self.saturation.as_ref().and_then(|saturation| saturation.resumed);
        if resumed.is_some_and(|resumed| resumed + SATURATION_LASTS <= now) {
            self.saturation = None;
        }
    }
}
