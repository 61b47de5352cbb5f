//! Simulated async listeners, and an async runtime that polls one task per step. Everything between
//! the runtime and the shard is production code.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use keylane_source::Message;
use keylane_testkit::guarantee::{CallId, MemberId, Outcome as Said};
use parking_lot::Mutex;

use super::listener::{Answer, BatchAnswer, is_lost, returns_at};
use super::orderly::Then;
use super::world::{Item, RunningCall, SharedWorld, World};
use crate::listener::{AsyncBatch, AsyncContext, Executor, Factory, IntoListener, listen};
use crate::outcome::{BatchHandled, BatchOutcome, Handled, Outcome};

/// The tasks of one process, least recently polled first.
#[derive(Clone, Default)]
pub(super) struct Runtime(Arc<Mutex<Vec<Task>>>);

struct Task {
    future: Pin<Box<dyn Future<Output = ()> + Send>>,
    woken: Arc<Woken>,
}

/// A waker that marks its task as ready to be polled.
struct Woken(AtomicBool);

impl Wake for Woken {
    fn wake(self: Arc<Self>) {
        self.0.store(true, Ordering::Relaxed);
    }
}

impl Executor for Runtime {
    fn spawn(&self, future: impl Future<Output = ()> + Send + 'static) {
        let woken = Arc::new(Woken(AtomicBool::new(true)));
        self.0.lock().push(Task { future: Box::pin(future), woken });
    }
}

impl Runtime {
    /// Returns whether any task is ready to be polled.
    pub(super) fn is_woken(&self) -> bool {
        self.0.lock().iter().any(|task| task.woken.0.load(Ordering::Relaxed))
    }

    /// Returns the number of unfinished tasks.
    pub(super) fn open(&self) -> usize {
        self.0.lock().len()
    }

    /// Polls a woken task. `skipped` is the maximum number of longer-waiting tasks to pass over.
    pub(super) fn step(&self, skipped: usize) {
        let mut tasks = self.0.lock();
        let woken = (0..tasks.len()).filter(|&index| tasks[index].woken.0.load(Ordering::Relaxed));
        let Some(index) = woken.take(skipped + 1).last() else { return };
        tasks[index].woken.0.store(false, Ordering::Relaxed);
        let mut task = tasks.remove(index);
        drop(tasks); // What it does may begin another one.
        let waker = Waker::from(Arc::clone(&task.woken));
        if task.future.as_mut().poll(&mut Context::from_waker(&waker)).is_pending() {
            self.0.lock().push(task);
        }
    }

    /// Drops all tasks, as a runtime does when it shuts down.
    pub(super) fn shut_down(&self) {
        let tasks = std::mem::take(&mut *self.0.lock());
        drop(tasks);
    }
}

/// Creates the async listener of a process.
pub(super) fn factory(world: &SharedWorld, member: MemberId, runtime: &Runtime) -> Factory {
    let (per_message, open_max) = {
        let plan = &world.lock().plan;
        (plan.per_message, plan.open_max.unwrap_or(1))
    };
    let (world, runtime) = (world.clone(), runtime.clone());
    let factory = if per_message {
        let handle = move |message, context| on_message(world.clone(), member, message, context);
        listen::async_each_on(runtime, handle).open_max(open_max).into_factory()
    } else {
        let handle = move |batch| on_batch(world.clone(), member, batch);
        listen::async_batches_on(runtime, handle).open_max(open_max).into_factory()
    };
    factory.expect("it has an executor")
}

async fn on_message(
    world: SharedWorld,
    member: MemberId,
    message: Message,
    context: AsyncContext,
) -> Handled {
    let (item, answer, call) = {
        let world = &mut *world.lock();
        let id = world.watch.next_call();
        world.desk(member).at_work = (0, context.shard());
        let item = world.deliver(member, id, (&message, context.epoch()), context.attempt());
        let gives_in = context.is_cancelled() && world.random.chance(0.3);
        let answer = if gives_in { Answer::Fail } else { Answer::draw(world, false) };
        let says = answer.says().unwrap_or(Said::Failed);
        world.trace.line(|| format!("{member:?} future {} {item:?}: {answer:?}", id.0));
        (item.clone(), answer, begin(world, member, id, vec![item], vec![says]))
    };
    let omits = || answer == Answer::Done && is_lost(context.cancel_reason());
    if (Open { world: world.clone(), member, call }).run(omits).await == Write::Omitted {
        return Ok(Outcome::Done);
    }
    let handled = answer.handled();
    world.lock().produce_output(member, &item, handled)
}

async fn on_batch(world: SharedWorld, member: MemberId, batch: AsyncBatch) -> BatchHandled {
    let (items, answer, call) = {
        let world = &mut *world.lock();
        let id = world.watch.next_call();
        world.desk(member).at_work = (0, batch.context(0).shard());
        let mut items = Vec::with_capacity(batch.len());
        for (index, message) in batch.iter().enumerate() {
            let context = batch.context(index);
            let attempt = context.attempt();
            items.push(world.deliver(member, id, (message, context.epoch()), attempt));
        }
        world.check_one_key(&items);
        let answer = BatchAnswer::draw(world, batch.len());
        let says = answer.says(&items);
        world.trace.line(|| format!("{member:?} future {} {items:?}: {answer:?}", id.0));
        (items.clone(), answer, begin(world, member, id, items, says))
    };
    let is_done = matches!(answer, BatchAnswer::Done | BatchAnswer::ForAll(Answer::Done, _));
    let omits = || is_done && is_lost(batch.cancel_reason());
    if (Open { world: world.clone(), member, call }).run(omits).await == Write::Omitted {
        return Ok(BatchOutcome::Done);
    }
    world.lock().produce_outputs(member, &items, answer)
}

/// Records a running call, and returns its key in `Desk::calls`. These keys count down from
/// `usize::MAX`, so that they do not collide with thread numbers.
fn begin(
    world: &mut World,
    member: MemberId,
    id: CallId,
    items: Vec<Item>,
    says: Vec<Said>,
) -> usize {
    let is_ready = world.random.chance(world.plan.ready_futures);
    let until = if is_ready { Some(world.now) } else { returns_at(world) };
    let says = says.into_iter().map(Some).collect();
    let place = usize::MAX - usize::try_from(id.0).expect("there are few calls");
    let call = RunningCall { id, items, says, then: Then::Nothing, until };
    world.desk(member).calls.insert(place, call);
    place
}

/// The call of an async listener. Dropping it before it completes records a failure.
struct Open {
    world: SharedWorld,
    member: MemberId,
    call: usize,
}

/// Whether a call has performed the write that it reports as done.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Write {
    Made,
    Omitted,
}

impl Open {
    /// Waits for the call's duration, then reports its results to the checkers. If `omits` returns
    /// true, the call skips its write. Its messages must then be redelivered, whatever the call
    /// returns.
    async fn run(self, omits: impl FnOnce() -> bool) -> Write {
        std::future::poll_fn(|context| {
            let world = &mut *self.world.lock();
            let until = world.desk(self.member).calls[&self.call].until;
            let is_over = until.map_or(world.calm, |until| until <= world.now);
            if is_over {
                return Poll::Ready(());
            }
            world.sleepers.push((until, context.waker().clone()));
            Poll::Pending
        })
        .await;
        if omits() {
            self.end(|_| Said::Failed);
            return Write::Omitted;
        }
        self.end(|said| said);
        Write::Made
    }

    fn end(&self, what: impl Fn(Said) -> Said) {
        let world = &mut *self.world.lock();
        let Some(call) = world.desk(self.member).calls.remove(&self.call) else { return };
        for (item, said) in call.items.iter().zip(&call.says) {
            if let Some(said) = said {
                world.settle(self.member, Some(call.id), item, what(*said));
            }
        }
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        self.end(|_| Said::Failed);
    }
}
