//! Operations on ready lanes for the [parts of failed batches](crate::pipeline::shard::settle::split).

use super::Lanes;
use crate::pipeline::shard::keys::LaneRef;
use crate::pipeline::shard::settle::split::Batching;

impl Lanes {
    /// Returns which other messages may share a call with the lane's first message.
    pub(in crate::pipeline::shard) fn batching(&self, at: LaneRef) -> Batching {
        self.first_of(at).map_or(Batching::Normal, |first| first.batching)
    }

    /// Returns which other messages may share a call with the first ready lane.
    pub(in crate::pipeline::shard) fn next_batching(&self) -> Batching {
        self.ready.front().map_or(Batching::Normal, |&at| self.batching(at))
    }

    /// Returns whether the lane resumes a split or interrupted call, and so goes before new
    /// messages. That does not apply to messages that had failed before. Such messages alternate
    /// with new messages instead. Otherwise a few bad messages could occupy the shard indefinitely.
    pub(in crate::pipeline::shard) fn is_urgent(&self, at: LaneRef) -> bool {
        self.first_of(at).is_some_and(|it| it.resumes_call() && it.tag.last_error().is_none())
    }

    pub(in crate::pipeline::shard) fn has_urgent(&self) -> bool {
        self.ready.front().is_some_and(|&at| self.is_urgent(at))
    }

    /// Puts ready lanes that could not join a call back in front of the others.
    pub(in crate::pipeline::shard) fn restore_ready(&mut self, passed: Vec<LaneRef>) {
        for at in passed.into_iter().rev() {
            self.ready.push_front(at);
        }
    }

    /// Lets a lane's messages use full batches again, because an outage explains why their batch
    /// failed.
    pub(in crate::pipeline::shard) fn rejoin(&mut self, at: LaneRef) {
        let Some(lane) = self.get_mut(at) else { return };
        let waiting = lane.head.as_deref_mut().into_iter().chain(lane.rest.iter_mut());
        for held in waiting.take_while(|held| held.batching.is_part()) {
            held.batching = Batching::Normal;
        }
    }
}
