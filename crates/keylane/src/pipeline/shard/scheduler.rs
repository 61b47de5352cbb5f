//! Decides the size of a shard's next call, whether it prefers lanes or pending messages, and how
//! long a partial batch waits.

use std::time::{Duration, Instant};

use super::lane::Lanes;
use super::pace::Pace;
use super::{Call, ShardSettings, Verdicts};
use crate::pipeline::shared::turn::Overtakes;

/// Out of every round of this many calls, one call is reserved for pending messages, and one for
/// the oldest ready lane. The remaining calls prefer long lanes, because the key with the most
/// messages determines when all work is finished.
const ROUND: u64 = 128;
/// If busy keys would otherwise get all of a shard's calls, every n-th call goes to other keys.
/// This constant is n.
const BUSY_ROUND: u64 = 8;
/// While parts of failed batches go first, every n-th call still goes to pending messages. This
/// constant is n. It lets a batch of the default size be retried without interruption.
const URGENT_ROUND: u64 = 40;
/// A key is in a burst once its score reaches this value. The score, in `Scheduler::streak`,
/// measures how much the key dominates recent calls.
const STREAK: usize = 32;
/// How many messages a shard takes from its channel before each call while one key is in a burst.
const BURST_INTAKE: usize = 1_024;

/// The scheduling state of one shard.
#[derive(Debug)]
pub(super) struct Scheduler {
    pace: Pace,
    /// How long the last call took, also if it was a future that waited.
    last_call: Duration,
    pub(super) overtakes: Overtakes,
    /// When the current partial batch began to wait for more messages.
    lingering_since: Option<Instant>,
    /// Pending messages go before lanes in the next call.
    pending_first: bool,
    /// Consecutive calls that were chosen while a busy key was ready.
    busy_calls: u64,
    /// Consecutive calls that were chosen while part of a failed batch was ready.
    urgent_calls: u64,
    /// The hash of the key that dominates the recent calls, and that key's score. The key's own
    /// calls raise the score, and calls for other keys lower it.
    streak: (u64, usize),
    /// The score in `streak` at which a key counts as being in a burst. All messages are then
    /// sorted into lanes.
    burst_from: usize,
    /// Whether keys are served in rotation, because messages are waiting for a flow control limit.
    /// If they were served in order of arrival, many messages of a few keys would delay all other
    /// keys.
    rotates_keys: bool,
    gathers: bool,
}

/// The order in which the next call takes pending messages and ready lanes.
#[derive(Clone, Copy)]
pub(super) struct FillOrder {
    pub(super) pending_first: bool,
    pub(super) oldest_first: bool,
}

impl Scheduler {
    pub(super) fn new(pace: Pace, always_sorts: bool) -> Self {
        let burst_from = if always_sorts { 0 } else { STREAK };
        Self {
            pace,
            last_call: Duration::MAX,
            overtakes: Overtakes::default(),
            lingering_since: None,
            pending_first: false,
            busy_calls: 0,
            urgent_calls: 0,
            streak: (0, 0),
            burst_from,
            rotates_keys: false,
            gathers: false,
        }
    }

    pub(super) fn pace(&self) -> &Pace {
        &self.pace
    }

    /// Returns how long the last call took, or `Duration::MAX` before the first call has ended.
    pub(super) fn last_call(&self) -> Duration {
        self.last_call
    }

    /// Returns whether a burst of one key has arrived, so that all messages pass through lanes.
    /// With `newest_per_key` or calls per key, messages always pass through lanes.
    pub(super) fn has_burst(&self) -> bool {
        self.streak.1 >= self.burst_from
    }

    /// Returns whether messages are *gathered* by key: sorted into lanes whenever no lane is ready.
    /// A batch of one key would otherwise end at the first message of another key.
    pub(super) fn gathers(&self) -> bool {
        self.gathers
    }

    pub(super) fn rotates_keys(&self) -> bool {
        self.rotates_keys
    }

    pub(super) fn set_rotates_keys(&mut self, rotates_keys: bool) {
        self.rotates_keys = rotates_keys;
    }

    /// Returns how many pending messages the shard should have before the next call.
    pub(super) fn intake(&self) -> usize {
        self.pace.messages().max(if self.has_burst() || self.rotates_keys || self.gathers {
            BURST_INTAKE
        } else {
            0
        })
    }

    /// Returns whether pending messages go first in the next call. `is_due` is what
    /// [`next_fill_order`](Self::next_fill_order) has chosen, which parts of failed batches override.
    pub(super) fn puts_pending_first(&mut self, is_due: bool, lanes: &Lanes) -> bool {
        if !lanes.has_urgent() {
            self.urgent_calls = 0;
            return is_due;
        }
        self.urgent_calls += 1;
        self.urgent_calls.is_multiple_of(URGENT_ROUND)
    }

    /// Chooses the order for the next call. `calls` is the number of calls started so far.
    pub(super) fn next_fill_order(
        &mut self,
        calls: u64,
        has_futures: bool,
        lanes: &Lanes,
    ) -> FillOrder {
        let is_busy = (has_futures || self.has_burst()) && lanes.has_busy();
        self.busy_calls = if is_busy { self.busy_calls + 1 } else { 0 };
        let (is_reserved, oldest_first) = if self.rotates_keys {
            // Every second call goes to the oldest ready lane, so that a key with many waiting
            // messages gets at most half of the calls.
            (calls % BUSY_ROUND == 1, calls.is_multiple_of(2))
        } else if self.gathers && !is_busy {
            (calls.is_multiple_of(ROUND), calls.is_multiple_of(2))
        } else if is_busy && self.busy_calls.is_multiple_of(BUSY_ROUND) {
            (self.busy_calls.is_multiple_of(2 * BUSY_ROUND) || lanes.ready_lanes() == 1, true)
        } else {
            (calls.is_multiple_of(ROUND), calls % ROUND == ROUND / 2)
        };
        FillOrder {
            pending_first: std::mem::take(&mut self.pending_first) || is_reserved,
            oldest_first,
        }
    }

    /// Sets whether pending messages go first in the next call. Pending messages alternate with
    /// lanes that resume after a wait, because those lanes could otherwise take every call.
    pub(super) fn set_pending_first(&mut self, is_first: bool) {
        self.pending_first = is_first;
    }

    /// Starts the linger unless it is running, and returns when it began.
    pub(super) fn linger(&mut self, now: Instant) -> Instant {
        *self.lingering_since.get_or_insert(now)
    }

    /// Backdates the start of the linger to `since`, so that a partial batch starts at once.
    pub(super) fn end_linger(&mut self, since: Instant) {
        self.lingering_since = Some(since);
    }

    pub(super) fn lingering_since(&self) -> Option<Instant> {
        self.lingering_since
    }

    pub(super) fn stop_lingering(&mut self) {
        self.lingering_since = None;
    }

    /// Updates the call size and the burst detection after a call has returned.
    pub(super) fn record(
        &mut self,
        call: &Call,
        verdicts: &Verdicts,
        took: Duration,
        settings: &ShardSettings,
    ) {
        let ShardSettings { per_message, has_futures, parks, is_stealable, .. } = *settings;
        self.last_call = took;
        let is_interrupted = per_message && (verdicts.has_waited || !verdicts.all_done());
        if !(is_interrupted && has_futures) {
            self.pace.note(call.len(), took);
        }
        if is_interrupted && (has_futures || !settings.flow.is_idle()) {
            self.pace.note_interruption();
        }
        debug_assert!((1..=settings.batch_max).contains(&self.pace.messages()), "{self:?}");
        self.gathers = settings.gathers_keys && self.pace.can_afford_parking();
        // Skip burst detection if other threads steal from this shard, because those threads move a
        // burst of one key into its lane anyway. Those threads choose a shard by the length of its
        // channel, so a shard that emptied its whole channel into lanes would get no help, and fall
        // behind.
        let is_stolen_from = is_stealable && self.pace.is_slow();
        if is_stolen_from || !self.pace.can_afford_parking() || !parks || has_futures {
            self.streak.1 = 0;
            return;
        }
        let weight = call.len().min(STREAK / 4);
        for key in [0, call.len() - 1].map(|index| call.lane_name(index).stable_hash(0)) {
            self.streak = match self.streak {
                (leader, lead) if leader != key && lead > 0 => {
                    (leader, lead.saturating_sub(2 * weight))
                }
                (_, lead) => (key, (lead + weight).min(2 * STREAK)),
            };
        }
    }
}
