//! What an operator's action does to a lane.

use keylane_source::Offset;

use super::{Held, Lane, LaneName, LaneRef, LaneState, Lanes};
use crate::control::{Action, ControlError};

/// The messages of a lane below `end` are skipped or dead-lettered instead of being called.
#[derive(Debug)]
pub(super) struct Purge {
    end: u64,
    dead_letters: bool,
    /// A later action on one of these messages, and whether it dead-letters that one.
    exception: Option<(Offset, bool)>,
}

impl Lane {
    #[inline]
    pub(super) fn is_purged(&self) -> bool {
        let Some(purge) = &self.purge else { return false };
        self.first().is_some_and(|held| held.message.offset().get() < purge.end)
    }
}

impl Lanes {
    /// Applies an action to the lane, whose first message is at `offset` and not in flight.
    pub(in crate::pipeline::shard) fn unblock(
        &mut self,
        (name, epoch): (LaneName<&[u8]>, u64),
        offset: Offset,
        action: Action,
    ) -> Result<(), ControlError> {
        let at = self.keys.find(name).and_then(|key| self.keys[key].lane(epoch));
        let at = at.ok_or(ControlError::NotBlocked)?;
        let lane = &mut self.lanes[at.slot];
        if lane.is_stopped() {
            return Err(ControlError::Stopping);
        }
        let dead_letters = matches!(action, Action::DeadLetter | Action::DeadLetterAll);
        let is_for_all = matches!(action, Action::SkipAll | Action::DeadLetterAll);
        let end = offset.next().get().max(if is_for_all { lane.rest.end() } else { 0 });
        match lane.purge.as_mut().filter(|purge| !is_for_all && end < purge.end) {
            // An earlier action on the whole key stays in force for the later messages.
            Some(_) if action == Action::Retry => {}
            Some(purge) => purge.exception = Some((offset, dead_letters)),
            None if action == Action::Retry => lane.purge = None,
            None => lane.purge = Some(Box::new(Purge { end, dead_letters, exception: None })),
        }
        self.ready.retain(|other| *other != at);
        self.timers.retain(|_, other| *other != at);
        self.make_ready(at);
        Ok(())
    }

    pub(in crate::pipeline::shard) fn has_purging(&self) -> bool {
        !self.purging.is_empty()
    }

    /// Takes the next message to purge: its lane, which the caller has to settle, and whether it is
    /// to be dead-lettered.
    #[inline]
    pub(in crate::pipeline::shard) fn pop_purged(&mut self) -> Option<(LaneRef, Held, bool)> {
        while let Some(at) = self.purging.pop() {
            if self.get(at).is_some_and(|lane| matches!(lane.state, LaneState::Purging)) {
                let held = self.take_first(at)?;
                let purge = self.lanes[at.slot].purge.as_ref()?;
                let exception = purge.exception.filter(|it| it.0 == held.message.offset());
                return Some((at, held, exception.map_or(purge.dead_letters, |it| it.1)));
            }
        }
        None
    }
}
