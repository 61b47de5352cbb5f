//! Shards that run as tasks on a thread pool: as many as there are, on as many threads as there are.
//!
//! Two layers keep a shard to one thread at a time:
//!
//! 1. the *consuming* flag: whoever sets it submits the one task; the task clears it when there is
//!    nothing more to do, and looks once more;
//! 2. the lock around the worker, as a safety net. A task that finds it taken does not wait (a call
//!    that hangs would hold a second pool thread) but comes back later.
//!
//! A task gives its thread away after a [slice](SLICE), or after each call while a queue is being
//! revoked. It is submitted again by the source thread and not by itself: a task submitted from
//! inside the pool goes to the front of that thread's own queue, and would be next.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rayon::ThreadPool;

use super::cell::{PoolTask, RunsOn, ShardCell};
use super::worker::{Next, Worker};
use crate::pipeline::flow::permits::Permits;
use crate::pipeline::shared::Shared;
use crate::pipeline::shared::gate::GateState;
use crate::sync::{AtomicBool, Mutex, Ordering};

/// The longest time for which a shard with a backlog keeps a thread (RocketMQ's
/// MAX_TIME_CONSUME_CONTINUOUSLY).
pub(crate) const SLICE: Duration = Duration::from_secs(60);
/// A task that finds its shard taken comes back after this time.
const COME_BACK: Duration = Duration::from_millis(100);

/// Submits a shard's task to the threads that run tasks.
pub(crate) type Submit = Arc<dyn Fn(Arc<ShardCell>) + Send + Sync>;

/// Submits tasks to a thread pool. When its threads have ended, the consumer has, and nothing is left
/// to do.
pub(crate) fn submit_to(pool: &Arc<ThreadPool>) -> Submit {
    let pool = Arc::downgrade(pool);
    Arc::new(move |cell| {
        if let Some(pool) = pool.upgrade() {
            pool.spawn(move || run(&cell));
        }
    })
}

/// The pool's side of a shard.
pub(crate) struct Task {
    submit: Submit,
    shared: Arc<Shared>,
    /// A task of this shard is submitted or running.
    consuming: AtomicBool,
    /// Absent after the end.
    worker: Mutex<Option<Worker>>,
    permits: Option<Arc<Permits>>,
    slice: Duration,
}

impl Task {
    pub(crate) fn new(submit: Submit, worker: Worker, slice: Duration) -> Self {
        let (shared, consuming) = (Arc::clone(&worker.shared), AtomicBool::new(false));
        let (permits, worker) = (worker.permits().cloned(), Mutex::new(Some(worker)));
        Self { submit, shared, consuming, worker, permits, slice }
    }

    /// The task of a shard that runs on a pool.
    pub(crate) fn of(cell: &ShardCell) -> Option<&Self> {
        let RunsOn::Pool(task) = &cell.runs_on else { return None };
        (task.as_ref() as &dyn Any).downcast_ref()
    }

    /// Runs the shard until it has nothing to do, or its slice is over.
    fn run(&self, cell: &Arc<ShardCell>) {
        let Some(mut slot) = self.worker.try_lock() else {
            if self.shared.gate.state() == GateState::Closed {
                return; // The thread that has it sees that it is over.
            }
            // Where nothing looks after the time any more: as above.
            let _ = self.shared.wait_until(self.shared.clock.now() + COME_BACK, cell, true);
            return;
        };
        let Some(worker) = slot.as_mut() else { return };
        let end = self.shared.clock.now() + self.slice;
        loop {
            match worker.next_call(cell, cell, |_, _, _| ()).0 {
                Next::Call => {
                    worker.call(cell);
                    let now = self.shared.clock.now();
                    // A revoked queue's task may need this thread for its hook.
                    let yields = now >= end
                        || (self.shared.signals.waits_for_calls()
                            && !self.shared.gate.is_stopping());
                    if yields && self.shared.wait_until(now, cell, true) {
                        return;
                    }
                }
                Next::Wait(until) => {
                    if self.rests(cell, until) {
                        return;
                    }
                }
                Next::Shutdown => {
                    worker.tell_stop(cell);
                    let ended = slot.take();
                    cell.exit();
                    self.shared.signals.wake();
                    return drop(ended); // With the listener, which may panic.
                }
            }
        }
    }

    /// There is nothing to do until then: the task ends, unless something has come meanwhile.
    fn rests(&self, cell: &Arc<ShardCell>, until: Option<Instant>) -> bool {
        self.consuming.store(false, Ordering::SeqCst);
        if let Some(until) = until {
            // Where nobody looks after it, the consumer has ended, and there is work: to end too.
            let _ = self.shared.wait_until(until, cell, false);
        }
        // What came before the flag was cleared did not submit a task.
        let came = self.has_work(cell, until);
        !came || self.consuming.swap(true, Ordering::AcqRel)
    }

    fn has_work(&self, cell: &Arc<ShardCell>, until: Option<Instant>) -> bool {
        let (gate, now) = (self.shared.gate.state(), self.shared.clock.now());
        match gate {
            _ if cell.has_exited() => false,
            _ if self.permits.as_ref().is_some_and(|permits| permits.has_grant(cell.index)) => true,
            GateState::Paused => false,
            GateState::Closed => true,
            GateState::Open => cell.shard.lock().has_work(now, until),
            GateState::Draining => {
                let shard = cell.shard.lock();
                shard.has_work(now, until) || shard.is_drained()
            }
        }
    }
}

impl PoolTask for Task {
    fn schedule(&self, cell: &Arc<ShardCell>) {
        if !self.consuming.swap(true, Ordering::AcqRel) {
            self.submit(cell);
        }
    }

    fn submit(&self, cell: &Arc<ShardCell>) {
        (self.submit)(Arc::clone(cell));
    }
}

/// Runs a shard's task, on whichever thread.
pub(crate) fn run(cell: &Arc<ShardCell>) {
    let Some(task) = Task::of(cell) else { return };
    if let Err(panic) = catch_unwind(AssertUnwindSafe(|| task.run(cell))) {
        cell.panicked(&task.shared, panic);
    }
}

#[cfg(test)]
mod tests;
