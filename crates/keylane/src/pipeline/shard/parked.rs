//! Counts the parked messages of a shard: those that wait for a retry, or behind their own key.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use keylane_source::Offset;

use super::Shard;
use super::lane::LaneState;
use super::waiting::{Size, SpillPlan};
use crate::report::ShownKey;

/// The memory of a key that waits for a retry, beyond its first message and its last error: its lane
/// and its entries in the tables.
const LANE_OVERHEAD: usize = 768;

const HUNG: Duration = Duration::from_secs(1);

/// The parked messages of all shards.
#[derive(Debug, Default)]
pub(crate) struct Sweep {
    pub(crate) epochs: BTreeMap<u64, Backlogs>,
    /// The number of lanes that were inspected.
    pub(crate) visited: usize,
    /// The memory of the parked messages, and the sum of its squares over lanes.
    pub(crate) memory: usize,
    squares: u128,
    /// The memory of keys that wait for a retry, which cannot be spilled.
    pub(crate) heads_memory: usize,
    spilled_lanes: usize,
}

impl Sweep {
    /// The number of lanes that share the memory. Short lanes beside long ones count little.
    pub(crate) fn long_lanes(&self) -> usize {
        let effective = (self.memory as u128).pow(2) / self.squares.max(1);
        usize::try_from(effective).unwrap_or(usize::MAX).max(self.spilled_lanes)
    }
}

/// The parked messages of one epoch.
#[derive(Debug, Default)]
pub(crate) struct Backlogs {
    /// Those behind their own key, in memory and on disk.
    pub(crate) resident: Size,
    pub(crate) spilled: Size,
    /// The first messages of keys that wait for a retry.
    pub(crate) heads: Size,
    pub(crate) longest: Option<Longest>,
}

#[derive(Debug)]
pub(crate) struct Longest {
    pub(crate) messages: usize,
    pub(crate) key: ShownKey,
    pub(crate) offset: Offset,
}

impl Shard {
    /// Adds its parked messages to the sweep, and returns their number.
    pub(crate) fn sweep(&self, sweep: &mut Sweep) -> usize {
        sweep.visited += self.lanes.len();
        let mut parked = 0;
        for lane in self.lanes.iter() {
            let (mut resident, spilled) = lane.rest.sizes();
            if matches!(lane.state, LaneState::Ready)
                && lane.head.is_none()
                && !self.lanes.is_held(lane)
            {
                lane.rest.front().into_iter().for_each(|runnable| resident -= Size::of(runnable));
            }
            if let Some(head) = lane.head.as_deref() {
                let mut size = Size::of(head);
                size.overhead += LANE_OVERHEAD + head.tag.last_error().map_or(0, |it| it.len());
                sweep.heads_memory += size.memory();
                sweep.epochs.entry(lane.epoch).or_default().heads += size;
            }
            let messages = resident.messages + spilled.messages;
            if messages == 0 {
                continue;
            }
            let found = sweep.epochs.entry(lane.epoch).or_default();
            found.resident += resident;
            found.spilled += spilled;
            sweep.memory += resident.memory();
            sweep.squares += (resident.memory() as u128).pow(2);
            sweep.spilled_lanes += usize::from(lane.rest.has_tail());
            parked += messages;
            if found.longest.as_ref().is_none_or(|longest| longest.messages < messages)
                && let Some(first) = lane.first()
            {
                let (key, offset) = (self.routing_key(first), first.message.offset());
                found.longest = Some(Longest { messages, key, offset });
            }
        }
        parked
    }

    /// Moves messages to and from the spill file. Returns whether the shard has to be woken.
    pub(crate) fn spill(&mut self, plan: &mut SpillPlan) -> bool {
        self.lanes.spill(plan)
    }

    /// Returns whether a blocking call has run for so long that other messages should not wait for it.
    pub(crate) fn is_hung(&self, now: Instant) -> bool {
        let is_long = |since| now >= since + HUNG;
        !self.settings.has_futures && self.in_flight.calls().any(|(_, since)| is_long(since))
    }

    /// Moves all messages that are in no call to their lanes.
    pub(crate) fn park_all(&mut self, now: Instant) {
        self.in_flight.hold_latest(&mut self.lanes);
        self.sort_all(now);
    }
}
