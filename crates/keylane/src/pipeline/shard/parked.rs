//! Counts the messages of a shard that are parked behind their own key.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use keylane_source::Offset;

use super::lane::LaneState;
use super::waiting::{Size, SpillPlan};
use super::{Call, Shard, ShardSettings};
use crate::report::ShownKey;

/// A key that leads by this much is in a burst.
const STREAK: usize = 32;

const HUNG: Duration = Duration::from_secs(1);

/// The key that dominates a shard's recent calls, and its lead.
#[derive(Debug, Default)]
pub(super) struct Streak {
    key: u64,
    messages: usize,
}

/// The parked messages of all shards.
#[derive(Debug, Default)]
pub(crate) struct Sweep {
    pub(crate) epochs: BTreeMap<u64, Backlogs>,
    /// The number of lanes that were inspected.
    pub(crate) visited: usize,
    /// The memory of the parked messages, and the sum of its squares over lanes.
    pub(crate) memory: usize,
    squares: u128,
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
    pub(crate) resident: Size,
    pub(crate) spilled: Size,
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

    /// Follows how much one key dominates the calls.
    #[inline]
    pub(super) fn note_streak(&mut self, call: &Call) {
        // Threads that steal work park a burst anyway. They choose a shard by the length of its channel,
        // so one that emptied it into lanes would get no help and fall behind.
        let is_stolen_from = self.settings.is_helped && self.pace.is_slow();
        let ShardSettings { parks, has_futures, .. } = self.settings;
        if is_stolen_from || !self.pace.can_afford_parking() || !parks || has_futures {
            self.streak.messages = 0;
            return;
        }
        for index in [0, call.len() - 1] {
            let (key, streak) = (call.lane_name(index).stable_hash(0), &mut self.streak);
            let weight = call.len().min(STREAK / 4);
            if key == streak.key || streak.messages == 0 {
                *streak = Streak { key, messages: (streak.messages + weight).min(2 * STREAK) };
            } else {
                streak.messages = streak.messages.saturating_sub(2 * weight);
            }
        }
    }

    /// Parks a burst that the shard's own thread would take straight from the channel, where it blocks
    /// the other keys.
    #[inline]
    pub(super) fn sort_burst(&mut self, now: Instant) {
        self.has_burst = self.streak.messages >= STREAK;
        if self.has_burst && self.front.is_empty() {
            self.sort_pending(usize::MAX, now);
        }
    }

    /// Returns whether a blocking call has run for so long that other messages should not wait for it.
    pub(crate) fn is_hung(&self, now: Instant) -> bool {
        let is_long = |since| now >= since + HUNG;
        !self.settings.has_futures && self.running.iter().any(|(_, running)| is_long(running.since))
    }

    /// Moves all messages that are in no call to their lanes.
    pub(crate) fn park_all(&mut self, now: Instant) {
        self.hold_running();
        self.sort_front();
        self.sort_pending(usize::MAX, now);
    }
}
