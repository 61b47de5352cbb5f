//! Finds the running call that a newer message of its lane may interrupt.

use keylane_source::Message;

use super::{LaneState, Lanes};
use crate::pipeline::shard::keys::LaneRef;
use crate::pipeline::shared::chunk::Tag;
use crate::pipeline::shared::epoch::Epoch;

impl Lanes {
    pub(in crate::pipeline::shard) fn set_interruptible(
        &mut self,
        at: LaneRef,
        place: Option<usize>,
    ) {
        self.lanes[at.slot].interruptible = place;
    }

    /// Returns the message's lane if that is running, and the place of its last interruptible call.
    /// Another call may have taken that place since.
    pub(in crate::pipeline::shard) fn interruptible(
        &self,
        message: &Message,
        tag: &Tag,
        epoch: &Epoch,
    ) -> Option<(LaneRef, usize)> {
        let key = self.keys.find(tag.lane_name(message, epoch), tag)?;
        let at = self.keys[key].lane(epoch.number)?;
        let lane = &self.lanes[at.slot];
        matches!(lane.state, LaneState::Running).then_some((at, lane.interruptible?))
    }
}
