//! One shard: the messages that wait for one thread, and what is held back among them. A state
//! machine without thread, clock or I/O: [`offer`](Shard::offer) chunks, ask for the
//! [`next_call`](Shard::next_call), run it anywhere, [`settle`](Shard::settle) it.
//!
//! ```text
//! offer ─► pending ──────────────┐
//!            │ lane held back    ▼
//!            ▼                  call ─► done: bits in the page, budget given back
//!          lanes ── due, ready ─►│  └─► failed: its lane, until it is due
//!       returned ── redelivery ─►┘  └─► ticket, dead letter: outside, until they report
//! ```
//!
//! [`Intake`], [`Lanes`], [`InFlight`] and [`Scheduler`] own the state, and
//! [`disposition::decide`] says what follows a result. The shard moves messages between them.
//!
//! | module | job |
//! | --- | --- |
//! | [`intake`] | messages from the channel, and those that a call has returned |
//! | [`schedule`], [`scheduler`], [`pace`] | whether a call starts; whose turn it is; its size |
//! | [`fill`], [`clearance`], [`call`] | chooses a call's messages; whether one may run; the call |
//! | [`in_flight`], [`cut`] | running calls, tickets and dead letters; frees the rest of a call that hangs |
//! | [`verdict`], [`settle`] | the listener's results; sets the bits of finished messages |
//! | [`disposition`], [`dispose`], [`retry`] | what follows a failure; carries that out; backoff |
//! | [`split`] | the parts in which a failed batch returns |
//! | [`lane`], [`keys`], [`waiting`], [`held`] | the messages that wait behind their key |
//!
//! Optional features and reports:
//!
//! | module | job |
//! | --- | --- |
//! | [`parked`], [`census`], [`level`] | unfinished messages, for the budget, commits and levelling |
//! | [`admit`], [`review`], [`refusals`], [`tickets`] | flow control before and after a call |
//! | [`tenants`], [`by_tenant`], [`arrival_order`], [`billing`] | tenants |
//! | [`newest`], [`crashes`], [`handover`] | newest per key; crash isolation; concurrent mode's hung threads |
//! | [`history`] | the age of failures across epochs |
//! | [`hooks`], [`no_listener`] | listener instances |
//! | [`control`], [`mod@matches`], [`inspect`], [`progress`], [`stats`] | operators, health and metrics |
//!
//! Why order holds (G1): the messages of a lane stand, from oldest to newest, in *a call, ticket or
//! letter*, then in *returned*, then in *the lane*, then in *one tenant's backlog*, then in *pending*;
//! each step takes the oldest of the earlier place first:
//!
//! 1. A message enters a call only when nothing of its lane is held back ([`Lanes::blocking`]), or as
//!    the first of its lane. While a lane exists, returned and pending messages are parked at its
//!    end.
//! 2. Returned messages leave before pending ones, which are newer.
//! 3. In a call, a message is not looked at (or its answer ignored) when an earlier one of its lane
//!    was not finished: [`Verdicts`].
//! 4. A key is in one call, ticket or letter at a time, whichever queue or epoch its messages belong
//!    to (G2): a ticket holds its key until it is settled, and before a second call begins, those
//!    that run hold theirs until they return. What a call gives back therefore finds its lane held,
//!    or absent, and never called past.
//!
//! Why nothing is forgotten (G3): a message leaves this module by a set bit, or because its epoch
//! has ended or the shard drains; then its bit stays clear and the watermark below it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use keylane_source::QueueId;

mod admit;
mod arrival_order;
mod billing;
mod by_tenant;
mod call;
mod census;
mod clearance;
mod control;
mod crashes;
mod cut;
mod dispose;
mod disposition;
mod fill;
mod handover;
mod held;
mod history;
mod hooks;
mod in_flight;
mod inspect;
mod intake;
mod keys;
mod lane;
mod level;
mod matches;
mod newest;
mod no_listener;
mod pace;
mod parked;
mod progress;
mod refusals;
pub(crate) mod retry;
mod review;
mod schedule;
mod scheduler;
mod settle;
mod split;
mod stats;
mod tenants;
mod tickets;
mod verdict;
mod waiting;

pub(crate) use call::Call;
pub(crate) use census::Census;
pub(crate) use cut::HANGS;
pub(crate) use inspect::{Found, Postponed, Retries, TenantLoads, Watched};
pub(crate) use level::{Grace, NOTICE, Survey};
pub(crate) use parked::{Backlogs, Sweep};
pub(crate) use schedule::{Driver, Next};
pub(crate) use split::ONE_BY_ONE_MAX;
pub(crate) use stats::{ShardStats, latencies, micros};
pub(crate) use verdict::{Verdict, Verdicts};
pub(crate) use waiting::{OVERHEAD, SpillPlan};

use self::admit::ShardFlow;
use self::hooks::Hooks;
use self::in_flight::InFlight;
use self::intake::Intake;
use self::lane::Lanes;
use self::no_listener::NoListener;
use self::pace::Pace;
use self::retry::Random;
use self::scheduler::Scheduler;
use self::split::Splitter;
use self::tenants::TenantQueues;
use self::tickets::TicketPermits;
use super::flow::admission::Flow;
use super::shared::chunk::Chunk;
use super::shared::effects::Effects;
use crate::config::{FailurePolicy, Refused};
use crate::telemetry::HotKeys;

/// The options that a shard needs.
#[derive(Debug, Clone)]
pub(crate) struct ShardSettings {
    pub(crate) index: usize,
    pub(crate) batch_max: usize,
    /// The listener handles one message at a time: how many a call gets is ours to decide.
    pub(crate) per_message: bool,
    /// The listener is async.
    pub(crate) has_futures: bool,
    /// The listener is an instance that may keep state about the queues that it has seen.
    pub(crate) has_hooks: bool,
    /// A batch has at most one message of each lane.
    pub(crate) distinct_keys: bool,
    /// Parked messages leave the working window.
    pub(crate) parks: bool,
    /// A waiting state is replaced by the next one of its key.
    pub(crate) newest_per_key: bool,
    /// Other threads steal its work during long calls.
    pub(crate) is_stealable: bool,
    pub(crate) linger: Duration,
    /// With this many running calls, a partial batch lingers even if `linger` is zero.
    pub(crate) crowded_from: usize,
    pub(crate) failure: FailurePolicy,
    pub(crate) refused: Refused,
    pub(crate) has_sink: bool,
    pub(crate) hide_keys: bool,
    /// A call gets messages of one lane only.
    pub(crate) one_lane: bool,
    /// Such a call may take messages of its key that are not consecutive.
    pub(crate) gathers_keys: bool,
    pub(crate) seed: u64,
    pub(crate) flow: Option<Arc<Flow>>,
}

/// The state machine of one shard.
#[derive(Debug)]
pub(crate) struct Shard {
    settings: ShardSettings,
    intake: Intake,
    lanes: Lanes,
    in_flight: InFlight,
    scheduler: Scheduler,
    splitter: Splitter,
    flow: Option<Box<ShardFlow>>,
    tenants: Option<Box<TenantQueues>>,
    pub(crate) driver: Driver,
    hooks: Hooks,
    ticket_permits: TicketPermits,
    draining: bool,
    /// The listener's factory has failed.
    no_listener: Option<NoListener>,
    random: Random,
    hot_keys: HotKeys,
    stats: ShardStats,
}

impl Shard {
    pub(crate) fn new(settings: ShardSettings) -> Self {
        Self {
            intake: Intake::default(),
            lanes: Lanes::default(),
            in_flight: InFlight::default(),
            scheduler: Scheduler::new(
                Pace::new(settings.per_message, settings.batch_max),
                settings.newest_per_key,
            ),
            flow: settings.flow.as_ref().map(|flow| ShardFlow::new(flow, settings.index)),
            tenants: settings
                .flow
                .as_ref()
                .and_then(|it| it.tenants.as_ref())
                .map(|_| Box::default()),
            splitter: Splitter::new(settings.batch_max),
            driver: Driver::default(),
            hooks: Hooks::default(),
            ticket_permits: TicketPermits::default(),
            draining: false,
            no_listener: None,
            random: Random::new(settings.seed),
            hot_keys: HotKeys::default(),
            stats: ShardStats::default(),
            settings,
        }
    }

    /// Takes messages in.
    pub(crate) fn offer(&mut self, chunk: Chunk) {
        self.intake.offer(chunk);
    }

    /// Copies the pending messages out of their fetch buffers.
    pub(crate) fn detach_pending(&mut self) {
        self.intake.detach();
    }

    /// Copies messages that have waited for a while out of their fetch buffers. With an async listener
    /// nearly every message waits briefly, so they are not copied on arrival.
    pub(crate) fn detach_aged(&mut self, now: Instant, turnover: u64) {
        if self.settings.has_futures && self.intake.age(now, turnover) {
            self.lanes.age();
            self.tenants.iter_mut().for_each(|tenants| tenants.age());
        }
    }

    /// The number of messages that the next call still has room for.
    pub(crate) fn room(&self) -> usize {
        if self.tenants.is_some() {
            return usize::MAX; // Another tenant's message may be the last one in the channel.
        }
        self.scheduler.intake().saturating_sub(self.intake.pending_messages())
    }

    /// Returns whether its calls take so long, on average, that others should take over meanwhile.
    pub(crate) fn is_slow(&self) -> bool {
        self.scheduler.pace().is_slow()
    }

    /// The expected duration of the next call.
    pub(crate) fn typical_call(&self) -> Duration {
        self.scheduler.pace().typical_call()
    }

    /// Since when its oldest new message has been waiting, at most.
    pub(crate) fn waiting_since(&self, in_channel: usize) -> Option<Instant> {
        let next = self.scheduler.gathers().then(|| self.lanes.oldest_ready()?.pulled_at);
        next.flatten().or_else(|| self.intake.waiting_since(in_channel))
    }

    /// Returns whether a key with a backlog, or a retry, is ready for its next call.
    pub(crate) fn has_ready_lane(&self) -> bool {
        if self.scheduler.gathers() { self.lanes.has_busy() } else { self.lanes.has_ready() }
    }

    /// Drops what an epoch that has ended holds back here, and has the listener told.
    pub(crate) fn end_epoch(&mut self, epoch: u64, queue: QueueId) {
        self.lanes.drop_epoch(epoch);
        self.intake.drop_epoch(epoch);
        self.tenants.iter_mut().for_each(|tenants| tenants.drop_epoch(epoch));
        self.hooks.end_epoch(epoch, queue);
    }

    /// The next queue whose end the listener has to be told of. The hook for the previous one has
    /// returned.
    pub(crate) fn next_revoked(&mut self) -> Option<QueueId> {
        self.hooks.next()
    }

    /// Returns whether a listener that has seen this queue has yet to return from `on_revoked`.
    pub(crate) fn owes_hook(&self, queue: QueueId) -> bool {
        self.hooks.owes(queue)
    }

    /// Returns whether its listener is an instance with hooks, whose factory has not failed.
    pub(crate) fn has_instance(&self) -> bool {
        self.settings.has_hooks && self.no_listener.is_none()
    }

    /// From now on what fails or waits is dropped, not tried again: the consumer stops.
    pub(crate) fn drain(&mut self) {
        self.draining = true;
        self.lanes.stop_waiting();
        self.tenants.iter_mut().for_each(|tenants| tenants.allow_all());
    }

    /// Returns whether the consumer stops.
    pub(crate) fn is_draining(&self) -> bool {
        self.draining
    }

    /// Returns whether nothing is left to call or to wait for.
    pub(crate) fn is_drained(&self) -> bool {
        !self.is_busy()
            && !self.has_callable()
            && !self.lanes.has_unscheduled()
            && !self.lanes.has_throttled()
            && self.tenants.as_ref().is_none_or(|tenants| !tenants.delays_drain())
    }

    /// Returns whether a message may be ready for a call.
    fn has_callable(&self) -> bool {
        !self.intake.is_empty()
            || self.lanes.has_ready()
            || self.tenants.as_ref().is_some_and(|it| it.has_runnable())
    }
}

#[cfg(test)]
mod tests;
