//! Simulates how a service uses its consumers: releases that change the routing, transient routing
//! errors, backfills, and postponed keys. Checks that none of these loses, starves or hides a
//! message.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Instant;

use keylane_source::{EndOffset, Message, QueueId, SeekTo};
use keylane_testkit::guarantee::{Lane, MemberId};

use super::broker::position;
use super::plan::{Plan, route, routed_key};
use super::process::Process;
use super::random::Random;
use super::world::{Desk, Item, SharedWorld, World};
use crate::config::{Config, Mode};
use crate::pipeline::pull::crashes::mark;
use crate::report::StopReport;

/// The maximum number of consecutive redelivery calls while a new message waits. It allows for the
/// retries of one failed batch, plus a margin.
const REDELIVERIES_MAX: u64 = 48;

/// The key that a process without routing errors gives to the messages that fail in the others.
const RECOVERED: &str = "recovered";

/// A run's settings for the service's behaviour.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Service {
    /// Consecutive processes have different values of `route_version`.
    pub(super) changes_routing: bool,
    /// Whether routing errors depend on the process: every second process can route the messages
    /// that fail in the other processes.
    routing_errors_pass: bool,
    /// Whether processes that start while faults are injected use `stop_at_end`.
    backfills: bool,
    /// Half of the keys are postponed until the faults end.
    pub(super) postpones: bool,
    /// Whether to stop processes while a backlog waits for a commit that clears the stored
    /// metadata. A randomly timed stop would rarely hit that short period.
    stops_at_withdrawals: bool,
}

/// The service-level observations of one process.
#[derive(Default)]
pub(super) struct ServiceNotes {
    /// The incarnation and the end of each queue when the process started.
    ends: BTreeMap<QueueId, (u64, u64)>,
    /// The epoch of each queue at the moment when `stop_at_end` began to stop the process.
    pub(super) at_end: HashMap<QueueId, u64>,
    /// For each shard: its call count when it last took a new message, and the value of
    /// `Shard::new_messages` at that time. A change of that value shows that the shard has taken
    /// another new message.
    new_messages: BTreeMap<usize, (u64, (u64, u64))>,
}

impl Plan {
    /// Randomly chooses the service's settings. Uses a separate generator, so that the seed's other
    /// random choices do not change.
    pub(super) fn with_service(mut self, seed: u64) -> Self {
        let random = &mut Random::new(seed.rotate_left(23));
        let has_keys = self.options.mode == Mode::KeySharded;
        self.service = Service {
            changes_routing: random.chance(0.3) && has_keys,
            // Not with batches: their results depend on lanes, and the checkers assign no lane to
            // an unroutable message.
            routing_errors_pass: random.chance(0.5) && self.per_message && !self.has_transactions,
            backfills: random.chance(0.1),
            postpones: random.chance(0.05) && self.orderly.is_none(),
            stops_at_withdrawals: random.chance(0.15),
        };
        if self.service.routing_errors_pass && self.options.metadata_by_key == Some(true) {
            self.routes = true;
            self.options.route_by = Some(Arc::new(route));
            self.faults.moves = self.faults.moves.max(0.3);
            self.processes = self.processes.max(2);
            if self.options.failure.attempts_max.is_none_or(|_| !self.gives_up()) {
                self.options.failure =
                    self.options.failure.attempts_max(20).then(crate::Exhausted::Skip);
            }
        }
        self
    }

    /// Returns whether two processes can give one message different keys or tenants.
    pub(super) fn has_several_routings(&self) -> bool {
        let service = self.service;
        service.changes_routing
            || self.tenancy.changes
            || self.tenancy.splits
            || (service.routing_errors_pass && self.routes)
    }

    fn gives_up(&self) -> bool {
        self.options.failure.exhausted != crate::Exhausted::Stop
    }

    /// Returns the lane in which a process has called a message. The checkers assign no lane to a
    /// message whose routing depends on the process, but commit metadata lists it under its key.
    pub(super) fn called_lane(&self, item: &Item) -> Lane {
        let is_recovered = self.service.routing_errors_pass
            && self.routes
            && self.options.mode == Mode::KeySharded
            && routed_key(&Message::new(item.queue, item.offset)).is_none();
        if is_recovered { Lane::key(RECOVERED) } else { item.lane.clone() }
    }

    pub(super) fn route_version(&self, member: MemberId) -> Option<u32> {
        if self.service.changes_routing {
            Some(1 + member.0 % 2)
        } else {
            self.options.route_version
        }
    }
}

impl World {
    /// Returns whether a list of this queue can contradict a process's routing. With one routing,
    /// that takes a message that was given up behind one that an orderly listener had not committed.
    pub(super) fn may_seem_rerouted(&self, queue: QueueId) -> bool {
        self.plan.has_several_routings() || self.given_up_out_of_order.contains(&queue)
    }

    pub(super) fn stops_at_withdrawal(&mut self) -> bool {
        self.plan.service.stops_at_withdrawals && self.fault(0.3)
    }

    /// Configures a starting process with the options of its software release.
    pub(super) fn release(&mut self, member: MemberId, config: &mut Config) {
        let service = self.plan.service;
        config.route_version = self.plan.route_version(member);
        config.stop_at_end = service.backfills && !self.calm;
        if service.routing_errors_pass && self.plan.routes && member.0 % 2 == 1 {
            config.route_by =
                Some(Arc::new(|message: &Message| match message.offset().get() % 37 {
                    5 | 24 => Ok(Some(RECOVERED.into())),
                    _ => route(message),
                }));
        }
        let ends = self.broker.queues.iter().map(|it| (it.id, (it.incarnation, it.end))).collect();
        self.desk(member).service.ends = ends;
    }

    /// Checks that no call begins while the broker stores commit metadata that was written with
    /// another routing. After a crash, the release that wrote the metadata would skip the newer
    /// messages of the call's key.
    pub(super) fn check_stored_routing(&mut self, member: MemberId, queue: QueueId) {
        let (plan, known) = (Arc::clone(&self.plan), self.broker.queue(queue));
        let writer = known.writer.filter(|_| !mark::split(&known.metadata).0.is_empty());
        if writer.is_some_and(|writer| plan.route_version(writer) != plan.route_version(member)) {
            self.wrong(format!("{member:?} calls {queue} while metadata of {writer:?} is stored"));
        }
    }

    /// Checks that a successful backfill has finished all messages that existed when it started.
    pub(super) fn check_backfill(&mut self, member: MemberId, report: &StopReport) {
        for queue in report.queues.iter().filter(|queue| queue.not_read.is_none()) {
            let incarnation = self.broker.queue(queue.queue).incarnation;
            let Desk { service: notes, current, .. } = self.desk(member);
            // A queue that is assigned during the stop is left to another member.
            let is_own =
                notes.at_end.get(&queue.queue).is_some_and(|it| current[&queue.queue] == *it);
            let end = notes.ends.get(&queue.queue).filter(|it| is_own && it.0 == incarnation);
            if let Some(((_, end), reached)) = end.copied().zip(queue.watermark)
                && reached.get() < end
            {
                self.wrong(format!("{member:?} ends {} at {reached} of {end}", queue.queue));
            }
        }
    }
}

impl Process {
    /// Once the faults have ended, seeks each queue that waits because of a change of routing. Until
    /// then, only a process with the former routing can continue it, and no output may repeat.
    pub(super) fn accept_duplicates(&mut self, world: &SharedWorld, now: Instant) {
        let queues = self.source_loop.queues().iter();
        let refused: Vec<_> =
            queues.filter_map(|queue| Some((queue.id, queue.refusal()?))).collect();
        for (queue, watermark) in refused {
            let mut world = world.lock();
            if !(world.plan.has_transactions && world.plan.service.changes_routing) {
                world.wrong(format!("{queue} waits, although a replay would repeat no output"));
            }
            let is_calm = world.calm;
            drop(world);
            if is_calm {
                _ = self.source_loop.seek(queue, SeekTo::Position(watermark.into()), now);
            }
        }
    }

    /// Checks that redeliveries do not starve new messages.
    pub(super) fn check_starvation(&self, world: &mut World) {
        for cell in self.source_loop.shards().iter() {
            let seen = &mut world.desk(self.member).service.new_messages;
            let before = seen.remove(&cell.index);
            let Some((calls, state)) = cell.shard.lock().new_messages() else { continue };
            let since = before.filter(|before| before.1 == state).map_or(calls, |before| before.0);
            seen.insert(cell.index, (since, state));
            if calls > since + REDELIVERIES_MAX {
                let (member, shard) = (self.member, cell.index);
                world.wrong(format!(
                    "{member:?}: redeliveries starve offset {} on shard {shard}",
                    state.0
                ));
            }
        }
    }

    /// Checks that an idle process computes a paused queue's lag from the queue's current end.
    pub(super) fn check_lag(&self, world: &mut World) {
        for queue in self.source_loop.queues().iter() {
            let end = world.broker.queue(queue.id).end;
            let known = queue.known_end().filter(|_| self.source.has_told_end(queue.id, end));
            if known.is_some_and(|known| known != EndOffset::At(position(end))) {
                world.wrong(format!("{}: its lag is computed from {known:?}, not {end}", queue.id));
            }
        }
    }
}
