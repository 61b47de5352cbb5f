//! The only place that reads the clock: everything else is given `now`, so that a simulator can
//! give it a time of its own.

use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

/// The longest time that anybody waits: a hundred years. A user may name a longer one, and means
/// "for ever"; added to an instant, it would be none.
pub(crate) const LONGEST: Duration = Duration::from_secs(100 * 365 * 24 * 3_600);

/// Where "now" comes from.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Clock;

impl Clock {
    #[expect(clippy::disallowed_methods, reason = "the one place that may")]
    pub(crate) fn now(self) -> Instant {
        Instant::now()
    }

    /// The wall clock's time since 1970 (UTC). Only for comparing it with other processes.
    #[expect(clippy::disallowed_methods, reason = "the one place that may")]
    pub(crate) fn unix(self) -> Duration {
        SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default()
    }

    /// The CPU time that the calling thread has used. `None` on systems other than Linux.
    pub(crate) fn thread_cpu_time(self) -> Option<Duration> {
        #[cfg(target_os = "linux")]
        return rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime).try_into().ok();
        #[cfg(not(target_os = "linux"))]
        None
    }
}
