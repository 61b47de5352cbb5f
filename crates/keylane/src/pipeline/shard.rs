//! A shard: the state machine that runs the messages of a share of the keys, in order per key.
//!
//! It has no thread, clock or I/O. Its caller, a *worker*, [offers](Shard::offer) chunks of
//! messages, gets the [next call](Shard::next_call), runs that on any thread, and then
//! [settles](Shard::settle) it, which applies the results.
//!
//! - A *call* is a group of messages that is passed to the *listener*, the user's handler.
//! - An *epoch* is one uninterrupted period of consuming a queue (a partition).
//! - A *lane* is one key's messages within one epoch. The shard stores a lane only while some of
//!   them have to wait, for example behind a retry. To *park* a message is to append it to its
//!   lane, which is unrelated to parking a thread.
//! - A *pending* message is new: it has been offered, and is not yet in a call or a lane.
//! - A *returned* message was in a call that did not handle it, and has to be redelivered.
//! - A *ticket* lets the listener report a message's result after its call has returned.
//! - Dead letters are stored by the dead-letter *sink*. Names in the code shorten them to `letter`.
//! - Finishing a message sets its *completion bit*. The source thread reads these bits to advance
//!   the *watermark*, the offset that it commits.
//!
//! ```text
//! offer ─► pending ──────────────┐
//!            │ key is blocked    ▼
//!            ▼                  call ─► finished: sets its bit, releases its budget
//!          lanes ── when ready ─►│  └─► failed: waits in its lane for the retry
//!       returned ── redelivery ─►┘  └─► ticket or dead letter: waits for its result
//! ```
//!
//! [`Intake`], [`Lanes`], [`InFlight`] and [`Scheduler`] own the state, and the shard moves
//! messages between them. A message's [failure state](super::shared::failure) decides whether it is
//! retried, and [`settle::disposition::decide`] applies the policy and the epoch's phase.
//!
//! Three folders hold what the shard does with them:
//!
//! | folder | job |
//! | --- | --- |
//! | [`fill`] | decides whether a call starts now, admits it, and chooses its messages |
//! | [`settle`] | applies the listener's [verdicts](verdict), and decides what follows a failure |
//! | [`inspect`] | reports on the messages, and applies operators' actions and the budget's sweeps |
//!
//! The other modules are the parts:
//!
//! | module | job |
//! | --- | --- |
//! | [`intake`] | pending and returned messages |
//! | [`scheduler`], [`pace`] | whether lanes or pending messages go first; the size of a call |
//! | [`call`], [`progress`], [`in_flight`] | one call; all running calls, open tickets and dead letters |
//! | [`verdict`], [`resolution`] | the results of a call; the final result of one message |
//! | [`lane`], [`keys`], [`waiting`], [`held`] | the messages that wait behind their key |
//! | [`tenants`], [`billing`] | each tenant's backlog and usage |
//! | [`hooks`], [`no_listener`] | the listener's hooks; failures of its factory |
//! | [`settings`], [`stats`] | options; metrics |
//!
//! # Ordering (guarantee G1)
//!
//! From oldest to newest, the unfinished messages of a lane are: *in flight* (in a call, a ticket
//! or a dead letter), *returned*, *parked in the lane*, *in one tenant's backlog*, and *pending*.
//! Every step preserves this order:
//!
//! 1. A message enters a call only if its lane is not blocked ([`Lanes::blocking`]), or if it is
//!    the first message of that lane. While a lane is stored, its returned and pending messages are
//!    parked at its end.
//! 2. Returned messages are taken before pending ones, which are newer.
//! 3. Within a call, once a message is left unfinished, the later messages of its lane are not
//!    delivered, or their results are ignored. See [`Verdicts`].
//! 4. A key is in only one call or ticket at a time, whichever queue or epoch its messages belong
//!    to (guarantee G2). To ensure that, a key can be *held* (locked), which keeps its other
//!    messages out of calls. A ticket holds its key until it is settled. A call that runs alone
//!    needs no such lock, so its keys are held only when a second call is about to start, and stay
//!    held until the first call ends. A dead letter in flight blocks its own lane. So if a call
//!    leaves a message unfinished, no later message of that lane can have started in another call.
//!
//! # At-least-once delivery (guarantee G3)
//!
//! A message leaves the shard in one of two ways. Either it is finished and its completion bit is
//! set, or it is dropped because its epoch has ended or the shard is draining. A dropped message's
//! bit stays clear, so the watermark cannot pass it.

use std::task::Waker;
use std::time::{Duration, Instant};

use keylane_source::QueueId;

mod billing;
mod call;
mod fill;
mod held;
mod hooks;
mod in_flight;
mod inspect;
mod intake;
mod keys;
mod lane;
mod no_listener;
mod pace;
mod progress;
mod resolution;
mod scheduler;
mod settings;
mod settle;
mod stats;
mod tenants;
mod verdict;
mod waiting;

pub(crate) use call::{Call, RunCursor};
pub(crate) use fill::cut::CUT_AFTER;
pub(crate) use fill::next_call::{Driver, Next};
pub(crate) use inspect::census::Census;
pub(crate) use inspect::level::{CANCEL_GRACE, Grace, LevelScan};
pub(crate) use inspect::parked::{Backlogs, Sweep};
pub(crate) use inspect::reports::{CallSnapshot, Postponed, Retries};
pub(crate) use inspect::{Found, TenantLoads};
pub(crate) use resolution::{Reply, Resolution};
pub(crate) use settings::{KeyCalls, ShardSettings};
pub(crate) use settle::split::ONE_BY_ONE_MAX;
pub(crate) use stats::{ShardStats, latencies, micros};
pub(crate) use verdict::{Verdict, Verdicts};
pub(crate) use waiting::{OVERHEAD, SpillPlan};

use self::fill::admit::ShardFlow;
use self::hooks::Hooks;
use self::in_flight::InFlight;
use self::intake::Intake;
use self::lane::Lanes;
use self::no_listener::NoListener;
use self::pace::Pace;
use self::retry::Random;
use self::scheduler::Scheduler;
use self::settle::split::Splitter;
use self::settle::tickets::TicketPermits;
use self::tenants::TenantQueues;
use super::shared::chunk::Chunk;
use super::shared::effects::Effects;
pub(crate) use super::shared::failure::retry;
use crate::telemetry::HotKeys;

/// The state machine of one shard.
#[derive(Debug)]
pub(crate) struct Shard {
    settings: ShardSettings,
    intake: Intake,
    lanes: Lanes,
    in_flight: InFlight,
    scheduler: Scheduler,
    splitter: Splitter,
    flow: ShardFlow,
    tenants: Option<Box<TenantQueues>>,
    /// The timer and the permit that the shard's thread or pool task is already waiting for. Async
    /// tasks check this to avoid needless wake-ups.
    pub(crate) driver: Driver,
    pub(crate) hooks: Hooks,
    pub(crate) ticket_permits: TicketPermits,
    /// The tasks to wake once the mutex is released, because their calls were interrupted.
    interrupted_tasks: Vec<Waker>,
    draining: bool,
    /// Set while there is no listener because its factory has failed.
    no_listener: Option<NoListener>,
    random: Random,
    hot_keys: HotKeys,
    stats: ShardStats,
}

impl Shard {
    pub(crate) fn new(settings: ShardSettings) -> Self {
        let has_tenants = settings.flow.tenants.is_some();
        Self {
            intake: Intake::default(),
            lanes: Lanes::new(!settings.flow.independent.is_empty()),
            in_flight: InFlight::default(),
            scheduler: Scheduler::new(
                Pace::new(settings.per_message, settings.batch_max),
                settings.newest_per_key || settings.has_key_calls,
            ),
            flow: ShardFlow::new(&settings.flow, settings.index),
            tenants: has_tenants.then(Box::default),
            splitter: Splitter::new(settings.batch_max),
            driver: Driver::default(),
            hooks: Hooks::default(),
            ticket_permits: TicketPermits::default(),
            interrupted_tasks: Vec::new(),
            draining: false,
            no_listener: None,
            random: Random::new(settings.seed),
            hot_keys: HotKeys::default(),
            stats: ShardStats::default(),
            settings,
        }
    }

    pub(crate) fn in_flight(&self) -> &InFlight {
        &self.in_flight
    }

    /// Wakes the lane of a message that waits for crash isolation to let it run.
    pub(crate) fn wake_at_turnstile(&mut self, epoch: u64, offset: u64) {
        self.lanes.wake_isolated(epoch, offset);
    }

    /// Appends a chunk to the pending messages.
    pub(crate) fn offer(&mut self, chunk: Chunk) {
        if self.settings.interrupts {
            self.interrupt_for(&chunk);
        }
        self.intake.offer(chunk);
    }

    /// Copies the pending messages out of their fetch buffers.
    pub(crate) fn detach_pending(&mut self) {
        self.intake.detach();
    }

    /// Copies messages that have waited for a while out of their fetch buffers. With an async
    /// listener nearly every message waits briefly, so they are not copied on arrival. `turnover`
    /// counts how many quarters of the byte budget have finished so far. The copying is more
    /// frequent while that count rises, because copying then frees more memory.
    pub(crate) fn detach_aged(&mut self, now: Instant, turnover: u64) {
        if !self.settings.has_futures {
            return;
        }
        let is_due = self.intake.age(now, turnover);
        if is_due {
            self.lanes.age();
            if let Some(tenants) = &mut self.tenants {
                tenants.age();
            }
        }
    }

    /// Returns how many more messages the shard wants from its channel before the next call.
    pub(crate) fn room(&self) -> usize {
        if self.tenants.is_some() {
            return usize::MAX; // Another tenant's message may be the last one in the channel.
        }
        self.scheduler.intake().saturating_sub(self.intake.pending_messages())
    }

    /// Returns whether the shard's calls are slow on average. While a slow call runs, other threads
    /// should steal the shard's remaining work.
    pub(crate) fn is_slow(&self) -> bool {
        self.scheduler.pace().is_slow()
    }

    /// Returns the expected duration of the next call.
    pub(crate) fn typical_call(&self) -> Duration {
        self.scheduler.pace().typical_call()
    }

    /// Returns whether a key with waiting messages, or a retry, is ready for its next call.
    pub(crate) fn has_ready_lane(&self) -> bool {
        if self.scheduler.gathers() { self.lanes.has_busy() } else { self.lanes.has_ready() }
    }

    /// Drops the waiting messages of an epoch that has ended, and schedules the listener's
    /// `on_revoked` hook.
    pub(crate) fn end_epoch(&mut self, epoch: u64, queue: QueueId) {
        self.lanes.drop_epoch(epoch);
        self.intake.drop_epoch(epoch);
        if let Some(tenants) = &mut self.tenants {
            tenants.drop_epoch(epoch);
        }
        self.hooks.end_epoch(epoch, queue);
    }

    /// Returns whether the listener is an instance with hooks, and its factory has not failed.
    pub(crate) fn has_instance(&self) -> bool {
        self.settings.has_hooks && self.no_listener.is_none()
    }

    /// Starts draining for a shutdown. From now on, a message that fails or waits for a retry is
    /// dropped and stays unfinished.
    pub(crate) fn drain(&mut self) {
        self.draining = true;
        self.lanes.discard_blocked();
        if let Some(tenants) = &mut self.tenants {
            tenants.allow_all();
        }
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.draining
    }

    /// Returns whether nothing is left to call or to wait for.
    pub(crate) fn is_drained(&self) -> bool {
        !self.in_flight.is_busy()
            && !self.has_callable()
            && !self.lanes.has_loading_or_purging()
            && !self.lanes.has_throttled()
            && self.tenants.as_ref().is_none_or(|tenants| !tenants.delays_drain())
    }

    /// Returns whether a message may be ready for a call.
    fn has_callable(&self) -> bool {
        !self.intake.is_empty()
            || self.lanes.has_ready()
            || self.tenants.as_ref().is_some_and(|tenants| tenants.has_runnable())
    }
}

#[cfg(test)]
mod tests;
