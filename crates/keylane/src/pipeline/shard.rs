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
//! 1. A message enters a call only when nothing of its lane is held back ([`Lanes::blocking`]), or as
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
use smallvec::SmallVec;

mod admit;
mod call;
mod census;
mod control;
mod cut;
mod fill;
mod handover;
mod held;
mod inspect;
mod keys;
mod lane;
mod no_listener;
mod pace;
mod parked;
mod progress;
pub(crate) mod retry;
mod review;
mod schedule;
mod settle;
mod stats;
mod verdict;
mod waiting;

pub(crate) use call::Call;
pub(crate) use census::Census;
pub(crate) use cut::HANGS;
pub(crate) use inspect::{Found, Postponed, Watched};
pub(crate) use parked::{Backlogs, Sweep};
pub(crate) use schedule::{Driver, Next};
pub(crate) use stats::{ShardStats, latencies, micros};
pub(crate) use verdict::{Verdict, Verdicts};
pub(crate) use waiting::{OVERHEAD, SpillPlan};

use self::admit::ShardFlow;
use self::cut::Cut;
use self::held::Held;
use self::keys::KeyRef;
use self::lane::{Lanes, Letter};
use self::no_listener::NoListener;
use self::pace::Pace;
use self::retry::Random;
use super::flow::admission::Flow;
use super::shared::chunk::{Chunk, LaneId};
use super::shared::effects::{Effects, LetterId};
use crate::config::{Config, FailurePolicy, Refused};
use crate::listener::Factory;
use crate::outcome::TicketId;
use crate::telemetry::HotKeys;

/// The shortest and the longest time between two sweeps that copy waiting messages of an async listener
/// out of their fetch buffers.
const DETACH_AFTER: Duration = Duration::from_millis(50);
const DETACH_AFTER_MAX: Duration = Duration::from_secs(1);

/// How many messages a shard with a burst takes from its channel before each call.
const BURST_INTAKE: usize = 1_024;

/// The options that a shard needs.
#[derive(Debug, Clone)]
pub(crate) struct ShardSettings {
    pub(crate) index: usize,
    pub(crate) batch_max: usize,
    /// The listener handles one message at a time: how many a call gets is ours to decide.
    pub(crate) per_message: bool,
    /// The listener is async.
    pub(crate) has_futures: bool,
    /// A batch has at most one message of each lane.
    pub(crate) distinct_keys: bool,
    /// Parked messages leave the working window.
    pub(crate) parks: bool,
    /// Other threads steal its work during long calls.
    pub(crate) is_helped: bool,
    pub(crate) linger: Duration,
    pub(crate) failure: FailurePolicy,
    pub(crate) refused: Refused,
    pub(crate) has_sink: bool,
    pub(crate) hide_keys: bool,
    /// A call gets messages of one lane only, and only neighbours: a message of another lane ends
    /// the call.
    pub(crate) one_lane: bool,
    pub(crate) seed: u64,
    pub(crate) flow: Option<Arc<Flow>>,
}

impl ShardSettings {
    pub(crate) fn new(config: &Config, index: usize, has_sink: bool, factory: &Factory) -> Self {
        // Each message may leave a ticket, and each ticket needs a permit of its own. Flow control
        // admits and times each message.
        let may_defer = factory.permits.is_some() && factory.futures.is_none();
        let is_single = factory.per_message && (may_defer || factory.flow.is_some());
        Self {
            index,
            batch_max: if is_single { 1 } else { config.batch_max },
            per_message: factory.per_message,
            has_futures: factory.futures.is_some(),
            distinct_keys: config.batch_distinct_keys && !factory.per_message,
            parks: config.parks(),
            is_helped: false,
            linger: config.linger,
            failure: config.failure,
            refused: config.refused,
            has_sink,
            hide_keys: config.hide_keys,
            one_lane: factory.one_lane,
            seed: config.seed.wrapping_add(index as u64),
            flow: factory.flow.clone(),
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
    /// The last call was a redelivery from a lane: pending messages come before lanes now.
    pending_first: bool,
    /// Messages that a call gave back without an answer.
    front: VecDeque<Held>,
    lanes: Lanes,
    running: Slab<Running>,
    /// The place in `running` of the call that began last, while its keys are not held.
    latest: Option<usize>,
    /// The remainder of the call that is being cut.
    going_on: Option<Arc<Call>>,
    /// Calls that were cut and whose runner has not noticed yet, by number.
    cut: HashMap<u64, Cut>,
    /// Consecutive async calls that were chosen while a busy key was ready.
    busy_calls: u64,
    /// A burst of one key has arrived, so all messages pass through their lanes.
    has_burst: bool,
    streak: parked::Streak,
    /// The keys that the call being filled holds already.
    claimed: SmallVec<[KeyRef; 2]>,
    /// When waiting messages were last checked for their age, and the turnover at that time.
    aged: Option<(Instant, u64)>,
    pub(crate) driver: Driver,
    pace: Pace,
    flow: Option<Box<ShardFlow>>,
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
    /// The keys that it holds.
    keys: SmallVec<[KeyRef; 2]>,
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
    /// The key that a ticket holds.
    key: Option<KeyRef>,
    /// Why it is given up, where the answer is the dead-letter sink's.
    letter: Option<Letter>,
}

impl Shard {
    pub(crate) fn new(settings: ShardSettings) -> Self {
        Self {
            random: Random::new(settings.seed),
            pace: Pace::new(settings.per_message, settings.batch_max),
            flow: settings.flow.as_ref().map(ShardFlow::new),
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
            busy_calls: 0,
            has_burst: false,
            streak: parked::Streak::default(),
            claimed: SmallVec::new(),
            aged: None,
            driver: Driver::default(),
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

    /// Copies messages that have waited for a while out of their fetch buffers. With an async listener
    /// nearly every message waits briefly, so they are not copied on arrival.
    ///
    /// A copy frees only the finished messages of a buffer, so it waits for the next
    /// [`turnover`](super::shared::Shared::turnover). A backlog that keeps moving is then never copied.
    pub(crate) fn detach_aged(&mut self, now: Instant, turnover: u64) {
        let is_due = |(at, seen): (Instant, u64)| {
            now >= at + if seen == turnover { DETACH_AFTER_MAX } else { DETACH_AFTER }
        };
        if !self.settings.has_futures || !self.aged.is_none_or(is_due) {
            return;
        }
        self.aged = Some((now, turnover));
        self.lanes.age();
        let aged =
            self.pending.iter_mut().take_while(|chunk| chunk.pulled_at + DETACH_AFTER <= now);
        aged.for_each(Chunk::detach);
    }

    /// The number of messages that the next call still has room for.
    pub(crate) fn room(&self) -> usize {
        let wanted = if self.has_burst {
            BURST_INTAKE.max(self.pace.messages())
        } else {
            self.pace.messages()
        };
        wanted.saturating_sub(self.pending_messages)
    }

    /// Returns whether its calls take so long, on average, that others should take over meanwhile.
    pub(crate) fn is_slow(&self) -> bool {
        self.pace.is_slow()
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
        let awaited = Awaited { lane, held, since: now, key: None, letter: Some(letter) };
        self.awaited.insert(AwaitedId::Letter(id), awaited);
    }

    /// Drops what an epoch that has ended holds back here, and has the listener told. (Its pending
    /// messages are dropped when their turn comes.)
    pub(crate) fn end_epoch(&mut self, epoch: u64, queue: QueueId) {
        self.lanes.drop_epoch(epoch);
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
            && !self.lanes.has_unscheduled()
            && self.awaited.is_empty()
            && !self.lanes.has_throttled()
    }
}

#[cfg(test)]
mod tests;
