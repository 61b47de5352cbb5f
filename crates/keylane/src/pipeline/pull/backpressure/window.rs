//! Sizes the default window: the number of runnable messages that may be in flight. A state machine
//! of the source thread; the [budget](super::budget) enforces the result.
//!
//! A message waits for about `window / throughput` (Little's law), and one shard can get ahead of
//! another by the same time. So the window is [`PERIOD`] of measured throughput, within these
//! bounds:
//!
//! - It holds at least a few calls per worker, which is also its initial size. Under a rate limit,
//!   that minimum is capped at the messages that can start in one period.
//! - It never limits throughput: it doubles while it is full and a worker lacks messages.
//! - It never exceeds `in_flight_max`.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::config::Config;
use crate::listener::Factory;
use crate::pipeline::flow::admission::Flow;

/// The window holds this much time's worth of work. Throughput is measured over the same period.
const PERIOD: Duration = Duration::from_secs(2);

/// The minimum window per worker, in calls. A single queue may get only half of the window, and
/// that half must still give each worker one running call and one waiting call.
const CALLS_PER_WORKER: usize = 4;

/// The minimum window, unless a rate limit lowers it. With a smaller window, each finished message
/// would wake the source thread, and each small fetch would pause its queue.
const MIN: usize = 32;

/// The limits on how many messages the listener can process at once.
pub(super) struct Workers {
    /// The number of worker threads. `None` with an async listener.
    threads: Option<usize>,
    flow: Arc<Flow>,
    messages_per_call: usize,
}

impl Workers {
    pub(super) fn new(config: &Config, factory: &Factory, flow: &Arc<Flow>) -> Self {
        // An orderly listener's batch has a single key, and is filled from messages that are parked
        // behind that key. Parked messages do not count against the window, so the window needs no
        // room for full batches.
        let fills_batches = !factory.per_message && !factory.one_lane;
        Self {
            threads: factory.futures.is_none().then_some(config.shards),
            flow: Arc::clone(flow),
            messages_per_call: if fills_batches { config.batch_max } else { 1 },
        }
    }

    /// Returns the smallest window that keeps all workers busy.
    pub(super) fn window_min(&self) -> usize {
        let calls = match self.flow.is_idle() {
            true => self.flow.ceiling.calls,
            false => self.flow.permits.limit().min(self.threads.unwrap_or(usize::MAX)),
        };
        let per_worker = CALLS_PER_WORKER * self.messages_per_call;
        calls.saturating_mul(per_worker).max(MIN).min(self.rate_per_period())
    }

    /// Returns how many messages the workers can start without a noticeable wait.
    pub(super) fn at_once(&self) -> usize {
        self.window_min().div_ceil(CALLS_PER_WORKER)
    }

    /// Returns how many messages the rate limit allows to start in one period.
    pub(super) fn rate_per_period(&self) -> usize {
        self.flow.messages_in(PERIOD).unwrap_or(usize::MAX)
    }

    pub(super) fn has_spare_permit(&self) -> bool {
        (self.threads.is_some() && self.flow.is_idle()) || self.flow.permits.has_spare()
    }
}

/// The size of the default window.
#[derive(Debug)]
pub(super) struct Window {
    max: usize,
    /// The lower bound of the size, from [`Workers::window_min`].
    min: usize,
    /// The size reached by doubling while workers were starving. It halves with each period.
    demanded: usize,
    was_starving: bool,
    period_began: Instant,
    /// The total number of finished messages when the current period began.
    finished_before: u64,
    finished: u64,
    /// The throughput of the last period, in messages per [`PERIOD`].
    last_period: u64,
}

impl Window {
    pub(super) fn new(max: usize, min: usize, now: Instant) -> Self {
        Self {
            max,
            min,
            demanded: 0,
            was_starving: false,
            period_began: now,
            finished_before: 0,
            finished: 0,
            last_period: 0,
        }
    }

    pub(super) fn size(&self) -> usize {
        // Include the unfinished period, so that with a fast listener the window doubles in each
        // round of admissions.
        let measured = self.last_period.max(self.finished - self.finished_before);
        let measured = usize::try_from(measured).unwrap_or(usize::MAX);
        measured.max(self.min).max(self.demanded).clamp(1, self.max)
    }

    /// Updates the throughput from the total number of messages finished so far.
    pub(super) fn measure(&mut self, finished: u64, now: Instant) {
        debug_assert!(finished >= self.finished, "the count never falls");
        self.finished = finished;
        let elapsed = now.saturating_duration_since(self.period_began);
        if elapsed < PERIOD {
            return;
        }
        let scaled = u128::from(finished - self.finished_before) * PERIOD.as_micros();
        self.last_period = u64::try_from(scaled / elapsed.as_micros()).unwrap_or(u64::MAX);
        (self.period_began, self.finished_before) = (now, finished);
        self.demanded /= 2;
    }

    /// Records whether the workers are starving, which means that the window is full while a worker
    /// is idle or cannot fill a batch.
    ///
    /// The window doubles only if consecutive samples find starving workers. After a single such
    /// sample, parking or work stealing may still give the workers something to do.
    pub(super) fn sample(&mut self, min: usize, is_starving: bool) {
        self.min = min;
        if is_starving && self.was_starving {
            self.demanded = self.size().saturating_mul(2).min(self.max);
        }
        self.was_starving = is_starving;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Finishes `rate` messages in each second, and returns the sizes after each one.
    fn run(window: &mut Window, now: &mut Instant, rate: u64, seconds: usize) -> Vec<usize> {
        let second = |_| {
            *now += Duration::from_secs(1);
            window.measure(window.finished + rate, *now);
            window.size()
        };
        (0..seconds).map(second).collect()
    }

    #[test]
    fn the_size_follows_two_seconds_of_throughput_within_its_bounds() {
        let mut now = crate::time::Clock.now();
        let mut window = Window::new(10_000, 256, now);
        assert_eq!(window.size(), 256);
        assert_eq!(run(&mut window, &mut now, 320, 4), [320, 640, 640, 640]);
        assert_eq!(run(&mut window, &mut now, 50_000, 2), [10_000, 10_000]);
        assert_eq!(run(&mut window, &mut now, 32, 2), [10_000, 256]);
    }

    #[test]
    fn lasting_starvation_doubles_the_size_until_it_ends() {
        let mut now = crate::time::Clock.now();
        let mut window = Window::new(1_500, 256, now);
        let sizes = [true, false, true, true, true, true, false].map(|is_starving| {
            window.sample(256, is_starving);
            window.size()
        });
        assert_eq!(sizes, [256, 256, 256, 512, 1_024, 1_500, 1_500]);
        assert_eq!(run(&mut window, &mut now, 0, 6), [1_500, 750, 750, 375, 375, 256]);
    }
}
