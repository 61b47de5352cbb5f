//! Checks stops and revocations. Hooks must be awaited, and redeliveries must be counted correctly.
//! During *levelling*, which finishes the messages below the highest started offset, no call may
//! start above that offset. Also tracks the tickets that the engine ends by itself.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

use keylane_source::{Message, Offset, QueueId};
use keylane_testkit::guarantee::{Lane, MemberId, Outcome};
use parking_lot::Mutex;

use super::Simulation;
use super::outputs::{listed_hash, lists};
use super::plan::{MS, Plan, SECOND};
use super::process::Process;
use super::random::Random;
use super::world::{Item, World};
use crate::config::Setting;
use crate::observer::Event;
use crate::pipeline::pull::commit::Ahead;
use crate::pipeline::pull::queues::Queues as EngineQueues;
use crate::pipeline::shared::tenant::stable_hash;
use crate::report::StopReport;

type Queues = Mutex<BTreeSet<QueueId>>;

/// The queues for which a listener instance has cached state, which it flushes in `on_revoked`.
pub(super) struct Cache(Arc<Queues>);

impl Cache {
    pub(super) fn add(&self, messages: &[Message]) {
        self.0.lock().extend(messages.iter().map(Message::queue));
    }

    pub(super) fn flush(&self, queue: QueueId) {
        self.0.lock().remove(&queue);
    }
}

/// What one process has observed about its stops and revocations.
#[derive(Default)]
pub(super) struct HandoverNotes {
    /// The cache of each shard's listener instance. A dropped instance has lost its cache.
    caches: BTreeMap<usize, Weak<Queues>>,
    /// The queues and shards whose hooks the current revocation has reported as late.
    late_hooks: BTreeSet<(QueueId, usize)>,
    /// By epoch: the position after the last message that had started when levelling began.
    ceilings: BTreeMap<u64, u64>,
    /// By epoch: the messages that the listener has finished.
    finished: BTreeMap<u64, BTreeMap<Offset, Lane>>,
}

impl HandoverNotes {
    pub(super) fn new_cache(&mut self, shard: usize) -> Cache {
        let queues = Arc::default();
        self.caches.insert(shard, Arc::downgrade(&queues));
        Cache(queues)
    }

    pub(super) fn note_finished(&mut self, item: &Item) {
        self.finished.entry(item.epoch).or_default().insert(item.offset, item.lane.clone());
    }

    fn caches(&self) -> impl Iterator<Item = (usize, Cache)> {
        self.caches.iter().filter_map(|(shard, cache)| Some((*shard, Cache(cache.upgrade()?))))
    }
}

impl Plan {
    /// Gives a tenth of the runs frequent rebalances with a backlog and without commit metadata. In
    /// other runs, a revoked queue rarely has unfinished messages below finished ones, so levelling
    /// would hardly be tested.
    pub(super) fn with_backlog(mut self, seed: u64) -> Self {
        if !Random::new(seed.rotate_left(23) ^ 0x1E7E).chance(0.1) {
            return self;
        }
        self.keys = (0..300).map(|n| format!("key-{n}").into()).collect();
        (self.messages, self.chaos, self.call) = (600, SECOND, (10 * MS, 50 * MS));
        (self.metadata_max, self.hot_key, self.no_key) = (0, 0.0, 0.0);
        self.faults.moves = self.faults.moves.max(0.3);
        let options = &mut self.options;
        (options.in_flight_max, options.queue_in_flight_max) =
            (options.in_flight_max.with(200), None);
        (options.in_flight_bytes_max, options.fetch_bytes_max) = (1 << 20, 1 << 20);
        (options.shards, options.fetch_max, options.span_max) = (options.shards.max(2), 64, 600);
        options.revoke_timeout = options.revoke_timeout.with(5 * SECOND);
        self.patience = (5 * SECOND, 16 * SECOND);
        self
    }

    /// Randomly decides whether `revoke_timeout` counts as set by the user. Uses a separate
    /// generator.
    pub(super) fn with_handover(mut self, seed: u64) -> Self {
        if Random::new(seed.rotate_left(11)).chance(0.7) {
            self.options.revoke_timeout = Setting::Chosen(self.options.revoke_timeout.get());
        }
        self
    }
}

impl Process {
    /// Records the levelling ceilings that the source thread has set in its last step. A ceiling is
    /// the offset from which no new call may start.
    pub(super) fn note_ceilings(&self, world: &mut World) {
        for epoch in self.source_loop.queues().iter().filter_map(|queue| queue.epoch()) {
            let shards = self.source_loop.shards();
            let Some(ceiling) = epoch.ceiling() else { continue };
            // The engine may already have lowered the ceiling below a call that started earlier, so
            // include the running calls.
            let started = shards.iter().map(|cell| cell.shard.lock().in_flight().end_of(epoch));
            let ceilings = &mut world.desk(self.member).handover.ceilings;
            ceilings.entry(epoch.number).or_insert_with(|| started.fold(ceiling, u64::max));
        }
    }
}

impl World {
    pub(super) fn check_ceiling(&mut self, member: MemberId, item: &Item) {
        let ceiling = self.desk(member).handover.ceilings.get(&item.epoch).copied();
        if let Some(ceiling) = ceiling.filter(|ceiling| item.offset.get() >= *ceiling) {
            self.wrong(format!("{member:?} starts {item:?}, above its ceiling of {ceiling}"));
        }
    }

    pub(super) fn observe_handover(&mut self, member: MemberId, event: &Event) {
        match event {
            Event::HookTimedOut { queue, shard } => {
                self.desk(member).handover.late_hooks.insert((*queue, *shard));
            }
            // Forget the hooks that an earlier revocation reported as late. If they still have not
            // run, this revocation must report them again.
            Event::Revoking { queue } => {
                self.desk(member).handover.late_hooks.retain(|late| late.0 != *queue);
            }
            Event::Revoked { queue, .. } if !self.plan.is_shared => {
                let desk = self.desk(member);
                let owing = desk.handover.caches().find(|(shard, cache)| {
                    let is_reported = desk.handover.late_hooks.contains(&(*queue, *shard));
                    cache.0.lock().contains(queue) && !is_reported
                });
                // During a stop, `on_stop` may run instead of `on_revoked`.
                if let Some((shard, _)) = owing.filter(|_| !desk.is_stopping) {
                    self.wrong(format!("{queue} is released before the hook of shard {shard}"));
                }
            }
            Event::Cancelled { queue, offset, error, .. }
            | Event::Failed { queue, offset, error, .. }
            | Event::Excused { queue, offset, error, .. }
                if error.starts_with("ticket timed out") || error.ends_with("ended its ticket") =>
            {
                self.end_ticket(member, *queue, *offset);
            }
            _ => {}
        }
    }

    fn end_ticket(&mut self, member: MemberId, queue: QueueId, offset: Offset) {
        let mut names = self.tickets.iter().map(|it| (it.member, it.item.queue, it.item.offset));
        let Some(index) = names.position(|name| name == (member, queue, offset)) else {
            return self
                .wrong(format!("{member:?} ends a ticket of {queue} {offset} that is not open"));
        };
        let open = self.tickets.swap_remove(index);
        self.settle(member, Some(open.call), &open.item, Outcome::Failed);
        self.ended_tickets.push(open.ticket);
    }

    /// Returns two sets of offsets, beginning at `start`: the offsets that a new owner would skip,
    /// and the offsets that it would deliver. `list` is the commit metadata that the new owner
    /// finds.
    fn replay(
        &mut self,
        member: MemberId,
        queue: QueueId,
        start: u64,
        list: &Ahead,
    ) -> (BTreeSet<Offset>, BTreeSet<Offset>) {
        let known = self.broker.queue(queue);
        let mut list = list.below(super::broker::position(list.end()));
        let (mut skipped, mut delivered) = (BTreeSet::new(), BTreeSet::new());
        for record in &known.log[known.seek(start)..] {
            let message = known.message(*record, &self.plan);
            let (offset, tenant) = (message.offset(), self.plan.tenancy.name_of(member, &message));
            let key = listed_hash(&list, queue, offset, &self.watch.lane(&message));
            let skips = list.has(offset)
                || list.keys.as_mut().is_some_and(|keys| {
                    keys.skips(offset.get(), key, tenant.map(|name| stable_hash(&name, keys.salt)))
                });
            if skips { &mut skipped } else { &mut delivered }.insert(offset);
        }
        (skipped, delivered)
    }

    /// Checks that a stop report counts the finished messages that the next owner will receive
    /// again. The count must be exact, unless the report marks it as an upper bound.
    pub(super) fn check_redelivered(
        &mut self,
        member: MemberId,
        report: &StopReport,
        queues: &EngineQueues,
    ) {
        // With a routing function, the checkers and the engine assign different lanes to a message
        // that cannot be routed.
        let has_lanes = !self.plan.routes;
        for reported in report.queues.iter().filter(|it| has_lanes && it.not_read.is_none()) {
            let (queue, known) = (reported.queue, self.broker.queue(reported.queue));
            let is_own = known.writer == Some(member) && known.stored == reported.committed;
            let Some(committed) = known.stored.filter(|_| is_own) else { continue };
            let mut stored = Ahead::decode(&known.metadata, committed).unwrap_or_default();
            let begin = known.begin;
            let inherited = queues.iter().find(|it| it.id == queue).and_then(|it| it.inherited());
            // Skip the check of the redelivery count after a revocation has timed out, because the
            // revoked queue's calls may still finish messages.
            let counts = self.current(member, queue).is_some_and(|it| !it.timed_out);
            let Some((start, inherited)) = inherited.filter(|_| counts) else { continue };

            let (skipped, _) = self.replay(member, queue, start, inherited);
            let (_, delivered) = self.replay(member, queue, committed.get(), &stored);
            let desk = self.desk(member);
            let own =
                desk.handover.finished.get(&desk.current[&queue]).cloned().unwrap_or_default();
            let own: Vec<_> = own.iter().filter(|(at, _)| at.get() >= committed.get()).collect();
            let is_repeated = |(at, lane): &&(&Offset, &Lane)| match stored.by_tenant() {
                Some(_) => delivered.contains(at),
                None => !lists(&mut stored, queue, **at, lane),
            };
            let is_whole = begin <= start || inherited.by_tenant().is_none();
            let lost = if is_whole { skipped.intersection(&delivered).count() } else { 0 };
            let repeated = (own.iter().filter(is_repeated).count() + lost) as u64;
            // Require an exact count only if the simulator has seen every finished message. It does
            // not see messages that were finished without a successful call.
            let knows_all = reported.watermark == Some(committed)
                && own.len() as u64 == reported.finished_above
                && begin <= committed.get();
            let is_exact = knows_all && !reported.redelivered_is_bound;
            if reported.redelivered < repeated || (is_exact && reported.redelivered > repeated) {
                self.wrong(format!("{queue}: {repeated} will be redelivered, but: {reported:?}"));
            }
        }
    }
}

impl Simulation {
    /// Completes the tickets that the engine has already ended. The engine must ignore that.
    pub(super) fn settle_ended_tickets(&self) {
        let ended = std::mem::take(&mut self.world.lock().ended_tickets);
        ended.into_iter().for_each(crate::Ticket::done);
    }
}
