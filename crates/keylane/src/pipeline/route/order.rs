//! Decides the shard and the lane of each message. This is the only module that acts on the
//! ordering mode.
//!
//! A *shard* is a worker's share of the messages. A *lane* is the unit of ordering within a shard:
//! its messages are processed in offset order, and a message that blocks holds up the rest of its
//! lane.
//!
//! | | key-sharded | queue-locked | concurrent |
//! | --- | --- | --- | --- |
//! | shards | N, for the life of the consumer | one per queue | N, for the life of the consumer |
//! | run by | a thread each | tasks on a pool of N threads | a thread each |
//! | a message goes to | its key's shard | its queue's shard | the channel that all share |
//! | its lane | its routing key | its queue | itself |
//!
//! The [`Route`] assigned here determines a message's lane. All downstream code (shards, tracker,
//! retries, commits, shutdown) is the same in every mode.

use std::sync::Arc;
use std::time::Duration;

use keylane_source::Message;
use rayon::ThreadPool;

use super::router::{Reader, Recipient};
use crate::config::{Config, Mode};
use crate::listener::Factory;
use crate::pipeline::execute::cell::{RunsOn, ShardCell};
use crate::pipeline::execute::idle::Idle;
use crate::pipeline::execute::owner::Owner;
use crate::pipeline::execute::parker::Parker;
use crate::pipeline::execute::pool::{Submit, Task};
use crate::pipeline::execute::steal::Stealer;
use crate::pipeline::execute::thread::Sharing;
use crate::pipeline::execute::worker::Worker;
use crate::pipeline::flow::admission::Flow;
use crate::pipeline::shard::{KeyCalls, Shard, ShardSettings};
use crate::pipeline::shared::Shared;
use crate::pipeline::shared::chunk::{Route, Target};
use crate::pipeline::shared::mailbox::Mailbox;
use crate::time::Clock;

mod keys;
mod parallel;
mod states;
mod tenants;

pub(crate) use parallel::RoutedAhead;
pub(crate) use states::States;

use self::keys::Keys;

/// With more concurrent async batches than this, further batches probably just wait for a
/// connection. Starting them anyway would only divide the messages in flight into smaller batches,
/// and lower throughput.
const OPEN_BATCHES: usize = 128;
const OPEN_BATCHES_PER_SHARD: usize = 8;

/// The routing strategy of the consumer's ordering mode.
pub(crate) enum Order {
    KeySharded(Keys),
    QueueLocked(QueueShards),
    Concurrent,
}

/// A queue's fetched messages that are waiting to be admitted and routed.
pub(crate) trait Admit {
    fn waiting(&self) -> &[Message];

    /// Admits as many messages as the limits allow, and routes each to the result of `target`.
    fn run(&mut self, target: impl FnMut(&Message) -> Target);
}

/// Creates one shard per queue in queue-locked mode.
pub(crate) struct QueueShards {
    pub(crate) pool: Submit,
    pub(crate) config: Arc<Config>,
    pub(crate) has_sink: bool,
    pub(crate) factory: Factory,
    pub(crate) flow: Arc<Flow>,
}

/// The shards and channels that a consumer starts with.
pub(crate) struct Layout {
    /// The shards that have a thread of their own.
    pub(crate) cells: Vec<Arc<ShardCell>>,
    /// How each thread in `cells` shares work with the others.
    pub(crate) sharing: Vec<Sharing>,
    pub(crate) recipients: Vec<Recipient>,
    pub(crate) chunk_max: usize,
}

impl Order {
    /// Creates the strategy for `config.mode`. `pool` must be `Some` if [`needs_pool`] is true.
    pub(crate) fn new(
        config: &Arc<Config>,
        pool: Option<Submit>,
        has_sink: bool,
        factory: &Factory,
        flow: &Arc<Flow>,
    ) -> Self {
        match (config.mode, pool) {
            (Mode::QueueLocked, Some(pool)) => {
                let config = Arc::clone(config);
                let factory = factory.clone();
                let flow = Arc::clone(flow);
                Self::QueueLocked(QueueShards { pool, config, has_sink, factory, flow })
            }
            (Mode::Concurrent, _) => Self::Concurrent,
            (Mode::KeySharded | Mode::QueueLocked, _) => {
                Self::KeySharded(Keys::new(config, factory.is_orderly()))
            }
        }
    }

    /// Returns whether messages have routing keys, and each key's messages finish in order.
    /// `newest_per_key` can supersede a message behind a failing one. An orderly listener's message
    /// can be given up while an earlier one is uncommitted; with `route_by`, the replay that this
    /// causes is accepted, because a corrected function must be detected.
    pub(crate) fn finishes_keys_in_order(&self) -> bool {
        matches!(self, Self::KeySharded(keys) if keys.finishes_in_order)
    }

    /// Returns whether an orderly listener gets the messages by key. It has no outputs.
    pub(crate) fn is_orderly_by_key(&self) -> bool {
        matches!(self, Self::KeySharded(keys) if keys.has_orderly_listener)
    }

    /// Runs `route_by` on this pool from now on, as long as the pool exists.
    pub(crate) fn route_on(&mut self, pool: &Arc<ThreadPool>) {
        if let Self::KeySharded(keys) = self {
            keys.pool = Arc::downgrade(pool);
        }
    }

    /// Admits and routes messages while they fit. The mode is matched once, outside the per-message
    /// loop.
    pub(crate) fn admit(
        &mut self,
        slot: usize,
        admission: &mut impl Admit,
        ahead: &mut RoutedAhead,
        states: Option<&States<'_>>,
    ) {
        if let Self::KeySharded(keys) = self {
            if let Some(first) = admission.waiting().first() {
                keys.begin_queue(first.queue());
            }
            keys.route_ahead(admission.waiting(), ahead);
            if let Some(states) = states {
                return admission
                    .run(|message| states.mark(message, keys.target_from(ahead, message)));
            }
        }
        match self {
            Self::KeySharded(keys) if !ahead.is_empty() || keys.has_tenants() => {
                admission.run(|message| keys.target_from(ahead, message));
            }
            Self::KeySharded(keys) => admission.run(
                #[inline(always)]
                |message| keys.target(message),
            ),
            Self::QueueLocked(_) => {
                admission.run(|_: &Message| Target::new(slot, Route::NoKeyOfQueue))
            }
            Self::Concurrent => admission.run(|_: &Message| Target::new(0, Route::Spread)),
        }
    }

    /// Creates the shard for a newly seen queue in queue-locked mode. Returns `None` in other
    /// modes.
    pub(crate) fn make_shard(&self, slot: usize, shared: &Arc<Shared>) -> Option<Arc<ShardCell>> {
        match self {
            Self::QueueLocked(queues) => Some(queues.make_shard(slot, shared)),
            Self::KeySharded(_) | Self::Concurrent => None,
        }
    }

    /// Returns the shard of a message, given its queue's slot and the outbox that the tracker
    /// recorded. Returns `None` in concurrent mode, where any shard may have the message.
    pub(crate) fn shard_of(&self, slot: usize, outbox: u16) -> Option<usize> {
        match self {
            Self::KeySharded(_) => Some(usize::from(outbox)),
            Self::QueueLocked(_) => Some(slot),
            Self::Concurrent => None,
        }
    }
}

impl QueueShards {
    fn make_shard(&self, slot: usize, shared: &Arc<Shared>) -> Arc<ShardCell> {
        let worker = Worker::new(Arc::clone(shared), self.factory.clone(), Arc::clone(&self.flow));
        let task = Task::new(Arc::clone(&self.pool), worker, self.config.slice);
        let settings = shard_settings(&self.config, slot, self.has_sink, &self.factory, &self.flow);
        Arc::new(ShardCell::new(slot, Shard::new(settings), RunsOn::Pool(Box::new(task))))
    }
}

fn shard_settings(
    config: &Config,
    index: usize,
    has_sink: bool,
    factory: &Factory,
    flow: &Arc<Flow>,
) -> ShardSettings {
    // A limit admits the messages of a single-message listener one by one.
    let is_single = factory.per_message && config.flow.has_limit();
    let has_async_batches = factory.futures.is_some() && !factory.per_message && !factory.one_lane;
    let per_key = KeyCalls { restarts_max: config.restart_on_newer };
    ShardSettings {
        index,
        batch_max: if is_single { 1 } else { config.batch_max },
        per_message: factory.per_message,
        has_futures: factory.futures.is_some(),
        has_hooks: !factory.is_shared && factory.futures.is_none(),
        distinct_keys: config.batch_distinct_keys && !factory.per_message,
        parks: config.parks(),
        newest_per_key: config.newest_per_key.is_some(),
        is_stealable: false,
        // A listener of single messages gains nothing from waiting for a call to fill.
        linger: if factory.per_message { Duration::ZERO } else { config.linger },
        // One topic's running batches must not delay those of an independent topic.
        crowded_from: match has_async_batches && !config.has_independent_topics() {
            true => OPEN_BATCHES.div_ceil(config.shards).max(OPEN_BATCHES_PER_SHARD),
            false => usize::MAX,
        },
        failure: config.failure,
        refused: config.refused,
        has_sink,
        hide_keys: config.hide_keys,
        one_lane: factory.one_lane,
        gathers_keys: factory.one_lane
            && config.mode == Mode::KeySharded
            && config.batch_max > 1
            && config.tenants.is_none(),
        per_key: factory.is_per_key.then_some(per_key),
        has_key_calls: factory.is_per_key || config.has_key_calls(),
        interrupts: config.interrupts(),
        seed: config.seed.wrapping_add(index as u64),
        flow: Arc::clone(flow),
    }
}

/// Returns whether the mode runs its shards on a thread pool.
pub(crate) fn needs_pool(mode: Mode) -> bool {
    mode == Mode::QueueLocked
}

/// Creates the shards and channels that exist from the start.
pub(crate) fn lay_out(
    config: &Config,
    has_sink: bool,
    factory: &Factory,
    flow: &Arc<Flow>,
) -> Layout {
    let now = Clock.now();
    let threads = if needs_pool(config.mode) { 0 } else { config.shards };
    let parkers: Vec<_> = (0..threads).map(|_| Arc::new(Parker::new())).collect();
    let idle = Arc::new(Idle::new(&parkers, now));
    let threaded = |index: usize, settings, mailbox: &Arc<Mailbox>, owner| {
        let mailbox = Arc::clone(mailbox);
        let parker = Arc::clone(&parkers[index]);
        let runs_on = RunsOn::Thread { mailbox, parker, owner };
        Arc::new(ShardCell::new(index, Shard::new(settings), runs_on))
    };
    let mut layout = Layout {
        cells: Vec::new(),
        sharing: Vec::new(),
        recipients: Vec::new(),
        chunk_max: usize::MAX,
    };
    match config.mode {
        Mode::KeySharded => {
            let steals = factory.is_shared && !config.pin_shards && config.shards > 1;
            for index in 0..config.shards {
                let mailbox = Mailbox::new(config.channel_capacity);
                let settings = shard_settings(config, index, has_sink, factory, flow);
                let settings = ShardSettings { is_stealable: steals, ..settings };
                let owner = if factory.futures.is_none() {
                    Some(Owner::new(index, steals.then(|| Arc::clone(&idle)), now))
                } else {
                    None
                };
                let cell = threaded(index, settings, &mailbox, owner);
                layout.cells.push(Arc::clone(&cell));
                layout.recipients.push(Recipient::Mailbox(mailbox, Reader::Owner(cell)));
            }
            let cells: Arc<[_]> = layout.cells.as_slice().into();
            layout.sharing.extend((0..config.shards).map(|index| match steals {
                true => {
                    Sharing::Stealing(Stealer::new(Arc::clone(&idle), Arc::clone(&cells), index))
                }
                false => Sharing::None,
            }));
        }
        Mode::QueueLocked => {}
        Mode::Concurrent => {
            // All threads share one channel with the combined capacity. Chunks are small, so that
            // no thread takes more than it handles in its next call.
            let mailbox = Mailbox::new(config.channel_capacity.saturating_mul(config.shards));
            layout.chunk_max = if factory.per_message { 1 } else { config.batch_max };
            for index in 0..config.shards {
                let mut settings = shard_settings(config, index, has_sink, factory, flow);
                settings.batch_max = layout.chunk_max;
                layout.cells.push(threaded(index, settings, &mailbox, None));
                layout.sharing.push(Sharing::Channel(Arc::clone(&idle)));
            }
            layout.recipients.push(Recipient::Mailbox(mailbox, Reader::Any(idle)));
        }
    }
    layout
}
