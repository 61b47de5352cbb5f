//! The invariant of a shard's lanes, for the simulator: each lane waits for an event that will
//! occur.

use super::{LaneName, LaneRef, LaneState, Lanes, Tag, Wait};
use crate::pipeline::audit::{Audited, ensure};

impl Lanes {
    pub(in crate::pipeline::shard) fn audit(
        &self,
        is_in_call: impl Fn(LaneRef) -> bool,
        is_with_tenant: impl Fn(LaneRef) -> bool,
        is_outside: impl Fn(LaneName<&[u8]>, u64) -> bool,
    ) -> Audited {
        for (slot, lane) in &self.lanes {
            let (id, key) = (LaneRef { epoch: lane.epoch, slot }, &self.keys[lane.key]);
            ensure!(key.lane(lane.epoch) == Some(id), "{key:?} does not list its lane {id:?}");
            let has_first = lane.head.is_some() || !lane.rest.is_empty();
            let timed = |at| self.timers.iter().any(|((due, _), of)| *due == at && *of == id);
            let comes = match &lane.state {
                LaneState::Ready => has_first && (self.ready.contains(&id) || is_with_tenant(id)),
                LaneState::Running => is_in_call(id),
                LaneState::Blocked(Wait::Timer { at, .. }) => lane.head.is_some() && timed(*at),
                LaneState::Outside => {
                    lane.head.is_none() && is_outside(self.name(lane), lane.epoch)
                }
                LaneState::WaitingForKey => key.is_held && key.waiting.contains(&id),
                LaneState::Loading => !has_first && lane.rest.has_tail(),
                LaneState::Purging => has_first && self.purging.contains(&id),
                LaneState::Idle => !has_first && !lane.kept.is_empty(),
                LaneState::Blocked(Wait::Refused | Wait::Handover) => lane.head.is_some(),
                LaneState::Blocked(Wait::Paused) => has_first && self.has_rules(),
                LaneState::Blocked(Wait::Stop) => true,
            };
            ensure!(comes, "the lane {id:?} waits for nothing: {lane:?}");
        }
        Ok(())
    }

    /// Returns whether a lane has stopped permanently, and dropped the messages behind its head.
    pub(in crate::pipeline::shard) fn has_stopped(&self) -> bool {
        self.iter().any(super::Lane::is_stopped)
    }

    pub(in crate::pipeline::shard) fn messages(&self) -> usize {
        let lane = |lane: &super::Lane| {
            lane.kept.len() + lane.rest.total() + usize::from(lane.head.is_some())
        };
        self.iter().map(lane).sum()
    }

    pub(in crate::pipeline::shard) fn is_key_held(&self, name: LaneName<&[u8]>, tag: &Tag) -> bool {
        self.keys.find(name, tag).is_some_and(|key| self.keys[key].is_held)
    }
}
