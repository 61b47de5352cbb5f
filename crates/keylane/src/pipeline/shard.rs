//! One shard: the messages that wait for one thread, and what is held back among them. A state
//! machine without thread, clock or I/O: [`offer`](Shard::offer) chunks, ask for the
//! [`next_call`](Shard::next_call), run it anywhere, [`settle`](Shard::settle) it.
//!
//! ```text
//! offer ─► pending ──────────────┐
//!            │ lane held back    ▼
//!            ▼                  call ─► done: bits in the page, budget given back
//!          lanes ── due, ready ─►│  └─► failed: its lane, until it is due
//!          front ── come again ─►┘  └─► ticket, dead letter: outside, until they report
//! ```
//!
//! Why order holds (G1): the messages of a lane stand, from oldest to newest, in *a call, ticket or
//! letter*, then in *front*, then in *the lane*, then in *pending*; each step takes the oldest of
//! the earlier place first:
//!
//! 1. A message enters a call only when nothing of its lane is held back ([`Lanes::holds`]), or as
//!    the first of its lane. While a lane exists, messages from `front` and `pending` are parked at
//!    its end.
//! 2. `front` is empty before `pending` is looked at, and is filled only when a call returns
//!    messages, which are older than all that is pending.
//! 3. In a call, a message is not looked at (or its answer ignored) when an earlier one of its lane
//!    was not finished: [`Verdicts`].
//! 4. A key is in one call, ticket or letter at a time, whichever queue or epoch its messages belong
//!    to (G2): a ticket holds its key until it is settled, and before a second call begins, those
//!    that run hold theirs until they return. What a call gives back therefore finds its lane held,
//!    or absent, and never called past.
//!
//! Why nothing is forgotten (G3): a message leaves this module by a set bit, or because its epoch
//! has ended or the shard drains; then its bit stays clear and the watermark below it.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use keylane_source::{DeadLetter, QueueId};
use slab::Slab;

mod call;
mod effects;
mod fill;
mod inspect;
mod lane;
mod no_listener;
mod pace;
mod progress;
pub(crate) mod retry;
mod settle;
mod stats;

pub(crate) use call::{Call, Verdict, Verdicts};
pub(crate) use effects::{Effects, LetterId};
pub(crate) use inspect::{Found, Watched};
pub(crate) use stats::{ShardStats, latencies, micros};

use self::lane::{Held, Lanes, Letter};
use self::no_listener::NoListener;
use self::pace::Pace;
use self::retry::Random;
use super::shared::chunk::{Chunk, LaneId};
use crate::config::{Config, FailurePolicy, Refused};
use crate::listener::Factory;
use crate::outcome::TicketId;
use crate::telemetry::HotKeys;

/// The options that a shard needs.
#[derive(Debug, Clone)]
pub(crate) struct ShardSettings {
    pub(crate) index: usize,
    pub(crate) batch_max: usize,
    /// The listener handles one message at a time: how many a call gets is ours to decide.
    pub(crate) per_message: bool,
    /// Futures handle the messages, and one that is not ready at once [goes on alone](Verdict::GoesOn).
    pub(crate) has_futures: bool,
    pub(crate) linger: Duration,
    pub(crate) failure: FailurePolicy,
    pub(crate) refused: Refused,
    pub(crate) has_sink: bool,
    pub(crate) hide_keys: bool,
    /// A call gets messages of one lane only, and only neighbours: a message of another lane ends
    /// the call.
    pub(crate) one_lane: bool,
    pub(crate) seed: u64,
}

impl ShardSettings {
    pub(crate) fn new(config: &Config, index: usize, has_sink: bool, factory: &Factory) -> Self {
        Self {
            index,
            batch_max: config.batch_max,
            per_message: factory.per_message,
            has_futures: factory.per_message && factory.futures.is_some(),
            linger: config.linger,
            failure: config.failure,
            refused: config.refused,
            has_sink,
            hide_keys: config.hide_keys,
            one_lane: factory.one_lane,
            seed: config.seed.wrapping_add(index as u64),
        }
    }
}

/// See the module's description.
#[derive(Debug)]
pub(crate) struct Shard {
    settings: ShardSettings,
    pending: VecDeque<Chunk>,
    pending_messages: usize,
    /// Since when a batch has been waiting to become full.
    lingering_since: Option<Instant>,
    /// The last call was for a lane that has failed: what is pending comes before lanes now.
    pending_first: bool,
    /// Messages that a call gave back without an answer.
    front: VecDeque<Held>,
    lanes: Lanes,
    running: Slab<Running>,
    /// The place in `running` of the call that began last, while its keys are not held.
    latest: Option<usize>,
    /// What a future goes on with, once the other messages of its call are settled.
    going_on: Option<Arc<Call>>,
    /// What a listener goes on with whose call was cut: by the number of that call, the place that the
    /// message had in it, and a call of its own.
    cut: HashMap<u64, (usize, Arc<Call>)>,
    pace: Pace,
    hot_keys: HotKeys,
    calls: u64,
    /// Messages that wait for an answer from outside.
    awaited: HashMap<AwaitedId, Awaited>,
    /// Tickets settled before their call has returned.
    early: HashMap<TicketId, Verdict>,
    letters_made: u64,
    /// Queues whose end the listener has not been told of.
    revoked: VecDeque<QueueId>,
    draining: bool,
    /// The listener's factory has failed.
    no_listener: Option<NoListener>,
    random: Random,
    stats: ShardStats,
}

/// A call that a listener is in.
#[derive(Debug)]
struct Running {
    call: Arc<Call>,
    since: Instant,
}

/// The name of an answer that comes from outside of the shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum AwaitedId {
    Ticket(TicketId),
    /// The dead-letter sink's.
    Letter(LetterId),
}

/// A message that holds its lane until its answer comes.
#[derive(Debug)]
struct Awaited {
    lane: LaneId,
    held: Held,
    since: Instant,
    /// Why it is given up, where the answer is the dead-letter sink's.
    letter: Option<Letter>,
}

/// The next thing to do for the shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Next {
    /// Run the call.
    Call,
    /// Nothing, until something is offered or this time comes.
    Wait(Option<Instant>),
}

impl Shard {
    pub(crate) fn new(settings: ShardSettings) -> Self {
        Self {
            random: Random::new(settings.seed),
            pace: Pace::new(settings.per_message, settings.batch_max),
            settings,
            hot_keys: HotKeys::default(),
            pending: VecDeque::new(),
            pending_messages: 0,
            lingering_since: None,
            pending_first: false,
            front: VecDeque::new(),
            lanes: Lanes::default(),
            running: Slab::new(),
            latest: None,
            going_on: None,
            cut: HashMap::new(),
            calls: 0,
            awaited: HashMap::new(),
            early: HashMap::new(),
            letters_made: 0,
            revoked: VecDeque::new(),
            draining: false,
            no_listener: None,
            stats: ShardStats::default(),
        }
    }

    /// Takes messages in.
    pub(crate) fn offer(&mut self, chunk: Chunk) {
        self.pending_messages += chunk.len();
        self.pending.push_back(chunk);
    }

    /// Has what is pending keep nothing in memory but itself.
    pub(crate) fn detach_pending(&mut self) {
        self.pending.iter_mut().for_each(Chunk::detach);
    }

    /// The number of messages that the next call still has room for.
    pub(crate) fn room(&self) -> usize {
        self.pace.messages().saturating_sub(self.pending_messages)
    }

    /// Returns whether its calls take so long, on average, that others should take over meanwhile.
    pub(crate) fn is_slow(&self) -> bool {
        self.pace.is_slow()
    }

    /// Puts the messages of the next call into `call` and notes that it begins; nobody else may hold
    /// `call`.
    pub(crate) fn next_call(
        &mut self,
        now: Instant,
        call: &mut Arc<Call>,
        out: &mut Effects,
    ) -> Next {
        if let Some(none) = &self.no_listener {
            return Next::Wait(Some(none.until));
        }
        if self.latest.is_some_and(|latest| self.running[latest].call.is_awaited) {
            self.wake_lanes(now, out);
            return Next::Wait(self.lanes.next_due());
        }
        self.hold_running();
        self.wake_lanes(now, out);
        if let Some(until) = self.lingers(now) {
            // A lane's time may come before.
            return Next::Wait(Some(self.lanes.next_due().map_or(until, |due| due.min(until))));
        }
        let filled = Arc::get_mut(call).expect("the last call was settled");
        filled.clear();
        self.fill(now, filled, out);
        while filled.is_empty() && self.lanes.has_ready() {
            // What was pending went to lanes that had nothing to do.
            self.fill(now, filled, out);
        }
        if filled.is_empty() {
            return Next::Wait(self.lanes.next_due());
        }
        self.lingering_since = None;
        self.calls += 1;
        filled.number = self.calls;
        self.stats.began(filled.len());
        filled.place = self.running.vacant_key();
        // To hold the keys of all its messages would cost more than to wait for futures that are ready.
        filled.is_awaited = self.settings.has_futures && !self.is_slow();
        self.latest = Some(filled.place);
        self.running.insert(Running { call: Arc::clone(call), since: now });
        Next::Call
    }

    /// Holds the keys of the call that began last, if it runs: another one may begin. Where one call
    /// at a time runs, this does nothing.
    pub(crate) fn hold_running(&mut self) {
        let Some(latest) = self.latest.take() else { return };
        let call = &self.running[latest].call;
        for index in 0..call.len() {
            self.lanes.hold_key(&call.lane(index).name);
        }
    }

    /// Lanes whose time has come: they may be called, or their letter is sent again.
    fn wake_lanes(&mut self, now: Instant, out: &mut Effects) {
        while let Some(id) = self.lanes.pop_due(now) {
            let Some(lane) = self.lanes.get_mut(&id) else { continue };
            let resending = matches!(lane.state, lane::LaneState::Resending(..));
            if !resending {
                self.lanes.make_ready(&id);
                continue;
            }
            let state = std::mem::replace(&mut lane.state, lane::LaneState::Outside);
            if let (lane::LaneState::Resending(_, letter), Some(held)) = (state, lane.head.take()) {
                self.send_letter(id, held, letter, now, out);
            }
        }
    }

    /// The time until which a batch that is not full waits for more. `None`: it does not wait.
    fn lingers(&mut self, now: Instant) -> Option<Instant> {
        if !self.may_linger() {
            return None;
        }
        let until = *self.lingering_since.get_or_insert(now) + self.settings.linger;
        (now < until).then_some(until)
    }

    fn may_linger(&self) -> bool {
        let full = self.room() == 0;
        let others = !self.front.is_empty() || self.lanes.has_ready();
        let some = self.pending_messages > 0 && !full;
        some && !others && !self.settings.linger.is_zero() && !self.draining
    }

    /// Hands a message to the sink; its lane waits.
    fn send_letter(
        &mut self,
        lane: LaneId,
        held: Held,
        letter: Letter,
        now: Instant,
        out: &mut Effects,
    ) {
        self.letters_made += 1;
        let id = LetterId(self.letters_made);
        let dead = DeadLetter::new(held.message.clone(), held.attempts(), letter.reason.clone());
        out.letters.push((id, dead));
        self.lanes.entry(&lane).state = lane::LaneState::Outside;
        let awaited = Awaited { lane, held, since: now, letter: Some(letter) };
        self.awaited.insert(AwaitedId::Letter(id), awaited);
    }

    /// Drops what an epoch that has ended holds back here, and has the listener told. (Its pending
    /// messages are dropped when their turn comes.)
    pub(crate) fn end_epoch(&mut self, epoch: u64, queue: QueueId) {
        self.lanes.drop_where(|id| id.epoch == epoch);
        self.front.retain(|held| held.epoch.number != epoch);
        self.revoked.push_back(queue);
    }

    /// The next queue whose end the listener has to be told of.
    pub(crate) fn next_revoked(&mut self) -> Option<QueueId> {
        self.revoked.pop_front()
    }

    /// From now on what fails or waits is dropped, not tried again: the consumer stops.
    pub(crate) fn drain(&mut self) {
        self.draining = true;
        self.lanes.stop_waiting();
    }

    /// The time at which the shard has something to call, even if nothing more is offered.
    pub(crate) fn next_due(&self) -> Option<Instant> {
        let since = self.lingering_since.filter(|_| self.may_linger());
        let full = since.map(|since| since + self.settings.linger);
        full.into_iter().chain(self.lanes.next_due()).min()
    }

    /// Returns whether the shard has to be looked at now: it has something to call, or to tell its
    /// listener. `until` is the time until which the last look found nothing to do.
    pub(crate) fn has_work(&self, now: Instant, until: Option<Instant>) -> bool {
        let sooner = |due| until.is_none_or(|until| due < until);
        if let Some(none) = &self.no_listener {
            return sooner(none.until);
        }
        if self.lanes.next_due().is_some_and(sooner) {
            return true;
        }
        let since = self.lingering_since.filter(|_| self.may_linger());
        let lingers = since.is_some_and(|since| now < since + self.settings.linger);
        (!self.pending.is_empty() && !lingers)
            || !self.front.is_empty()
            || self.lanes.has_ready()
            || !self.revoked.is_empty()
    }

    /// The call that a future goes on with, after [`Verdict::GoesOn`].
    pub(crate) fn take_going_on(&mut self) -> Option<Arc<Call>> {
        self.going_on.take()
    }

    /// Returns whether the consumer stops.
    pub(crate) fn is_draining(&self) -> bool {
        self.draining
    }

    /// Returns whether nothing is left to call or to wait for.
    pub(crate) fn is_drained(&self) -> bool {
        self.running.is_empty()
            && self.pending.is_empty()
            && self.front.is_empty()
            && !self.lanes.has_ready()
            && self.awaited.is_empty()
    }
}

#[cfg(test)]
mod tests;
