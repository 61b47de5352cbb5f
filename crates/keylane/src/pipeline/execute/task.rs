//! A task on the listener's async runtime, which runs calls of one shard one after another.
//!
//! The shard's thread spawns a task with its first call and a permit. The task then settles each
//! call and starts the next one under a single lock of the shard. It ends when nothing is ready, or
//! when its permit is needed elsewhere.
//!
//! Invariants:
//!
//! 1. *A task always has a running call*, so a revocation or a stop waits for it as for a thread.
//! 2. *The gate and the epoch are checked right before the listener is called*: a call may have
//!    waited for the runtime for any length of time.
//! 3. *A future is dropped before its call is settled.*
//! 4. *Tasks spawn no tasks and have no timers.* They wake the shard's thread for both. A task that
//!    is spawned from a tokio worker may be tied to that worker, and would then wait behind a
//!    CPU-bound future.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

use super::cell::ShardCell;
use crate::listener::{Factory, Tracer};
use crate::outcome::{BatchHandled, Handled, Outcome};
use crate::pipeline::flow::admission::Flow;
use crate::pipeline::flow::permits::{Permit, QUANTUM};
use crate::pipeline::shard::{Call, Next, Reply, Resolution, RunCursor, Shard, Verdicts};
use crate::pipeline::shared::Shared;
use crate::pipeline::shared::chunk::Run;
use crate::pipeline::shared::effects::Effects;
use crate::pipeline::shared::user_code::{in_listener, panic_text};
use crate::sync::MutexGuard;

/// Replaces [`QUANTUM`] while the task serves a key with many waiting messages. A key's messages
/// run one after another, so no other task could share that work.
const BUSY_QUANTUM: Duration = Duration::from_millis(100);

/// A task whose futures never wait yields to the runtime after this many messages, or this much
/// time.
const YIELD_MESSAGES: usize = 32;
const YIELD_AFTER: Duration = Duration::from_micros(100);

/// The engine's state for one async task.
pub(crate) struct AsyncTask {
    cell: Arc<ShardCell>,
    shared: Arc<Shared>,
    /// `None` once the task has no call.
    permit: Option<Permit>,
    per_message: bool,
    tracer: Option<Tracer>,
    flow: Arc<Flow>,
    call: Arc<Call>,
    /// The index of the call's current message.
    index: usize,
    /// Finds the epoch of the message at `index`.
    runs: RunCursor,
    verdicts: Verdicts,
    started_at: Instant,
    /// When the task last resumed after yielding to the runtime.
    resumed_at: Instant,
    /// The number of messages handled since `resumed_at`.
    handled: usize,
}

/// How a future ended.
pub(crate) enum Ended<T> {
    Returned(T),
    Panicked(String),
    Aborted,
}

impl AsyncTask {
    pub(super) fn new(
        cell: &Arc<ShardCell>,
        shared: &Arc<Shared>,
        call: Arc<Call>,
        permit: Permit,
        factory: &Factory,
        flow: &Arc<Flow>,
    ) -> Self {
        let now = shared.clock.now();
        Self {
            cell: Arc::clone(cell),
            shared: Arc::clone(shared),
            permit: Some(permit),
            per_message: factory.per_message,
            tracer: factory.tracer.clone(),
            flow: Arc::clone(flow),
            call,
            index: 0,
            runs: RunCursor::default(),
            verdicts: Verdicts::default(),
            started_at: now,
            resumed_at: now,
            handled: 0,
        }
    }

    pub(crate) fn call(&self) -> &Call {
        &self.call
    }

    /// Returns the run of the message that [`start_message`](Self::start_message) has returned.
    #[inline]
    pub(crate) fn current_run(&self) -> &Run {
        self.runs.current(&self.call.runs)
    }

    pub(crate) fn tracer(&self) -> Option<&Tracer> {
        self.tracer.as_ref()
    }

    pub(crate) fn shard(&self) -> usize {
        self.cell.index
    }

    pub(crate) fn shared(&self) -> &Arc<Shared> {
        &self.shared
    }

    /// Settles the previous call, if there was one. Returns whether there is a call to run.
    pub(crate) async fn next_call(&mut self) -> bool {
        if self.verdicts.begun_at.is_some() {
            let now = self.advance();
            if self.permit.is_none() {
                return false;
            }
            if self.handled == 0
                || (self.handled < YIELD_MESSAGES && now < self.resumed_at + YIELD_AFTER)
            {
                self.begin(now);
                return true;
            }
            yield_now().await;
        }
        let now = self.shared.clock.now();
        (self.resumed_at, self.handled) = (now, 0);
        self.begin(now);
        for run in &self.call.runs {
            run.epoch.admits(now); // Closes the epoch if its lock expired during the wait.
        }
        true
    }

    #[inline]
    fn begin(&mut self, now: Instant) {
        self.verdicts.begun_at = Some(now);
        if let Some(timeout) = self.timeout() {
            self.call.start_timeout(timeout, self.per_message, now);
        }
    }

    fn timeout(&self) -> Option<Duration> {
        self.flow.timeout_of(&self.call.messages[0])
    }

    /// Returns the error for an aborted future if it timed out, or `None` if it was cancelled.
    #[cold]
    fn timeout_error(&self) -> Option<String> {
        let timeout =
            self.timeout().filter(|_| self.call.cancel_reason(&self.shared.gate).is_none());
        timeout.map(|timeout| format!("call timed out after {timeout:?}"))
    }

    /// Returns the index of the call's next message, if it may be delivered.
    #[inline]
    pub(crate) fn start_message(&mut self) -> Option<usize> {
        let (call, index) = (&*self.call, self.index);
        if index == call.len() || !self.verdicts.all_done() || !call.advance_to(index) {
            return None;
        }
        let is_admitted =
            self.flow.is_idle() || index == 0 || call.may_continue(&self.flow, self.shared.clock);
        let epoch = &self.runs.at(&call.runs, index).epoch;
        if !is_admitted || !self.shared.gate.admits() || !epoch.is_open() {
            self.verdicts.return_from(call, index);
            return None;
        }
        call.count_delivered(1);
        Some(index)
    }

    /// Records the current message's result. Any result but success ends the call. So all earlier
    /// messages of a running call have succeeded, and the call can safely be reduced to its current
    /// message.
    #[inline]
    pub(crate) fn end_message(&mut self, ended: Ended<Handled>) {
        let index = self.index;
        self.index += 1;
        let losses = &self.runs.at(&self.call.runs, index).epoch.reported_losses;
        let reply = match ended {
            Ended::Returned(Ok(Outcome::Done)) if losses.is_empty() => return,
            Ended::Returned(handled) => self
                .guarded(|_| Reply::from_final_result(handled))
                .unwrap_or_else(|error| Resolution::panicked(&error).into()),
            Ended::Panicked(error) => Resolution::panicked(&error).into(),
            Ended::Aborted => match self.timeout_error() {
                Some(error) => Resolution::failed(&error, None).into(),
                None => return self.verdicts.return_from(&self.call, index),
            },
        };
        let offset = self.call.messages[index].offset();
        let reply = reply.unless_lost(&self.call.run(index).epoch, offset);
        self.verdicts.reply(&self.call, index, reply);
        if !self.verdicts.all_done() {
            self.verdicts.return_from(&self.call, index + 1);
        }
    }

    /// Returns whether the call may be delivered as a batch. If not, marks its messages as
    /// returned.
    pub(crate) fn start_batch(&mut self) -> bool {
        let is_open = self.call.runs.iter().all(|run| run.epoch.is_open());
        if !is_open || !self.shared.gate.admits() || self.call.is_interrupted() {
            self.verdicts.return_from(&self.call, 0);
            return false;
        }
        self.call.count_delivered(self.call.len());
        true
    }

    pub(crate) fn end_batch(&mut self, ended: Ended<BatchHandled>) {
        if matches!(ended, Ended::Aborted)
            && let Some(error) = self.timeout_error()
        {
            return self.verdicts.failed_whole(&self.call, &error, false);
        }
        let decided = self.guarded(|Self { call, verdicts, .. }| match ended {
            Ended::Returned(Ok(outcome)) => verdicts.batch(call, outcome),
            Ended::Returned(Err(error)) => verdicts.batch_error(call, error),
            Ended::Panicked(error) => verdicts.failed_whole(call, &error, true),
            Ended::Aborted => verdicts.return_from(call, 0),
        });
        if let Err(error) = decided {
            self.verdicts.failed_whole(&self.call, &error, true);
        }
    }

    /// Catches the panics of user code. Formatting and dropping the user's errors also counts as
    /// user code.
    fn guarded<T>(&mut self, run: impl FnOnce(&mut Self) -> T) -> Result<T, String> {
        in_listener(self.shared.id, || run(self)).map_err(panic_text)
    }

    /// Creates the listener's future, polls it until it ends or is aborted, and drops it.
    pub(crate) async fn run<F: Future>(
        &mut self,
        create: impl FnOnce(&Self) -> F,
    ) -> Ended<F::Output> {
        let mut future = pin!(None);
        if let Err(error) = self.guarded(|task| future.set(Some(create(task)))) {
            return Ended::Panicked(error);
        }
        let ended = poll_fn(|context| {
            if self.verdicts.has_waited && self.is_aborted() {
                return Poll::Ready(Ended::Aborted);
            }
            let future = future.as_mut().as_pin_mut().expect("it is dropped after its last poll");
            match self.guarded(|_| future.poll(context)) {
                Ok(Poll::Ready(output)) => Poll::Ready(Ended::Returned(output)),
                Ok(Poll::Pending) if self.suspend(context.waker()) => Poll::Pending,
                Ok(Poll::Pending) => Poll::Ready(Ended::Aborted),
                Err(error) => Poll::Ready(Ended::Panicked(error)),
            }
        })
        .await;
        self.guarded(|_| future.set(None)).map_or_else(Ended::Panicked, |()| ended)
    }

    /// Prepares to wait for a pending future. Returns false if it was aborted.
    fn suspend(&mut self, waker: &Waker) -> bool {
        self.verdicts.has_waited = true;
        if self.per_message && self.call.len() > 1 {
            let (mut shard, mut out) = (self.cell.shard.lock(), Effects::default());
            let now = self.shared.clock.now();
            shard.split(&mut self.call, now, &mut out);
            self.index = 0;
            self.runs = RunCursor::default();
            let needs_driver = unlock(shard, now);
            self.publish(&mut out, needs_driver);
        }
        self.call.abort.register(waker);
        !self.is_aborted()
    }

    /// Returns whether the current future must be dropped. One that waits for a blocking call never
    /// is, because that would free its key while the call runs.
    #[inline]
    fn is_aborted(&self) -> bool {
        self.call.abort.is_set() && {
            let topic = self.call.messages[self.index].topic();
            !self.flow.independent.get(topic.as_bytes()).is_some_and(|topic| topic.is_blocking)
        }
    }

    /// Settles the call, then starts the next one or releases the permit. Returns the current time.
    fn advance(&mut self) -> Instant {
        let permit = self.permit.take();
        self.verdicts.excuse_cancelled(&self.call, &self.shared.gate, self.per_message);
        let (mut shard, mut out) = (self.cell.shard.lock(), Effects::default());
        let now = self.shared.clock.now();
        self.handled += self.call.len();
        if self.verdicts.has_waited {
            (self.resumed_at, self.handled) = (now, 0);
        }
        self.index = 0;
        self.runs = RunCursor::default();
        // The gate is read under the mutex, as in `Worker::next_call`.
        let admits = self.shared.gate.admits();
        let is_uncontested = |permit: &Permit| {
            !permit.is_contested(shard.in_flight().running()) && !permit.is_over_limit()
        };
        if admits
            && permit.as_ref().is_some_and(is_uncontested)
            && shard.continue_key(&mut self.call, &mut self.verdicts, now, &mut out)
        {
            drop(shard);
            self.permit = permit;
            self.publish(&mut out, false);
            return now;
        }
        let restarts = self.call.is_interrupted();
        shard.settle(&mut self.call, &mut self.verdicts, now, &mut out);
        let may_keep = |permit: &Permit| match restarts {
            true => !permit.is_over_limit(),
            false => self.may_keep(permit, &shard, now),
        };
        let continues = admits
            && out.stop.is_none()
            && permit.as_ref().is_some_and(may_keep)
            && start_next(&mut shard, permit.as_ref(), now, &mut self.call, &mut out) == Next::Call;
        if !continues && shard.driver.needs_permit {
            shard.publish_turn(now); // The call may have freed a key with an older message.
        }
        let needs_driver = unlock(shard, now);
        self.publish(&mut out, needs_driver);
        // Release the permit last. If this call has requested a stop, the gate is then closed
        // before another shard gets the permit.
        self.permit = permit.filter(|_| continues);
        now
    }

    fn may_keep(&self, permit: &Permit, shard: &Shard, now: Instant) -> bool {
        let quantum = || if shard.has_busy_key() { BUSY_QUANTUM } else { QUANTUM };
        let is_due = permit.is_contested(shard.in_flight().running() + 1)
            && now >= self.started_at + quantum();
        let passes_on = permit.is_awaited() && shard.hands_permits_over() && !shard.has_busy_key();
        !is_due && !passes_on && !permit.is_over_limit()
    }

    fn publish(&self, out: &mut Effects, needs_driver: bool) {
        self.shared.apply_effects(&self.cell, out);
        if needs_driver {
            self.cell.notify();
        }
        self.shared.signals.settled();
    }
}

#[inline]
fn start_next(
    shard: &mut Shard,
    permit: Option<&Permit>,
    now: Instant,
    call: &mut Arc<Call>,
    out: &mut Effects,
) -> Next {
    match shard.is_flow_idle() {
        true => shard.next_call(now, call, out),
        false => shard.next_call_if(now, call, out, |_| permit.is_some_and(Permit::renew)),
    }
}

/// Unlocks the shard. Returns whether the shard's thread must be woken, to spawn a task, set a
/// timer or exit.
fn unlock(shard: MutexGuard<'_, Shard>, now: Instant) -> bool {
    shard.needs_driver(now)
}

async fn yield_now() {
    let mut has_yielded = false;
    poll_fn(|context| {
        if std::mem::replace(&mut has_yielded, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

impl Drop for AsyncTask {
    fn drop(&mut self) {
        if self.permit.is_some() {
            // A runtime drops an unfinished task only when it shuts down.
            let reason = "the async runtime of the listener has shut down before the consumer";
            self.verdicts.return_from(&self.call, 0);
            self.verdicts.decide(
                &self.call,
                self.call.cursor(),
                Resolution::Stop(reason.to_owned()).into(),
            );
            self.advance();
        } else if std::thread::panicking() {
            self.shared.fail(&format!("a task of shard {} panicked", self.cell.index));
        }
    }
}
