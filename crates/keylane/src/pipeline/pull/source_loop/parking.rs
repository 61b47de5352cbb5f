//! Sweeps the shards for messages that are parked behind their own key, so that queues can read past
//! them. It also decides when they are spilled.
//!
//! Sweeps run only under backpressure, or while something is counted as parked. Messages move to and
//! from disk only in a sweep, so the count of spilled ones is exact between sweeps.

use std::sync::Arc;
use std::time::{Duration, Instant};

use keylane_source::{QueueId, Source};

use super::{SCARCE, Sizing, SourceLoop};
use crate::observer::Event;
use crate::pipeline::flow::permits::Permits;
use crate::pipeline::shard::{Backlogs, SpillPlan, Sweep};

const SOON: Duration = Duration::from_millis(1);

/// The interval of sweeps that only look for head-of-line blocking.
const RARELY: Duration = Duration::from_millis(200);

/// Each shard and lane delays the next sweep by this much, which bounds the CPU share of sweeps.
pub(super) const PER_ITEM: Duration = Duration::from_micros(1);

/// How long nothing is spilled after a failed write, and after a failed read.
const WRITE_BACKOFF: Duration = Duration::from_secs(1);
const READ_BACKOFF: Duration = Duration::from_secs(60);

/// How long after a worker was idle messages are still spilled. A write frees the window for more.
const IDLE_LASTS: Duration = Duration::from_millis(50);

pub(super) struct Parking {
    permits: Option<Arc<Permits>>,
    next_at: Instant,
    /// The memory of parked messages, and the number of lanes that share it.
    memory: usize,
    lanes: usize,
    /// The tenants with a backlog, counted once in each shard.
    tenants: usize,
    /// The memory of blocked keys, which is not in tenants' backlogs.
    lanes_memory: usize,
    /// Messages are on disk, or on their way to or from it.
    is_spilling: bool,
    writes_until: Instant,
    /// The last sweep found a reason to write. The next one does, however late it comes.
    wants_writes: bool,
    /// The last disk error, and the end of its backoff.
    failure: Option<(String, Instant)>,
}

impl Parking {
    pub(super) fn new(permits: Option<Arc<Permits>>, now: Instant) -> Self {
        let (next_at, writes_until) = (now, now);
        Self {
            permits,
            next_at,
            memory: 0,
            lanes: 0,
            tenants: 0,
            lanes_memory: 0,
            is_spilling: false,
            writes_until,
            wants_writes: false,
            failure: None,
        }
    }

    pub(super) fn next_due(&self) -> Option<Instant> {
        self.is_spilling.then_some(self.next_at)
    }

    /// A lasting failure is renewed by the next attempt.
    pub(super) fn problem(&self, now: Instant) -> Option<&str> {
        let (error, until) = self.failure.as_ref()?;
        (now < *until + 2 * WRITE_BACKOFF).then_some(error)
    }
}

impl SourceLoop {
    pub(super) fn sweep(&mut self, source: &mut dyn Source, now: Instant) {
        let is_active = self.parking.is_spilling || self.budget.parked_bytes() > 0;
        let is_scarce = self.queues.have_backlogs()
            || self.budget.total().bytes > self.config.in_flight_bytes_max / 4;
        if !(is_active || is_scarce)
            || now < self.parking.next_at
            || self.config.routing().is_none()
        {
            return;
        }
        self.parking.next_at = now + if self.config.parks() { SOON } else { RARELY };
        let mut is_idle = is_scarce && self.has_idle_worker();
        // A quiet tenant's message may be anywhere behind a busy tenant's backlog.
        let reads_ahead = is_scarce && self.config.tenants.is_some() && self.shared.gate.admits();
        let is_growing = self.sizing.as_ref().is_some_and(Sizing::is_full);
        if !is_idle && !is_active && !reads_ahead && !is_growing {
            return;
        }
        // An open breaker needs other keys to probe with.
        let is_probing = self.flow().is_some_and(|flow| flow.view().is_open);
        let (mut sweep, mut plan) = (Sweep::default(), self.spill_plan(now));
        let keeps_newest = self.config.newest_per_key.is_some();
        let (mut lacks_batch, mut has_offer) = (false, false);
        for cell in self.shards.iter() {
            if self.config.parks() && !keeps_newest {
                cell.park_waiting(&self.shared.signals, now);
            }
            let mut shard = cell.shard.lock();
            if !keeps_newest {
                shard.park_by_tenant(now);
            }
            let has_loaded = plan.as_mut().is_some_and(|plan| shard.spill(plan));
            shard.sweep(&mut sweep);
            is_idle &= is_probing || !shard.driver.needs_permit;
            lacks_batch |= is_growing && shard.lacks_batch(cell.waiting());
            has_offer |= is_growing && shard.has_work_to_steal(cell.waiting(), now);
            drop(shard);
            if has_loaded {
                cell.notify();
            }
        }
        let (queues, mut turn) = self.turn(source, now);
        let (nothing, before) = (Backlogs::default(), turn.budget.parked_bytes());
        let mut evicted = None;
        let has_parked = is_active || !sweep.epochs.is_empty();
        for queue in queues.iter_mut().take_while(|_| has_parked) {
            let found = queue.reading().and_then(|it| sweep.epochs.get(&it.epoch.number));
            queue.swept(found.unwrap_or(&nothing), is_idle, is_growing, &mut turn);
            if found.is_some_and(|found| queue.occupies_reserves(found, &turn)) {
                evicted = Some(queue.id);
            }
        }
        evicted.into_iter().for_each(|queue| self.refetch(queue, now));
        if let Some(sizing) = self.sizing.as_mut().filter(|_| is_growing) {
            sizing.swept((is_idle && !has_offer) || (lacks_batch && self.shared.gate.admits()));
            self.resize_window();
        }
        if self.budget.parked_bytes() == before {
            self.parking.next_at = self.parking.next_at.max(now + SCARCE - SOON);
        }
        let items = sweep.visited + self.shards.len() + self.queues.iter().count();
        self.parking.next_at += PER_ITEM * u32::try_from(items).unwrap_or(u32::MAX);
        self.parking.wants_writes = is_idle || reads_ahead;
        if self.parking.wants_writes {
            self.parking.writes_until = self.parking.next_at + IDLE_LASTS;
        }
        self.parking.memory = sweep.memory + sweep.heads_memory;
        self.parking.lanes_memory =
            self.parking.memory - sweep.tenants_memory + sweep.outside_memory;
        self.parking.lanes = sweep.long_lanes();
        self.parking.tenants = sweep.tenants;
        plan.into_iter().for_each(|plan| self.submit(plan, now));
    }

    fn has_idle_worker(&self) -> bool {
        self.shared.gate.admits()
            && self.parking.permits.as_ref().is_none_or(|permits| permits.has_spare())
            && self.shards.iter().any(|cell| cell.owner().is_none() || cell.is_parked())
    }

    fn spill_plan(&self, now: Instant) -> Option<SpillPlan> {
        self.config.spill.as_ref()?;
        let bytes = self.config.in_flight_bytes_max;
        let backs_off = self.parking.failure.as_ref().is_some_and(|(_, until)| now < *until);
        let is_wanted = self.parking.wants_writes || now < self.parking.writes_until;
        let writes = self.parking.memory > bytes / 8 && !backs_off && is_wanted;
        Some(SpillPlan {
            quota: (bytes / 32 / self.parking.lanes.max(1)).clamp(1, 1 << 20),
            tenant_quota: bytes / 16 / self.parking.tenants.max(1),
            write_min: writes.then_some(bytes >> 15),
            room: self.budget.free_bytes(),
            blocked_max: (self.parking.lanes_memory > bytes / 4)
                .then(|| bytes / 32 / self.shards.len()),
            ..SpillPlan::default()
        })
    }

    fn submit(&mut self, plan: SpillPlan, now: Instant) {
        self.parking.is_spilling = plan.is_spilling;
        plan.jobs.into_iter().for_each(|job| self.shared.scratch.submit(job));
        let Some(error) = plan.error else { return };
        let backoff = if plan.unreadable.is_empty() { WRITE_BACKOFF } else { READ_BACKOFF };
        if self.parking.problem(now) != Some(&error) {
            self.shared.reports.later(Event::SpillFailed { error: error.clone() });
        }
        let until = self.parking.failure.take().map_or(now, |(_, until)| until);
        self.parking.failure = Some((error, until.max(now + backoff)));
        plan.unreadable.into_iter().for_each(|queue| self.refetch(queue, now));
    }

    /// Drops the queue's unfinished messages, and fetches them again.
    fn refetch(&mut self, queue: QueueId, now: Instant) {
        self.queues.control(queue, |it| it.request_restart(None, &self.shards, &self.config, now));
    }
}
