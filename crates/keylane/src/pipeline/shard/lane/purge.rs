//! Purges messages: skips or dead-letters them without a call, as an operator's action or a rule
//! requests.

use keylane_source::Offset;

use super::{Held, Lane, LaneName, LaneRef, LaneState, Lanes, Tag};
use crate::control::{Action, ControlError};
use crate::pipeline::flow::rules::Ruling;

/// The messages of a lane below `end` are skipped or dead-lettered instead of being called.
#[derive(Debug)]
pub(super) struct Purge {
    end: u64,
    /// The key whose messages are skipped or dead-lettered. With `order_by`, other keys can share
    /// the lane.
    key: Option<LaneName<Vec<u8>>>,
    dead_letters: bool,
    /// An exception for a single message, set by a later action. It holds the message's offset, and
    /// the value that replaces `dead_letters` for that message.
    exception: Option<(Offset, bool)>,
}

/// Whether a purged message is dead-lettered or skipped, and the reason to report.
#[derive(Debug, Clone, Copy)]
pub(in crate::pipeline::shard) struct Purged {
    pub(in crate::pipeline::shard) dead_letters: bool,
    pub(in crate::pipeline::shard) reason: &'static str,
}

impl Lane {
    #[inline]
    pub(super) fn is_purged(&self) -> bool {
        let Some(purge) = &self.purge else { return false };
        let key = self.first().map(|held| held.tag.own_name(&held.message, &held.epoch));
        self.is_within_purge() && key == purge.key.as_ref().map(LaneName::borrowed)
    }

    #[inline]
    pub(super) fn is_within_purge(&self) -> bool {
        let Some(purge) = &self.purge else { return false };
        self.first().is_some_and(|held| held.message.offset().get() < purge.end)
    }

    pub(super) fn purge_reaches(&self, held: &Held) -> bool {
        self.purge.as_ref().is_some_and(|purge| held.message.offset().get() < purge.end)
    }
}

impl Lanes {
    /// Applies an action to the lane, whose first message is at `offset` and not in flight.
    pub(in crate::pipeline::shard) fn unblock(
        &mut self,
        (name, tag, epoch): (LaneName<&[u8]>, &Tag, u64),
        offset: Offset,
        action: Action,
    ) -> Result<(), ControlError> {
        let at = self.keys.find(name, tag).and_then(|key| self.keys[key].lane(epoch));
        let at = at.ok_or(ControlError::NotBlocked)?;
        let lane = &mut self.lanes[at.slot];
        if lane.is_stopped() {
            return Err(ControlError::Stopping);
        }
        let dead_letters = matches!(action, Action::DeadLetter | Action::DeadLetterAll);
        let is_for_all = matches!(action, Action::SkipAll | Action::DeadLetterAll);
        let end = offset.next().get().max(if is_for_all { lane.rest.end() } else { 0 });
        let key = lane.first().map(|it| it.tag.own_name(&it.message, &it.epoch).map(Vec::from));
        match lane.purge.as_mut().filter(|it| !is_for_all && end < it.end && it.key == key) {
            // An earlier action on the whole key stays in force for the later messages.
            Some(_) if action == Action::Retry => {}
            Some(purge) => purge.exception = Some((offset, dead_letters)),
            None if action == Action::Retry => lane.purge = None,
            None => lane.purge = Some(Box::new(Purge { end, key, dead_letters, exception: None })),
        }
        self.ready.retain(|other| *other != at);
        self.timers.retain(|_, other| *other != at);
        self.make_ready(at);
        Ok(())
    }

    pub(in crate::pipeline::shard) fn has_purging(&self) -> bool {
        !self.purging.is_empty()
    }

    /// Returns how the lane's first message is purged, or `None` if it is not.
    fn purged(&self, at: LaneRef) -> Option<Purged> {
        let lane = self.get(at)?;
        let Some(purge) = lane.purge.as_ref().filter(|_| lane.is_purged()) else {
            let ruling = self.ruling_of(at).filter(|ruling| *ruling > Ruling::Pause)?;
            let dead_letters = ruling == Ruling::DeadLetter;
            return Some(Purged { dead_letters, reason: "covered by a rule" });
        };
        let offset = lane.first()?.message.offset();
        let dead_letters =
            purge.exception.filter(|it| it.0 == offset).map_or(purge.dead_letters, |it| it.1);
        Some(Purged { dead_letters, reason: "requested by an operator" })
    }

    /// Takes the next message to purge, with its lane, which the caller has to settle.
    #[inline]
    pub(in crate::pipeline::shard) fn pop_purged(&mut self) -> Option<(LaneRef, Held, Purged)> {
        while let Some(at) = self.purging.pop() {
            let Some(lane) = self.get(at).filter(|lane| matches!(lane.state, LaneState::Purging))
            else {
                continue;
            };
            match self.purged(at) {
                // Wait until the key is free: an earlier message may still be running, in the call
                // that remains after a cut.
                Some(_) if !lane.is_purged() && self.is_held(lane) => self.wait_for_key(at),
                Some(purged) => return Some((at, self.take_first(at)?, purged)),
                None => self.make_ready(at),
            }
        }
        None
    }

    /// Takes the next message of a lane with a dead letter in flight, if that message is to be
    /// dead-lettered too.
    pub(in crate::pipeline::shard) fn pop_next_letter(
        &mut self,
        at: LaneRef,
    ) -> Option<(Held, Purged)> {
        let purged = self.purged(at).filter(|purged| purged.dead_letters)?;
        let lane = self.get_mut(at).filter(|lane| matches!(lane.state, LaneState::Outside))?;
        Some((lane.rest.pop_front()?, purged))
    }
}
