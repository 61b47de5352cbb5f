//! A task in steps, for a driver that has other things to do between them.

use std::sync::Arc;
use std::time::Instant;

use super::Task;
use crate::pipeline::execute::cell::ShardCell;
use crate::pipeline::execute::worker::Worker;
use crate::sync::Ordering;

impl Task {
    /// Begins. `None`: another thread has the shard, or it has ended.
    pub(crate) fn begin(&self) -> Option<Worker> {
        self.worker.lock().take()
    }

    /// Ends if the slice that began at this time is over, to be submitted again; else the worker is
    /// given back.
    pub(crate) fn give_way(
        &self,
        cell: &Arc<ShardCell>,
        worker: Worker,
        began: Instant,
    ) -> Option<Worker> {
        let now = self.shared.clock.now();
        if now < began + self.slice {
            return Some(worker);
        }
        *self.worker.lock() = Some(worker);
        if self.shared.wait_until(now, cell, true) { None } else { self.begin() }
    }

    /// Ends, unless something has come meanwhile: then the worker is given back.
    pub(crate) fn end(
        &self,
        cell: &Arc<ShardCell>,
        worker: Worker,
        until: Option<Instant>,
    ) -> Option<Worker> {
        *self.worker.lock() = Some(worker);
        if self.rests(cell, until) { None } else { self.begin() }
    }

    /// Whether there is no task of the shard, submitted or running.
    pub(crate) fn is_at_rest(&self) -> bool {
        !self.consuming.load(Ordering::SeqCst)
    }

    /// Ends for ever.
    pub(crate) fn end_for_ever(&self, cell: &ShardCell, mut worker: Worker) {
        worker.tell_stop(cell);
        cell.exit();
        self.shared.signals.wake();
    }
}

impl ShardCell {
    /// The shard's task, where it runs on a pool.
    pub(crate) fn task(&self) -> Option<&Task> {
        Task::of(self)
    }
}
