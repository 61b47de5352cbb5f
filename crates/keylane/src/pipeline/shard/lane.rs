//! A shard's lanes. A *lane* queues the waiting messages of one key within one epoch, and exists
//! only while it has such messages or one of them is in flight.
//!
//! A lane's state says what its first message is waiting for. In the state `Outside`, it waits for
//! a result from outside the shard: that of its ticket, or of the dead-letter sink. A lane that is
//! `Watching` periodically checks whether other messages have succeeded, which can end its wait
//! early. To *purge* messages is to skip or dead-letter them without a call, at the request of an
//! operator or a rule.
//!
//! Only this module changes a lane. Other modules get at most a `&Lane`.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use slab::Slab;

use super::held::Held;
use super::inspect::census::Spelling;
use super::keys::{KeyRef, KeyTable, LaneRef};
use super::waiting::{Reading, SpillPlan, Waiting};
use crate::pipeline::flow::rules::{Rules, Ruling};
use crate::pipeline::shared::chunk::{LaneName, Tag};
use crate::pipeline::shared::tenant::Tenancy;

mod crashes;
mod flow;
mod interruptions;
mod newest;
mod purge;
mod ready;
mod rules;
mod split;
mod state;
mod turns;

pub(super) use flow::Probe;
pub(super) use purge::Purged;
pub(super) use state::{LaneState, Letter, Reason, Wait, Watch, Woken};

use self::purge::Purge;

/// A lane with this many waiting messages belongs to a busy key.
const BUSY: usize = 32;

/// The maximum number of emptied lane buffers that a shard keeps for reuse. `SPARE_CAPACITY` is the
/// largest capacity of such a buffer.
const SPARE_MAX: usize = 256;
const SPARE_CAPACITY: usize = 16;

/// The waiting messages of one key in one epoch. From oldest to newest: `kept`, `head`, `rest`.
#[derive(Debug)]
pub(super) struct Lane {
    key: KeyRef,
    pub(super) epoch: u64,
    /// Messages that succeeded with auto-commit off, and wait for the listener to commit them.
    pub(super) kept: Vec<Held>,
    /// A requeued message, such as a retry, that must finish before `rest`. `None` while it is in
    /// flight.
    pub(super) head: Option<Box<Held>>,
    pub(super) rest: Waiting,
    purge: Option<Box<Purge>>,
    /// The tenants of all messages that the lane has had.
    pub(super) tenancy: Tenancy,
    pub(super) spelling: Spelling,
    pub(super) state: LaneState,
    /// The place among the running calls of the lane's last call that could be interrupted.
    interruptible: Option<usize>,
}

impl Lane {
    /// Returns the next message to be called.
    pub(super) fn first(&self) -> Option<&Held> {
        self.head.as_deref().or(self.rest.front())
    }

    /// Returns why the lane waits for a timer, if it does.
    pub(super) fn reason(&self) -> Option<&Reason> {
        let LaneState::Blocked(Wait::Timer { reason, .. }) = &self.state else { return None };
        Some(reason)
    }

    /// Returns whether the head is a dead letter that the sink has failed or refused to store.
    pub(super) fn has_letter(&self) -> bool {
        matches!(self.reason(), Some(Reason::Resend(_)))
            || matches!(self.state, LaneState::Blocked(Wait::Refused))
    }

    /// Returns whether the lane waits for its key's rate limit, or for crash isolation (the search
    /// for a message that kills the process). Its first message has not failed then, so a drain
    /// waits for it.
    fn is_throttled_or_isolated(&self) -> bool {
        matches!(self.reason(), Some(Reason::Throttled(_) | Reason::Isolation))
    }

    pub(super) fn awaits_handover(&self) -> bool {
        matches!(self.state, LaneState::Blocked(Wait::Handover))
    }

    fn is_stopped(&self) -> bool {
        matches!(self.state, LaneState::Blocked(Wait::Stop))
    }

    fn enter(&mut self, state: LaneState) {
        let is_consistent = match &state {
            LaneState::Ready | LaneState::Purging | LaneState::Blocked(Wait::Paused) => {
                self.first().is_some()
            }
            LaneState::Blocked(Wait::Timer { .. } | Wait::Refused | Wait::Handover) => {
                self.head.is_some()
            }
            LaneState::Outside => self.head.is_none(),
            LaneState::Loading => self.first().is_none() && self.rest.has_tail(),
            LaneState::Idle => self.first().is_none() && !self.kept.is_empty(),
            LaneState::Running | LaneState::WaitingForKey | LaneState::Blocked(Wait::Stop) => true,
        };
        debug_assert!(is_consistent, "{self:?} cannot become {state:?}");
        self.state = state;
    }
}

/// All lanes of a shard, with their ready queue and their timers.
#[derive(Debug, Default)]
pub(super) struct Lanes {
    keys: KeyTable,
    lanes: Slab<Lane>,
    /// Lanes in [`LaneState::Ready`], by their queues' lag and then oldest first. Lanes that resume
    /// a split or interrupted call go first. A lane with far more messages than others stays last.
    ready: VecDeque<LaneRef>,
    /// The lanes that wait for a timer, by deadline. A sequence number breaks ties.
    timers: BTreeMap<(Instant, u64), LaneRef>,
    timers_made: u64,
    /// The timers of lanes that wait for crash isolation, by epoch and offset. An entry may be
    /// stale.
    isolated: BTreeMap<(u64, u64), (Instant, u64)>,
    purging: Vec<LaneRef>,
    /// The active rules. `None` unless some rule pauses a key, skips messages or dead-letters them.
    rules: Option<Arc<Rules>>,
    /// The emptied buffers of removed lanes, for reuse.
    spare: Vec<VecDeque<Held>>,
}

impl Lanes {
    pub(super) fn new(has_keys_per_tenant: bool) -> Self {
        Self { keys: KeyTable::new(has_keys_per_tenant), ..Self::default() }
    }

    /// Returns whether there is no lane and no held key.
    pub(super) fn is_empty(&self) -> bool {
        self.keys.is_empty()
    }

    pub(super) fn len(&self) -> usize {
        self.lanes.len()
    }

    fn get(&self, at: LaneRef) -> Option<&Lane> {
        self.lanes.get(at.slot).filter(|lane| lane.epoch == at.epoch)
    }

    fn get_mut(&mut self, at: LaneRef) -> Option<&mut Lane> {
        self.lanes.get_mut(at.slot).filter(|lane| lane.epoch == at.epoch)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Lane> + Clone {
        self.lanes.iter().map(|(_, lane)| lane)
    }

    /// Finds the message's lane, or creates it in [`LaneState::Running`].
    fn open(&mut self, held: &Held) -> LaneRef {
        let key = self.keys.find_or_insert(held.lane_name(), &held.tag);
        let at = self.open_for(key, held.epoch.number);
        self.lanes[at.slot].tenancy.add(held.tag.tenant());
        self.lanes[at.slot].spelling.add(held);
        at
    }

    fn open_for(&mut self, key: KeyRef, epoch: u64) -> LaneRef {
        let index = self.keys[key].position(epoch).unwrap_or_else(|index| {
            let rest = Waiting::with_buffer(self.spare.pop().unwrap_or_default());
            let slot = self.lanes.insert(Lane {
                key,
                epoch,
                kept: Vec::new(),
                head: None,
                rest,
                purge: None,
                tenancy: Tenancy::None,
                spelling: Spelling::Unrecorded,
                state: LaneState::Running,
                interruptible: None,
            });
            self.keys[key].lanes.insert(index, LaneRef { epoch, slot });
            index
        });
        self.keys[key].lanes[index]
    }

    fn remove(&mut self, at: LaneRef) {
        let Lane { key, rest, .. } = self.lanes.remove(at.slot);
        let rest = rest.into_buffer();
        debug_assert!(rest.is_empty(), "its messages would move to another lane");
        if self.spare.len() < SPARE_MAX && (1..=SPARE_CAPACITY).contains(&rest.capacity()) {
            self.spare.push(rest);
        }
        let index = self.keys[key].position(at.epoch).expect("a key lists its lanes");
        self.keys[key].lanes.remove(index);
        self.keys.remove_if_unused(key);
    }

    /// Returns the lane in which a message must be [parked](Self::park), or `None` if it may join a
    /// call. Creates the lane if the key is held.
    pub(super) fn blocking(
        &mut self,
        name: LaneName<&[u8]>,
        tag: &Tag,
        epoch: u64,
    ) -> Option<LaneRef> {
        let key = self.keys.find(name, tag)?;
        let existing = self.keys[key].lane(epoch);
        if existing.is_some() || !self.keys[key].is_held {
            return existing;
        }
        let at = self.open_for(key, epoch);
        self.wait_for_key(at);
        Some(at)
    }

    /// Appends a message to its lane.
    pub(super) fn park(&mut self, at: LaneRef, held: Held) {
        self.accept(at, held, Waiting::push_back);
    }

    /// Creates a ready lane for a message that is not [blocked](Self::blocking), and parks the
    /// message there.
    pub(super) fn park_ready(&mut self, held: Held) {
        let at = self.park_behind_call(held);
        self.make_ready(at);
    }

    /// Parks a message in its lane, or in a new one. The keys of running calls must already be held
    /// (locked).
    pub(super) fn park_anywhere(&mut self, held: Held) {
        match self.blocking(held.lane_name(), &held.tag, held.epoch.number) {
            Some(lane) => self.park(lane, held),
            None => self.park_ready(held),
        }
    }

    /// Parks a message whose lane has earlier messages in a call. When that call ends, the returned
    /// lane must be passed to [`settled`](Self::settled).
    pub(super) fn park_behind_call(&mut self, held: Held) -> LaneRef {
        let at = self.open(&held);
        self.park(at, held);
        at
    }

    /// Puts a message back at the front of its lane.
    pub(super) fn unpark(&mut self, at: LaneRef, held: Held) {
        self.accept(at, held, Waiting::push_front);
    }

    fn accept(&mut self, at: LaneRef, held: Held, push: impl FnOnce(&mut Waiting, Held)) {
        let lane = &mut self.lanes[at.slot];
        lane.tenancy.add(held.tag.tenant());
        lane.spelling.add(&held);
        if lane.is_stopped() {
            return lane.rest.discard(held);
        }
        push(&mut lane.rest, held);
        if matches!(lane.state, LaneState::Idle | LaneState::Loading) && !lane.rest.is_empty() {
            self.make_ready(at);
        }
    }

    /// Copies the parked messages that have [waited for two sweeps](Held::age) out of their fetch
    /// buffers.
    pub(super) fn age(&mut self) {
        for (_, lane) in &mut self.lanes {
            lane.rest.age();
        }
    }

    /// Moves messages to and from the spill file. Returns whether a lane now has more messages in
    /// memory that can be called.
    pub(super) fn spill(&mut self, plan: &mut SpillPlan) -> bool {
        let mut loaded = Vec::new();
        let mut has_grown = false;
        for (slot, lane) in &mut self.lanes {
            let before = lane.rest.len();
            lane.rest.spill(plan, Reading::Always);
            // The loaded messages may complete a batch that is waiting to fill.
            has_grown |= matches!(lane.state, LaneState::Ready) && lane.rest.len() > before;
            if matches!(lane.state, LaneState::Loading) && !lane.rest.is_empty() {
                loaded.push(LaneRef { epoch: lane.epoch, slot });
            }
        }
        for &at in &loaded {
            self.make_ready(at);
        }
        has_grown || !loaded.is_empty()
    }

    pub(super) fn name(&self, lane: &Lane) -> LaneName<&[u8]> {
        self.keys[lane.key].name.borrowed()
    }

    /// Returns whether a call or a ticket holds the lane's key.
    pub(super) fn is_held(&self, lane: &Lane) -> bool {
        self.keys[lane.key].is_held
    }

    /// Returns whether any lane is being read from disk or purged (skipped or dead-lettered), and
    /// so advances without a call.
    pub(super) fn has_loading_or_purging(&self) -> bool {
        self.iter().any(|lane| matches!(lane.state, LaneState::Loading | LaneState::Purging))
    }

    fn make_ready(&mut self, at: LaneRef) {
        let ruling = self.ruling_of(at);
        let Some(lane) = self.get_mut(at) else { return };
        if lane.is_purged() || ruling > Some(Ruling::Pause) {
            lane.enter(LaneState::Purging);
            return self.purging.push(at);
        }
        if !lane.is_within_purge() {
            lane.purge = None;
        }
        if ruling.is_some() {
            return lane.enter(LaneState::Blocked(Wait::Paused));
        }
        lane.enter(LaneState::Ready);
        if lane.first().is_some_and(Held::resumes_call) {
            return self.ready.push_front(at);
        }
        let length = lane.rest.len();
        self.enqueue(at, length);
    }

    pub(super) fn length(&self, at: LaneRef) -> usize {
        self.get(at).map_or(0, |lane| lane.rest.len())
    }

    fn wait_for_key(&mut self, at: LaneRef) {
        let lane = &mut self.lanes[at.slot];
        debug_assert!(self.keys[lane.key].is_held, "nobody would wake {at:?}");
        lane.enter(LaneState::WaitingForKey);
        self.keys[lane.key].waiting.push(at);
    }

    /// Makes a message the head of its lane. The lane is blocked by `wait`, or else becomes ready.
    pub(super) fn requeue(&mut self, head: Held, wait: Option<Wait>) {
        let at = self.open(&head);
        let wait = wait.filter(|wait| !self.rule_ends(wait, &head));
        let lane = &mut self.lanes[at.slot];
        debug_assert!(lane.head.is_none(), "the head of {lane:?} would be forgotten");
        let offset = head.message.offset().get();
        lane.head = Some(Box::new(head));
        let Some(wait) = wait else { return self.make_ready(at) };
        if let Wait::Timer { at: due, reason } = &wait {
            self.timers_made += 1;
            let timer = (*due, self.timers_made);
            self.timers.insert(timer, at);
            if matches!(reason, Reason::Isolation) {
                self.isolated.insert((at.epoch, offset), timer);
            }
        }
        lane.enter(LaneState::Blocked(wait));
    }

    /// Blocks the lane of a message that waits for its ticket or the dead-letter sink, until
    /// [`release`](Self::release) is called.
    pub(super) fn block_until_settled(&mut self, held: &Held) {
        let at = self.open(held);
        self.lanes[at.slot].enter(LaneState::Outside);
    }

    /// Unblocks the lane of `held`, its first message, which is now finished.
    pub(super) fn release(&mut self, held: &Held) {
        let key = self.keys.find(held.lane_name(), &held.tag);
        if let Some(at) = key.and_then(|key| self.keys[key].lane(held.epoch.number)) {
            self.lanes[at.slot].enter(LaneState::Running);
            self.settled(at);
        }
    }

    /// Drops a message and all later ones of its lane.
    pub(super) fn discard(&mut self, held: Held) {
        let at = self.open(&held);
        self.lanes[at.slot].rest.discard(held);
        self.lanes[at.slot].enter(LaneState::Blocked(Wait::Stop));
    }

    /// Keeps a message that has succeeded with auto-commit off, until the listener commits it. When
    /// the call ends, the returned lane must be passed to [`settled`](Self::settled).
    pub(super) fn keep(&mut self, held: Held) -> LaneRef {
        let at = self.open(&held);
        self.lanes[at.slot].kept.push(held);
        at
    }

    pub(super) fn take_kept(&mut self, at: LaneRef) -> Vec<Held> {
        std::mem::take(&mut self.lanes[at.slot].kept)
    }

    /// Rolls back the `first` message and the lane's earlier uncommitted messages. Returns the
    /// oldest of these messages, and puts the others back at the front of the lane.
    pub(super) fn roll_back(&mut self, mut first: Held) -> Held {
        let at = self.open(&first);
        let lane = &mut self.lanes[at.slot];
        while let Some(earlier) = lane.kept.pop() {
            lane.rest.push_front(std::mem::replace(&mut first, earlier));
        }
        first
    }

    /// Wakes the next lane whose timer has expired.
    pub(super) fn wake(&mut self, now: Instant) -> Option<Woken> {
        let first = self.timers.first_entry().filter(|first| first.key().0 <= now)?;
        let ((due, _), at) = first.remove_entry();
        let lane = &mut self.lanes[at.slot];
        let throttled = match std::mem::replace(&mut lane.state, LaneState::Outside) {
            LaneState::Blocked(Wait::Timer { reason, .. }) => match reason {
                Reason::Resend(letter) => {
                    let head = lane.head.take().expect("a lane with a timer has a head");
                    return Some(Woken::Resend(head, letter));
                }
                Reason::Watching(watch) => {
                    let head = lane.head.take().expect("a lane with a timer has a head");
                    return Some(Woken::Watching(head, watch));
                }
                Reason::Throttled(since) => due.saturating_duration_since(since),
                _ => Duration::ZERO,
            },
            state => unreachable!("a lane in {state:?} has a timer"),
        };
        self.make_ready(at);
        Some(Woken::Ready(throttled))
    }

    /// Returns the earliest deadline of a lane's timer.
    pub(super) fn next_due(&self) -> Option<Instant> {
        self.timers.first_key_value().map(|((due, _), _)| *due)
    }

    pub(super) fn first_of(&self, at: LaneRef) -> Option<&Held> {
        self.get(at)?.first()
    }

    /// Takes the lane's first message, and marks the lane as running.
    pub(super) fn take_first(&mut self, at: LaneRef) -> Option<Held> {
        let lane = self.get_mut(at)?;
        lane.enter(LaneState::Running);
        match lane.head.take() {
            Some(head) => Some(*head),
            None => lane.rest.pop_front(),
        }
    }

    /// Returns the next message of a running lane, unless another lane waits for the key.
    pub(super) fn successor(&self, at: LaneRef) -> Option<&Held> {
        let lane = self.get(at)?;
        if self.keys[lane.key].waiting.is_empty() { lane.rest.front() } else { None }
    }

    pub(super) fn take_successor(&mut self, at: LaneRef) -> Held {
        self.lanes[at.slot].rest.pop_front().expect("the lane has a successor")
    }

    /// Moves a running lane to its next state after its call, or removes it if it is empty.
    pub(super) fn settled(&mut self, at: LaneRef) {
        let Some(lane @ Lane { state: LaneState::Running, .. }) = self.get_mut(at) else { return };
        if lane.head.is_some() || !lane.rest.is_empty() {
            self.make_ready(at);
        } else if lane.rest.has_tail() {
            lane.enter(LaneState::Loading);
        } else if lane.kept.first().is_none_or(|held| !held.epoch.phase().keeps_unfinished()) {
            self.remove(at);
        } else {
            lane.enter(LaneState::Idle);
        }
    }

    /// Blocks the key in all queues until it is [freed](Self::free_key). Returns `None` if the key
    /// was already held. Passing one of the key's lanes saves the lookup.
    pub(super) fn hold_key(
        &mut self,
        name: LaneName<&[u8]>,
        tag: &Tag,
        lane: Option<LaneRef>,
    ) -> Option<KeyRef> {
        let key = match lane.and_then(|at| self.get(at)) {
            Some(lane) => lane.key,
            None => self.keys.find_or_insert(name, tag),
        };
        let was_held = std::mem::replace(&mut self.keys[key].is_held, true);
        (!was_held).then_some(key)
    }

    /// Frees a key whose call or ticket has ended, and wakes the lanes that waited for it.
    pub(super) fn free_key(&mut self, key: KeyRef) {
        debug_assert!(self.keys[key].is_held, "a key is freed once");
        self.keys[key].is_held = false;
        for at in std::mem::take(&mut self.keys[key].waiting) {
            if self.get(at).is_some_and(|lane| matches!(lane.state, LaneState::WaitingForKey)) {
                self.make_ready(at);
            }
        }
        self.keys.remove_if_unused(key);
    }

    /// Starts a drain: lanes that wait for a retry or an operator drop all their messages,
    /// including those that arrive later. Lanes that wait for a rate limit or for crash isolation
    /// keep their timers.
    pub(super) fn discard_blocked(&mut self) {
        self.timers.retain(|_, at| self.lanes[at.slot].is_throttled_or_isolated());
        for (_, lane) in &mut self.lanes {
            let waits =
                matches!(lane.state, LaneState::Blocked(Wait::Timer { .. } | Wait::Refused));
            if waits && !lane.is_throttled_or_isolated() {
                if let Some(head) = lane.head.take() {
                    lane.rest.discard(*head);
                }
                lane.enter(LaneState::Blocked(Wait::Stop));
            }
        }
    }

    /// Drops the lanes of an epoch, whose messages stay unfinished. Messages that await the
    /// listener's commit are kept while their lane has a running call, because that call may commit
    /// them.
    pub(super) fn drop_epoch(&mut self, epoch: u64) {
        let ended = self.lanes.iter().filter(|(_, lane)| lane.epoch == epoch);
        for slot in ended.map(|(slot, _)| slot).collect::<Vec<_>>() {
            let lane = &mut self.lanes[slot];
            lane.head = None;
            lane.rest = Waiting::default();
            self.keys[lane.key].waiting.retain(|at| at.epoch != epoch);
            if !matches!(lane.state, LaneState::Running) || lane.kept.is_empty() {
                self.remove(LaneRef { epoch, slot });
            }
        }
        self.ready.retain(|at| at.epoch != epoch);
        self.timers.retain(|_, at| at.epoch != epoch);
        self.isolated.retain(|(of, _), _| *of != epoch);
    }
}
