//! Sweeps the shards under backpressure: locks each in turn, fills an [`Observation`], and applies
//! the resulting plan to the queues.

use std::time::Instant;

use keylane_source::{QueueId, Source};

use super::SourceLoop;
use crate::pipeline::pull::backpressure::Observation;
use crate::pipeline::shard::SpillPlan;

impl SourceLoop {
    pub(super) fn sweep(&mut self, source: &mut dyn Source, now: Instant) {
        let (has_backlogs, is_open) = (self.queues.have_backlogs(), self.shared.gate.admits());
        let has_idle = || self.shards.iter().any(|it| it.owner().is_none() || it.is_parked());
        if let Some(seen) = self.backpressure.begin_sweep(has_backlogs, is_open, has_idle, now) {
            self.run_sweep(seen, source, now);
        }
    }

    fn run_sweep(&mut self, mut seen: Observation, source: &mut dyn Source, now: Instant) {
        let mut spill = self.backpressure.spill_quotas(now);
        self.visit_shards(&mut seen, spill.as_mut(), now);
        seen.queues = self.queues.iter().count();
        let swept = self.queues.iter().filter_map(|queue| queue.state.as_swept());
        let plan = self.backpressure.observe(&seen, swept, now);

        let (queues, mut cx) = self.queues_and_context(source, now);
        queues.apply(&plan, &seen.sweep, &mut cx);
        if let Some(queue) = plan.evicted {
            self.refetch(queue, now);
        }
        self.backpressure.resize(self.queues.used());
        let Some(spill) = spill else { return };
        if let Some(event) = self.backpressure.record_spill(&spill, now) {
            self.shared.reports.defer(event);
        }
        spill.jobs.into_iter().for_each(|job| self.shared.scratch.submit(job));
        spill.unreadable.into_iter().for_each(|queue| self.refetch(queue, now));
    }

    fn visit_shards(
        &self,
        seen: &mut Observation,
        mut spill: Option<&mut SpillPlan>,
        now: Instant,
    ) {
        // Keep reading ahead while the breaker is open, because it needs messages of other keys to
        // use as probes. Other flow control limits do not cause reading ahead.
        let is_probing = self.flow().is_breaker_open();
        let keeps_newest = self.config.newest_per_key.is_some();
        let may_grow = seen.is_window_full && self.shared.gate.admits();
        seen.sweep.has_idle_worker = seen.has_idle_worker;
        for cell in self.shards.iter() {
            if self.config.parks() && !keeps_newest {
                cell.park_waiting(&self.shared.signals, now);
            }
            let mut shard = cell.shard.lock();
            if !keeps_newest {
                shard.park_by_tenant(now);
            }
            let has_loaded = spill.as_mut().is_some_and(|quotas| shard.spill(quotas));
            shard.sweep(&mut seen.sweep);
            seen.is_throttled |= shard.driver.needs_permit && !is_probing;
            seen.lacks_batch |= may_grow && shard.lacks_batch(cell.waiting());
            seen.can_steal |= may_grow && shard.has_work_to_steal(cell.waiting(), now);
            drop(shard);
            if has_loaded {
                cell.notify();
            }
        }
    }

    /// Drops the queue's unfinished messages, and fetches them again.
    fn refetch(&mut self, queue: QueueId, now: Instant) {
        self.queues.control(queue, |it| it.request_restart(None, &self.shards, &self.config, now));
    }
}
