//! The signal on which `poll` sleeps. librdkafka raises it when a queue becomes non-empty, and the
//! engine raises the signal to make `poll` return.
//!
//! No wake-up is lost: a flag that is raised while nobody waits ends the next wait at once.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};

#[derive(Debug, Default)]
pub(crate) struct Signal {
    flags: Mutex<Flags>,
    raised: Condvar,
    /// The total size of the fetch responses of all clients that share this signal.
    fetched_bytes: AtomicU64,
    /// The size from which a fetch response counts as full.
    full_response: usize,
}

/// Statistics on fetch responses that reached the size limit.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct FullResponses {
    pub(crate) count: u32,
    /// The sum of the responses' round-trip times.
    pub(crate) waited: Duration,
}

#[derive(Debug, Default)]
struct Flags {
    /// Whether one of librdkafka's queues has become non-empty.
    activity: bool,
    /// Whether the engine wants `poll` to return.
    woken: bool,
    /// The time of the first activity since [`Signal::take_first_activity`].
    first_activity: Option<Instant>,
    /// The longest throttle time since [`Signal::take_throttle`].
    throttle: Option<Duration>,
    /// The full responses since [`Signal::take_full_responses`].
    full_responses: FullResponses,
    /// The longest round trip of a fetch since [`Signal::take_slowest_fetch`].
    slowest_fetch: Option<Duration>,
}

impl Signal {
    pub(crate) fn new(full_response: usize) -> Self {
        Self { full_response, ..Self::default() }
    }

    /// Signals that a queue has events. librdkafka's threads call this, so it must not block or
    /// call librdkafka.
    pub(crate) fn activity(&self) {
        let mut flags = self.flags.lock();
        flags.activity = true;
        flags.first_activity.get_or_insert_with(Instant::now);
        drop(flags);
        self.raised.notify_one();
    }

    /// Returns and resets the time at which the signal was first raised since the last call.
    /// librdkafka's events have no timestamp, so this time stands in for one. If the caller drains
    /// a queue after each call, the time is a lower bound: a thread that queued one of the new
    /// events cannot have continued its work any earlier.
    pub(crate) fn take_first_activity(&self) -> Instant {
        self.flags.lock().first_activity.take().unwrap_or_else(Instant::now)
    }

    /// Records the throttle time of a broker that has enforced a quota.
    pub(crate) fn throttled(&self, time: Duration) {
        let mut flags = self.flags.lock();
        flags.throttle = flags.throttle.max(Some(time));
    }

    pub(crate) fn take_throttle(&self) -> Option<Duration> {
        self.flags.lock().throttle.take()
    }

    pub(crate) fn on_fetch_response(&self, bytes: usize, round_trip: Duration) {
        // librdkafka also reports a request that has failed without a response.
        if bytes == 0 {
            return;
        }
        self.fetched_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        let mut flags = self.flags.lock();
        flags.slowest_fetch = flags.slowest_fetch.max(Some(round_trip));
        if bytes >= self.full_response {
            let full = &mut flags.full_responses;
            full.count = full.count.saturating_add(1);
            full.waited += round_trip;
        }
    }

    /// Returns `None` if no fetch response has arrived since the last call.
    pub(crate) fn take_slowest_fetch(&self) -> Option<Duration> {
        self.flags.lock().slowest_fetch.take()
    }

    pub(crate) fn take_full_responses(&self) -> FullResponses {
        std::mem::take(&mut self.flags.lock().full_responses)
    }

    pub(crate) fn fetched_bytes(&self) -> u64 {
        self.fetched_bytes.load(Ordering::Relaxed)
    }

    pub(crate) fn wake(&self) {
        self.flags.lock().woken = true;
        self.raised.notify_one();
    }

    /// Returns whether the engine has requested that `poll` return, and clears the request.
    pub(crate) fn take_woken(&self) -> bool {
        std::mem::take(&mut self.flags.lock().woken)
    }

    /// Waits for activity, a wake or the deadline. Clears the activity flag, but not the wake flag.
    pub(crate) fn wait_until(&self, deadline: Instant) {
        let mut flags = self.flags.lock();
        while !flags.activity && !flags.woken {
            if self.raised.wait_until(&mut flags, deadline).timed_out() {
                break;
            }
        }
        flags.activity = false;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flag_raised_before_the_wait_ends_it() {
        let signal = Signal::default();
        let far = Instant::now() + Duration::from_secs(3600);
        signal.activity();
        signal.wait_until(far);
        signal.wake();
        signal.wait_until(far);
        assert!(signal.take_woken());
        assert!(!signal.take_woken());
    }
}
