//! Derives the backpressure settings from the options, and defines the thresholds within the byte
//! budget.

use std::time::Duration;

use keylane_source::FetchLimits;

use crate::config::Config;

/// The interval between sweeps of the shards while they find messages to park. It is short because
/// idle workers, and the probes of an open breaker, wait for the room that parking makes. In a
/// simulation of 16 members that start together against a rate-limited service, an interval of 4 ms
/// raises the rejected calls from 34 % to 37 %.
pub(super) const PARKING_INTERVAL: Duration = Duration::from_millis(1);

/// The maximum bytes per lane to read from the spill file at once. More would delay other lanes'
/// reads.
const LANE_QUOTA_MAX: usize = 1 << 20;

/// The backpressure settings derived from the consumer's options.
#[derive(Debug)]
pub(super) struct Policy {
    pub(super) messages_max: usize,
    pub(super) memory: Memory,
    pub(super) span_max: u64,
    pub(super) fetch: FetchLimits,
    /// How far a fetch's limit on messages may grow with its queue's share of the window.
    pub(super) grown_fetch_max: usize,
    /// Whether the window's size adapts to the measured throughput.
    pub(super) has_timed_window: bool,
    /// Whether messages that wait behind their own key stop counting against the window.
    pub(super) parks: bool,
    pub(super) spills: bool,
    pub(super) has_tenants: bool,
    pub(super) shards: usize,
    /// The minimum time between sweeps. `None` in a mode without keys, where a sweep would find
    /// nothing.
    pub(super) sweep_interval: Option<Duration>,
    pub(super) stall_after: Duration,
}

impl Policy {
    pub(super) fn new(config: &Config) -> Self {
        let parks = config.parks();
        // Tenants and `newest_per_key` benefit from reading ahead, so they keep the largest window.
        let reads_ahead = config.tenants.is_some() || config.newest_per_key.is_some();
        Self {
            messages_max: config.in_flight_max.get(),
            memory: Memory(config.in_flight_bytes_max),
            span_max: config.span_max,
            fetch: FetchLimits::new(config.fetch_max, config.fetch_bytes_max),
            grown_fetch_max: config.grown_fetch_max.unwrap_or(config.fetch_max),
            has_timed_window: parks && config.in_flight_max.chosen().is_none() && !reads_ahead,
            parks,
            spills: config.spill.is_some(),
            has_tenants: config.tenants.is_some(),
            shards: config.shards,
            sweep_interval: parks.then_some(PARKING_INTERVAL),
            stall_after: config.stall_after,
        }
    }
}

/// The option `in_flight_bytes_max`. Each method is a threshold in bytes.
#[derive(Debug, Clone, Copy)]
pub(super) struct Memory(pub(super) usize);

impl Memory {
    /// The memory usage at which sweeps of the shards begin. It is below the limit, so that
    /// spilling to disk has time to make room.
    pub(super) fn scarce_from(self) -> usize {
        self.0 / 4
    }

    /// The memory limit for parked messages: the shared half of the budget, less the
    /// [margins](Self::parking_margin) of all queues. The `index` of the spill file may use up to a
    /// further quarter.
    pub(super) fn parked_max(self, index: usize) -> usize {
        self.0 / 32 * 15 + index.min(self.0 / 4)
    }

    /// The bytes of parked messages that a queue with this reserve is always allowed. Over all
    /// queues, these margins add up to 1/32 of the budget.
    pub(super) fn parking_margin(reserve: usize) -> usize {
        reserve / 16
    }

    /// The size of uncommitted outputs that triggers an early commit: the shared half of the
    /// budget.
    pub(super) fn outputs_max(self) -> usize {
        self.0 / 2
    }

    /// The total size of oversized backlog messages above which all fetching is suspended. This is
    /// half of the budget, or a quarter while fetching is already suspended.
    pub(super) fn oversize_max(self, is_holding: bool) -> usize {
        self.0 / if is_holding { 4 } else { 2 }
    }

    /// Caps how many bytes of an oversized message count towards suspending all fetching. The cap
    /// applies if something other than the byte budget blocks the message's queue. Suspending the
    /// other queues would not help that queue, so its message alone must not trigger a suspension.
    pub(super) fn blocked_oversize_max(self) -> usize {
        self.0 / 8
    }

    /// The size above which a message may [exceed the budget](super::overflow) if stuck messages
    /// leave no room for it.
    pub(super) fn large_above(self) -> usize {
        self.0 / 4
    }

    /// The finished bytes that make one *turnover*: a quarter of the budget. Shards count turnovers
    /// to decide when to copy waiting messages out of their fetch buffers.
    pub(super) fn turnover(self) -> usize {
        self.0 / 4
    }

    /// The parked memory above which messages are written to disk. It is well below the parking
    /// limit.
    pub(super) fn spill_from(self) -> usize {
        self.0 / 8
    }

    /// The smallest write to the spill file: 2 KiB by default.
    pub(super) fn write_min(self) -> usize {
        self.0 >> 15
    }

    /// The bytes that each spilled lane keeps in memory. The total for all lanes and tenants stays
    /// below [`spill_from`](Self::spill_from).
    pub(super) fn lane_quota(self, lanes: usize) -> usize {
        (self.0 / 32 / lanes.max(1)).clamp(1, LANE_QUOTA_MAX)
    }

    /// The bytes that each spilled tenant keeps in memory, per shard.
    pub(super) fn tenant_quota(self, tenants: usize) -> usize {
        self.0 / 16 / tenants.max(1)
    }

    /// The memory that one tenant's blocked keys may use in one shard. Messages of blocked keys
    /// cannot be spilled. Returns `None` (no limit) until all blocked keys together use a quarter
    /// of the budget.
    pub(super) fn blocked_max(self, blocked: usize, shards: usize) -> Option<usize> {
        (blocked > self.0 / 4).then(|| self.0 / 32 / shards)
    }
}
