//! Warns once when round trips limit throughput, and names the properties that lift the limit. A state
//! machine without clock or I/O.
//!
//! A broker delivers one response per round trip. This limits throughput if the source spends its
//! time waiting for full responses, and the workers run out of messages meanwhile. The workers
//! count as out of messages when commits cover everything that the engine has received.

use std::time::Duration;

use crate::config::Prefetch;
use crate::signal::FullResponses;

/// The length of an observation period, in one-second ticks.
const TICKS: u32 = 5;
/// The shortest round-trip time that causes a warning. With a closer broker, larger responses would
/// not help.
const ROUND_TRIP_MIN: Duration = Duration::from_millis(5);
/// No warning is logged if the response size limit exceeds this value, because the user has then
/// raised it deliberately.
const LIMIT_MAX: usize = 4 << 20;
/// How much larger the suggested responses are.
const GROWTH: usize = 4;

#[derive(Debug)]
pub(super) struct RoundTrips {
    prefetch: Prefetch,
    /// Whether every commit of the current tick covered all messages read from its partition.
    /// `None` if the tick has had no commit.
    is_idle: Option<bool>,
    /// Counts the consecutive ticks in which the source was waiting for full responses.
    observed: Observation,
    has_warned: bool,
}

#[derive(Debug, Default)]
struct Observation {
    ticks: u32,
    idle_ticks: u32,
    busy_ticks: u32,
}

impl RoundTrips {
    pub(super) fn new(prefetch: Prefetch) -> Self {
        Self { prefetch, is_idle: None, observed: Observation::default(), has_warned: false }
    }

    /// Records a commit. `is_complete` means that it covers every message read from its partition.
    pub(super) fn on_commit(&mut self, is_complete: bool) {
        self.is_idle = Some(is_complete && self.is_idle != Some(false));
    }

    /// Records the full responses of a tick. Returns the warning when it is due. `lagging` returns
    /// the highest number of lagging partitions on any one broker.
    pub(super) fn tick(
        &mut self,
        tick: Duration,
        full: FullResponses,
        lagging: impl FnOnce() -> usize,
    ) -> Option<String> {
        let is_idle = self.is_idle.take();
        let round_trip = full.waited.checked_div(full.count).unwrap_or_default();
        let is_waiting = full.waited >= tick / 2 && round_trip >= ROUND_TRIP_MIN;
        // Ignore a tick in which no partition lags. Without lag, a full response only means that a
        // producer sent one large batch. The fetch was waiting for that producer, so the round-trip
        // time did not limit throughput.
        let lagging = if is_waiting && !self.has_warned { lagging() } else { 0 };
        if lagging == 0 {
            self.observed = Observation::default();
            return None;
        }
        self.observed.ticks += 1;
        self.observed.idle_ticks += u32::from(is_idle == Some(true));
        self.observed.busy_ticks += u32::from(is_idle == Some(false));
        if self.observed.ticks < TICKS {
            return None;
        }
        let Observation { idle_ticks, busy_ticks, .. } = std::mem::take(&mut self.observed);
        if idle_ticks < 2 || idle_ticks < busy_ticks {
            return None;
        }
        let limit = self.prefetch.response.min(self.prefetch.part.saturating_mul(lagging));
        self.has_warned = limit <= LIMIT_MAX;
        self.has_warned.then(|| {
            format!(
                "workers are idle while full fetch responses keep arriving: a broker delivers {} KiB \
                 per round trip of {} ms; unless the network's bandwidth is the limit, set {}",
                limit >> 10,
                round_trip.as_millis(),
                self.prefetch.properties_for(limit * GROWTH, lagging).join(" and ")
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::properties::Properties;

    const TICK: Duration = Duration::from_secs(1);

    /// The warnings of a minute in which each tick has these full responses and commits.
    fn warnings(count: u32, round_trip_ms: u64, commits: &[bool]) -> Vec<String> {
        let mut round_trips = RoundTrips::new(Prefetch::of(&Properties::default()));
        let full = FullResponses { count, waited: Duration::from_millis(round_trip_ms) * count };
        let mut warnings = Vec::new();
        for _ in 0..60 {
            for is_complete in commits {
                round_trips.on_commit(*is_complete);
            }
            warnings.extend(round_trips.tick(TICK, full, || 1));
        }
        warnings
    }

    #[test]
    fn a_distant_broker_and_idle_workers_cause_one_warning() {
        let [warning] = &warnings(9, 100, &[true, true])[..] else { panic!("not one warning") };
        assert!(warning.contains("1024 KiB per round trip of 100 ms"), "{warning}");
        assert!(warning.ends_with("set max.partition.fetch.bytes=4194304"), "{warning}");
    }

    #[test]
    fn full_responses_without_lag_cause_none() {
        let mut round_trips = RoundTrips::new(Prefetch::of(&Properties::default()));
        let full = FullResponses { count: 9, waited: Duration::from_millis(900) };
        for _ in 0..60 {
            round_trips.on_commit(true);
            assert_eq!(round_trips.tick(TICK, full, || 0), None);
        }
    }

    #[test]
    fn other_limits_cause_none() {
        assert_eq!(warnings(9, 100, &[false, true]), [""; 0], "one partition's keys are slow");
        assert_eq!(warnings(9, 100, &[]), [""; 0], "nothing finishes");
        assert_eq!(warnings(1, 100, &[true]), [""; 0], "occasional bursts");
        assert_eq!(warnings(400, 2, &[true]), [""; 0], "a close broker");
    }
}
