//! A worker thread, run in steps. It simulates either [`ShardThread::run`] for one shard, or a pool
//! thread that runs one [`Task`](crate::pipeline::Task) after another.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam_channel::Receiver;
use keylane_testkit::guarantee::MemberId;

use super::listener::policy_skips;
use super::world::{SharedWorld, World};
use crate::pipeline::execute::cell::ShardCell;
use crate::pipeline::execute::thread::ShardThread;
use crate::pipeline::execute::worker::{Next, Worker};
use crate::time::Clock;

/// A simulated thread that calls the listener.
pub(super) struct SimWorker {
    hands: Hands,
    world: SharedWorld,
    member: MemberId,
    /// The thread's index within its process.
    thread: usize,
    state: State,
    per_message: bool,
}

/// How the thread gets a shard to run.
enum Hands {
    /// The thread is dedicated to one shard.
    Own(Box<ShardThread>),
    /// The thread belongs to a pool, and takes the next submitted task.
    Pool { submitted: Receiver<Arc<ShardCell>>, task: Option<Box<Running>> },
}

/// A pool task that is running.
struct Running {
    cell: Arc<ShardCell>,
    worker: Worker,
    began: Instant,
}

/// The thread's position in its loop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Look,
    /// A call has started. At time `at`, the listener receives the message with the index `next`.
    Announced {
        next: usize,
        at: Instant,
    },
    /// The listener is handling a message or a batch. `next` is the index of the following message.
    InListener {
        next: usize,
    },
    Settle,
    /// The call is settled, and its follow-up actions are pending.
    Settled,
    /// A pool task has found no work before this deadline, but has not yet marked itself as idle.
    Resting(Option<Instant>),
    Waiting(Option<Instant>),
    Ended,
}

/// When an actor can run next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Ready {
    Now,
    At(Instant),
    /// Only after another actor wakes it.
    Woken,
}

impl Ready {
    pub(super) fn at(due: Option<Instant>, now: Instant) -> Self {
        match due {
            None => Self::Woken,
            Some(due) if due <= now => Self::Now,
            Some(due) => Self::At(due),
        }
    }
}

impl SimWorker {
    pub(super) fn new(thread: ShardThread, world: &SharedWorld, place: (MemberId, usize)) -> Self {
        Self::with(Hands::Own(Box::new(thread)), State::Look, world, place)
    }

    /// Creates a pool thread.
    pub(super) fn of_pool(
        submitted: &Receiver<Arc<ShardCell>>,
        world: &SharedWorld,
        place: (MemberId, usize),
    ) -> Self {
        let hands = Hands::Pool { submitted: submitted.clone(), task: None };
        Self::with(hands, State::Waiting(None), world, place)
    }

    fn with(
        hands: Hands,
        state: State,
        world: &SharedWorld,
        (member, thread): (MemberId, usize),
    ) -> Self {
        let per_message = world.lock().plan.per_message;
        Self { hands, world: world.clone(), member, thread, state, per_message }
    }

    pub(super) fn ready(&self, world: &World) -> Ready {
        match self.state {
            State::Look | State::Settle | State::Settled | State::Resting(_) => Ready::Now,
            State::Announced { at, .. } => Ready::at(Some(at), world.now),
            State::InListener { .. } => {
                let calls = &world.desks[self.member.0 as usize].calls;
                match calls.get(&self.thread).and_then(|call| call.until) {
                    None if world.calm => Ready::Now,
                    until => Ready::at(until, world.now),
                }
            }
            State::Waiting(_) if self.hands.is_woken() => Ready::Now,
            State::Waiting(until) => Ready::at(until, world.now),
            State::Ended => Ready::Woken,
        }
    }

    /// Returns whether the thread has finished. Only meaningful once its process has left the
    /// group.
    pub(super) fn has_ended(&self) -> bool {
        match self.hands {
            Hands::Own(_) => self.state == State::Ended,
            Hands::Pool { .. } => self.is_waiting() && !self.hands.is_woken(),
        }
    }

    /// Returns whether the thread is waiting for work.
    pub(super) fn is_waiting(&self) -> bool {
        matches!(self.state, State::Waiting(_))
    }

    /// Returns whether the thread is waiting with a deadline.
    pub(super) fn waits_for_time(&self) -> bool {
        matches!(self.state, State::Waiting(Some(_)))
    }

    /// Returns whether the thread is dedicated to this shard, and is waiting for work.
    pub(super) fn waits_for(&self, shard: usize) -> bool {
        let home = match &self.hands {
            Hands::Own(worker) => Some(worker.home().index),
            Hands::Pool { .. } => None,
        };
        self.is_waiting() && home == Some(shard)
    }

    /// Returns whether the thread is in a listener call.
    pub(super) fn is_in_call(&self) -> bool {
        match self.state {
            State::Announced { .. } | State::InListener { .. } => true,
            // An async call that was passed to a task is no longer this thread's call. The
            // simulated runtime counts it instead.
            State::Settle => self.hands.worker().is_some_and(|(worker, _)| !worker.call.is_empty()),
            _ => false,
        }
    }

    pub(super) fn step(&mut self) {
        self.state = match self.state {
            State::Look => self.look(),
            State::Announced { next, .. } => self.begin(next),
            State::InListener { next } => self.returned(next),
            State::Settle => self.settle(),
            State::Settled => self.settled(),
            State::Resting(until) => self.hands.rest(until),
            State::Waiting(_) => self.wake(),
            State::Ended => State::Ended,
        };
    }

    /// Ends a wait: unparks a dedicated thread, or takes the next task of the pool.
    fn wake(&mut self) -> State {
        match &mut self.hands {
            Hands::Own(worker) => {
                worker.end_park();
                State::Look
            }
            Hands::Pool { submitted, task } => {
                let Ok(cell) = submitted.try_recv() else { return State::Waiting(None) };
                let begun = cell.task().and_then(|task| task.begin());
                match begun {
                    Some(worker) => {
                        let began = Clock.now();
                        *task = Some(Box::new(Running { cell, worker, began }));
                        State::Look
                    }
                    None => {
                        if !cell.has_exited() {
                            let index = cell.index;
                            self.world.lock().wrong(format!("shard {index} has two tasks"));
                        }
                        State::Waiting(None)
                    }
                }
            }
        }
    }

    fn look(&mut self) -> State {
        match self.hands.look() {
            Next::Shutdown => {
                self.hands.end();
                let ended = matches!(self.hands, Hands::Own(_));
                if ended { State::Ended } else { State::Waiting(None) }
            }
            Next::Call => {
                let world = &mut *self.world.lock();
                self.check_locks(world);
                self.hands
                    .worker()
                    .into_iter()
                    .for_each(|it| world.check_rules(self.member, &it.0.call));
                let slow = world.plan.faults.slow_start;
                let pause = if world.fault(slow) { world.latency() } else { Duration::ZERO };
                State::Announced { next: 0, at: world.now + pause }
            }
            Next::Wait(until) if self.hands.is_pool() => State::Resting(until),
            Next::Wait(until) => {
                self.hands.begin_wait();
                State::Waiting(until)
            }
        }
    }

    /// Checks that a call begins only while the member holds the broker's lock, or cannot yet know
    /// that it has lost the lock.
    fn check_locks(&self, world: &mut World) {
        if world.plan.locks.is_none() || !world.plan.options.queue_locks {
            return;
        }
        let Some((worker, cell)) = self.hands.worker() else { return };
        for run in &worker.call.runs {
            let (queue, now) = (run.epoch.queue, world.now);
            let known = world.broker.queue(queue);
            let (holder, taken_from) = (known.holder(now), &known.lock_taken_from);
            if holder != Some(self.member) && !taken_from.contains(&self.member) {
                let shard = cell.index;
                world.wrong(format!(
                    "{:?} begins a call of {queue} on shard {shard} without its lock, which is \
                     held by {holder:?}",
                    self.member
                ));
            }
        }
    }

    /// Calls the listener for the call's message at `index`, or for the next one that may run.
    fn begin(&mut self, index: usize) -> State {
        let Some((worker, cell)) = self.hands.worker_mut() else { return State::Look };
        if worker.begin_future(cell) {
            return State::Settle;
        }
        let (length, shard) = (worker.call.len(), cell.index);
        for index in index..length {
            if worker.has_ended_before(index) {
                break;
            }
            let end = if self.per_message { index + 1 } else { length };
            if !self.per_message {
                let call = &worker.call;
                let told = |index| (call.run(index).epoch.number, call.attempt(index));
                let announced = (index..end).map(told).collect();
                self.world.lock().desk(self.member).announced = announced;
            }
            self.world.lock().desk(self.member).at_work = (self.thread, shard);
            worker.call_listener_for(cell, index..end);
            if self.world.lock().desk(self.member).calls.contains_key(&self.thread) {
                return State::InListener { next: end };
            }
        }
        State::Settle
    }

    fn returned(&mut self, next: usize) -> State {
        let Some((worker, _)) = self.hands.worker() else { return State::Look };
        let length = worker.call.len();
        let world = &mut *self.world.lock();
        let call = world.desk(self.member).calls.remove(&self.thread);
        if let Some(call) = call {
            for (item, said) in call.items.iter().zip(&call.says) {
                if let Some(said) = said {
                    world.settle(self.member, Some(call.id), item, *said);
                }
            }
            world.follow_up(self.member, &call);
        }
        if next < length { State::Announced { next, at: world.now } } else { State::Settle }
    }

    fn settle(&mut self) -> State {
        let pauses = {
            let world = &mut *self.world.lock();
            // Do not pause between settling a call and its follow-up actions if the failure policy
            // skips messages. The checkers learn of a skip only from those actions, so no other
            // step may run in between.
            let may = !policy_skips(world);
            let probability = world.plan.faults.pauses_inside;
            may && world.fault(probability)
        };
        if let Some((worker, cell)) = self.hands.worker_mut() {
            worker.settle(cell);
        }
        if pauses { State::Settled } else { self.settled() }
    }

    fn settled(&mut self) -> State {
        if let Some((worker, cell)) = self.hands.worker_mut() {
            worker.after_call(cell);
        }
        if self.hands.give_way() { State::Waiting(None) } else { State::Look }
    }
}

impl Hands {
    fn is_pool(&self) -> bool {
        matches!(self, Self::Pool { .. })
    }

    /// Returns the worker, and the shard that it currently runs.
    fn worker(&self) -> Option<(&Worker, &Arc<ShardCell>)> {
        match self {
            Self::Own(thread) => Some(thread.current_ref()),
            Self::Pool { task, .. } => task.as_ref().map(|task| (&task.worker, &task.cell)),
        }
    }

    fn worker_mut(&mut self) -> Option<(&mut Worker, &Arc<ShardCell>)> {
        match self {
            Self::Own(thread) => Some(thread.current()),
            Self::Pool { task, .. } => task.as_mut().map(|task| (&mut task.worker, &task.cell)),
        }
    }

    fn begin_wait(&self) {
        if let Self::Own(worker) = self {
            worker.begin_park();
        }
    }

    fn is_woken(&self) -> bool {
        match self {
            Self::Own(worker) => worker.is_woken(),
            Self::Pool { submitted, .. } => !submitted.is_empty(),
        }
    }

    /// Returns the worker's next action.
    fn look(&mut self) -> Next {
        match self {
            Self::Own(thread) => thread.next_call(),
            Self::Pool { task, .. } => {
                let Some(task) = task else { return Next::Shutdown };
                let Running { cell, worker, .. } = &mut **task;
                worker.next_call(cell, cell, |_, _, _| ()).0
            }
        }
    }

    /// Ends the worker after its shard has shut down.
    fn end(&mut self) {
        match self {
            Self::Own(worker) => worker.exit(),
            Self::Pool { task, .. } => {
                let Some(running) = task.take() else { return };
                let Running { cell, worker, .. } = *running;
                if let Some(task) = cell.task() {
                    task.end_for_ever(&cell, worker);
                }
            }
        }
    }

    /// Ends an idle task, unless work has arrived meanwhile.
    fn rest(&mut self, until: Option<Instant>) -> State {
        let Self::Pool { task, .. } = self else { return State::Look };
        let Some(running) = task.take() else { return State::Look };
        let Running { cell, worker, began } = *running;
        let goes_on = cell.task().and_then(|task| task.end(&cell, worker, until));
        *task = goes_on.map(|worker| Box::new(Running { cell, worker, began }));
        if task.is_some() { State::Look } else { State::Waiting(None) }
    }

    /// Yields the pool thread if the task's time slice has expired. Returns whether it has yielded.
    fn give_way(&mut self) -> bool {
        let Self::Pool { task, .. } = self else { return false };
        let Some(running) = task.take() else { return false };
        let Running { cell, worker, began } = *running;
        match cell.task().map(|task| task.give_way(&cell, worker, began)) {
            None | Some(None) => true,
            Some(Some(worker)) => {
                *task = Some(Box::new(Running { cell, worker, began }));
                false
            }
        }
    }
}
