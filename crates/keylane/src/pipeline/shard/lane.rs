//! The lanes of a shard that hold messages back. Nothing here exists while nothing is held back.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::time::Instant;

use ahash::RandomState;
use keylane_source::{DeadLetterReason, Message};

use crate::pipeline::shared::chunk::{LaneId, LaneName, Run, Tag};
use crate::pipeline::shared::epoch::{Epoch, Phase};
use crate::pipeline::shared::page::Page;

/// A message that is kept for longer than a call: detached, so that it does not keep its fetch's
/// buffer alive.
#[derive(Debug)]
pub(crate) struct Held {
    pub(crate) message: Message,
    pub(crate) tag: Tag,
    pub(crate) epoch: Arc<Epoch>,
    pub(crate) page: Arc<Page>,
    /// Comes in a call of its own: its last call failed without saying where.
    pub(super) alone: bool,
}

impl Held {
    pub(super) fn new(message: &Message, mut tag: Tag, run: &Run) -> Self {
        tag.detach();
        let (epoch, page) = (Arc::clone(&run.epoch), Arc::clone(&run.page));
        Self { message: message.detach(), tag, epoch, page, alone: false }
    }

    /// For a message that is finished, and only has to be named.
    pub(super) fn peek(message: &Message, tag: &Tag, run: &Run) -> Self {
        let (epoch, page) = (Arc::clone(&run.epoch), Arc::clone(&run.page));
        Self { message: message.clone(), tag: tag.without_extra(), epoch, page, alone: false }
    }

    /// Attempts that have failed, earlier processes included.
    pub(crate) fn attempts(&self) -> u32 {
        self.message.attempts().saturating_add(self.tag.tried())
    }
}

/// The messages of a lane, in order: kept, head, rest.
#[derive(Debug)]
pub(super) struct Lane {
    /// Succeeded, and waiting for the listener's commit.
    pub(super) kept: Vec<Held>,
    /// The message that has to be finished before the rest; absent while it is in a call, a ticket
    /// or a letter.
    pub(super) head: Option<Held>,
    pub(super) rest: VecDeque<Held>,
    pub(super) state: LaneState,
}

#[derive(Debug)]
pub(super) enum LaneState {
    /// Its first message is the next to be called; the lane stands in `ready`.
    Ready,
    /// Some of its messages are in a running call.
    Running,
    /// Its head waits for this time.
    BackingOff(Instant),
    /// Its head waits for this time to be sent to the sink again.
    Resending(Instant, Letter),
    /// Its head is a ticket's or the sink's.
    Outside,
    /// The sink will never take its head.
    Refused,
    /// Waits for a call or a ticket that holds its key.
    Behind,
    /// Has kept messages and nothing to do.
    Idle,
    /// Its head asked for the consumer to stop.
    Stopped,
}

/// A dead letter under way.
#[derive(Debug, Clone)]
pub(super) struct Letter {
    pub(super) reason: DeadLetterReason,
    /// The number of times that the sink has failed to take it.
    pub(super) failures: u32,
}

/// All lanes of a shard that hold something back.
#[derive(Debug, Default)]
pub(super) struct Lanes {
    lanes: HashMap<LaneId, Lane, RandomState>,
    /// Lanes in [`LaneState::Ready`], in the order in which they became so.
    ready: VecDeque<LaneId>,
    /// Lanes that wait for a time; the number makes equal times different.
    timers: BTreeMap<(Instant, u64), LaneId>,
    timers_made: u64,
    /// Keys that a call or a ticket holds, each with the lanes that wait for it to be free.
    held_keys: HashMap<LaneName, Vec<LaneId>, RandomState>,
}

impl Lanes {
    /// Returns whether nothing at all is held back.
    pub(super) fn is_empty(&self) -> bool {
        self.lanes.is_empty() && self.held_keys.is_empty()
    }

    pub(super) fn len(&self) -> usize {
        self.lanes.len()
    }

    pub(super) fn get_mut(&mut self, id: &LaneId) -> Option<&mut Lane> {
        self.lanes.get_mut(id)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&LaneId, &Lane)> + Clone {
        self.lanes.iter()
    }

    /// The lane, made if there is none.
    pub(super) fn entry(&mut self, id: &LaneId) -> &mut Lane {
        if !self.lanes.contains_key(id) {
            let id = LaneId { name: id.name.detach(), ..*id };
            let (rest, state) = (VecDeque::new(), LaneState::Running);
            self.lanes.insert(id, Lane { kept: Vec::new(), head: None, rest, state });
        }
        self.lanes.get_mut(id).expect("it was just put there")
    }

    /// Returns whether a message of this lane has to wait, and cannot join a call.
    pub(super) fn holds(&self, id: &LaneId) -> bool {
        self.lanes.contains_key(id) || self.held_keys.contains_key(&id.name)
    }

    /// Puts a message behind the others of its lane. The lane must [hold](Self::holds).
    pub(super) fn park(&mut self, id: &LaneId, held: Held) {
        match self.lanes.get_mut(id) {
            Some(lane) => {
                lane.rest.push_back(held);
                if matches!(lane.state, LaneState::Idle) {
                    self.make_ready(id);
                }
            }
            None => {
                debug_assert!(self.held_keys.contains_key(&id.name), "nothing holds {id:?}");
                let lane = self.entry(id);
                lane.rest.push_back(held);
                self.wait_for_key(id);
            }
        }
    }

    /// Puts a message that a call gave back in front of the others of its lane, if there is one.
    pub(super) fn unpark(&mut self, id: &LaneId, held: Held) -> Option<Held> {
        match self.lanes.get_mut(id) {
            Some(Lane { state: LaneState::Stopped, .. }) => None,
            Some(lane) => {
                lane.rest.push_front(held);
                // What stood before it in its call may have been given up meanwhile.
                if matches!(lane.state, LaneState::Idle) {
                    self.make_ready(id);
                }
                None
            }
            None if self.held_keys.contains_key(&id.name) => {
                self.park(id, held);
                None
            }
            None => Some(held),
        }
    }

    pub(super) fn make_ready(&mut self, id: &LaneId) {
        let Some(id) = self.known(id) else { return };
        if let Some(lane) = self.lanes.get_mut(&id) {
            lane.state = LaneState::Ready;
            self.ready.push_back(id);
        }
    }

    /// The lane's name as it is kept: one that was just read off a message may keep the buffer of that
    /// message's fetch alive.
    fn known(&self, id: &LaneId) -> Option<LaneId> {
        self.lanes.get_key_value(id).map(|(known, _)| known.clone())
    }

    fn wait_for_key(&mut self, id: &LaneId) {
        let Some(id) = self.known(id) else { return };
        let waiting = self.held_keys.get_mut(&id.name);
        if let (Some(waiting), Some(lane)) = (waiting, self.lanes.get_mut(&id)) {
            lane.state = LaneState::Behind;
            waiting.push(id);
        }
    }

    /// Sets the lane's head, and lets it wait until `due`.
    pub(super) fn hold_until(
        &mut self,
        id: &LaneId,
        head: Held,
        due: Instant,
        letter: Option<Letter>,
    ) {
        self.timers_made += 1;
        let lane = self.entry(id);
        debug_assert!(lane.head.is_none(), "the head of {id:?} would be forgotten");
        lane.head = Some(head);
        lane.state = match letter {
            None => LaneState::BackingOff(due),
            Some(letter) => LaneState::Resending(due, letter),
        };
        self.timers.insert((due, self.timers_made), id.clone());
    }

    /// The next lane whose time has come. Lanes that were dropped since are passed over.
    pub(super) fn pop_due(&mut self, now: Instant) -> Option<LaneId> {
        loop {
            let first = self.timers.first_entry()?;
            if first.key().0 > now {
                return None;
            }
            let (due, _) = *first.key();
            let id = first.remove();
            let waits = self.lanes.get(&id).is_some_and(|lane| match &lane.state {
                LaneState::BackingOff(at) | LaneState::Resending(at, _) => *at == due,
                _ => false,
            });
            if waits {
                return Some(id);
            }
        }
    }

    /// The time of the next lane that waits for one.
    pub(super) fn next_due(&self) -> Option<Instant> {
        self.timers.first_key_value().map(|((due, _), _)| *due)
    }

    pub(super) fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    /// The next lane whose first message may be called: the one that is ready for longest, or the
    /// latest one where more waits in that. So a busy key, ready again as its call ends, goes on.
    pub(super) fn pop_ready(&mut self, oldest_first: bool) -> Option<LaneId> {
        while let Some(first) = self.ready.front() {
            let length = |id| self.lanes.get(id).map_or(0, |lane| lane.rest.len());
            let goes_on = self.ready.back().is_some_and(|last| length(last) > length(first));
            let latest = goes_on && !oldest_first;
            let id = if latest { self.ready.pop_back() } else { self.ready.pop_front() }?;
            if !self.lanes.get(&id).is_some_and(|lane| matches!(lane.state, LaneState::Ready)) {
                continue;
            }
            if self.held_keys.contains_key(&id.name) {
                self.wait_for_key(&id);
                continue;
            }
            return Some(id);
        }
        None
    }

    /// The messages of the lane that were in a call are finished: the rest may follow.
    pub(super) fn settled(&mut self, id: &LaneId) {
        let Some(lane) = self.lanes.get(id) else { return };
        if !matches!(lane.state, LaneState::Running) {
            return;
        }
        if lane.head.is_some() || !lane.rest.is_empty() {
            self.make_ready(id);
        } else if lane.kept.first().is_none_or(|held| held.epoch.phase() != Phase::Open) {
            self.lanes.remove(id);
        } else if let Some(lane) = self.lanes.get_mut(id) {
            lane.state = LaneState::Idle;
        }
    }

    /// Nothing of this key is called before it is [free](Self::free_key), whichever queue it is of.
    pub(super) fn hold_key(&mut self, name: &LaneName) {
        if !self.held_keys.contains_key(name) {
            self.held_keys.insert(name.detach(), Vec::new());
        }
    }

    /// The call or ticket that held this key is over: the lanes that waited for it may go on.
    pub(super) fn free_key(&mut self, name: &LaneName) {
        for id in self.held_keys.remove(name).unwrap_or_default() {
            let waits = |lane: &Lane| matches!(lane.state, LaneState::Behind);
            if self.lanes.get(&id).is_some_and(waits) {
                self.make_ready(&id);
            }
        }
    }

    /// Nothing waits for a time any more, nor does anything come after what did: each such lane
    /// drops its messages and closes.
    pub(super) fn stop_waiting(&mut self) {
        self.timers.clear();
        for lane in self.lanes.values_mut() {
            let waits = matches!(
                lane.state,
                LaneState::BackingOff(_) | LaneState::Resending(..) | LaneState::Refused
            );
            if waits {
                (lane.head, lane.state) = (None, LaneState::Stopped);
                lane.rest.clear();
            }
        }
    }

    /// Drops the lanes that `ended` names: their messages stay unfinished. What a lane has kept
    /// stays until its call has returned, which may commit it.
    pub(super) fn drop_where(&mut self, ended: impl Fn(&LaneId) -> bool) {
        self.lanes.retain(|id, lane| {
            if !ended(id) {
                return true;
            }
            (lane.head, lane.rest) = (None, VecDeque::new());
            matches!(lane.state, LaneState::Running) && !lane.kept.is_empty()
        });
        self.ready.retain(|id| !ended(id));
        self.timers.retain(|_, id| !ended(id));
        self.held_keys.values_mut().for_each(|waiting| waiting.retain(|id| !ended(id)));
    }
}
