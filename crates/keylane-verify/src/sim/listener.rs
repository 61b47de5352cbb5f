//! Simulated listeners that return every possible outcome. A call's result is chosen at random when
//! the call starts. The call then stays open for a random time, while other actors run.

use std::time::{Duration, Instant};

use keylane_source::{Message, QueueId};
use keylane_testkit::guarantee::{MemberId, Outcome as Said};

use super::futures::{self, Runtime};
use super::orderly::Then;
use super::plan::SECOND;
use super::world::{Item, OpenTicket, RunningCall, SharedWorld, World};
use crate::config::Exhausted;
use crate::listener::{Batch, BatchListener, Context, Factory, IntoListener, Listener, listen};
use crate::outcome::{BatchHandled, BatchOutcome, Handled, Outcome};
use crate::pipeline::CancelReason;

/// The reason that the listener gives for skipping a message.
pub(super) const SKIPPED: &str = "the simulation skips it";

/// Creates the listener factory of a process.
pub(super) fn factory(world: &SharedWorld, member: MemberId, runtime: &Runtime) -> Factory {
    let (per_message, orderly, is_shared, is_async) = {
        let plan = &world.lock().plan;
        (plan.per_message, plan.orderly.is_some(), plan.is_shared, plan.open_max.is_some())
    };
    if is_async {
        return futures::factory(world, member, runtime);
    }
    let world = world.clone();
    let make = move |shard| {
        let cache = world.lock().desk(member).handover.new_cache(shard);
        SimListener { world: world.clone(), member, shard, cache }
    };
    let factory = if orderly {
        listen::per_shard::<dyn crate::OrderlyListener, _>(make).into_factory()
    } else if per_message {
        listen::per_shard::<dyn Listener, _>(make).into_factory()
    } else {
        listen::per_shard::<dyn BatchListener, _>(make).into_factory()
    };
    let factory = factory.expect("no executor is needed");
    // The simulated listener instances keep no state of their own, so they can also be declared as
    // one shared closure.
    Factory { is_shared, ..factory }
}

/// A shard's instance of the simulated listener.
pub(super) struct SimListener {
    pub(super) world: SharedWorld,
    pub(super) member: MemberId,
    pub(super) shard: usize,
    pub(super) cache: super::handover::Cache,
}

impl SimListener {
    /// Returns the calling thread and the call's shard, and checks that this instance may serve it.
    pub(super) fn at_work(&self, world: &mut World) -> (usize, usize) {
        let (thread, shard) = world.desk(self.member).at_work;
        if shard != self.shard && !world.plan.is_shared {
            world
                .wrong(format!("the instance of shard {} has a call of shard {shard}", self.shard));
        }
        (thread, shard)
    }
}

/// The listener's randomly chosen result for a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Answer {
    Done,
    Fail,
    Panic,
    Retry,
    RetryAfter(Duration),
    TryLater(Duration),
    Skip,
    DeadLetter,
    Stop,
    Ticket,
}

impl Answer {
    pub(super) fn draw(world: &mut World, may_defer: bool) -> Self {
        let plan = std::sync::Arc::clone(&world.plan);
        let faults = &plan.faults;
        match () {
            () if std::mem::take(&mut world.is_stuck) => Self::of_stuck_key(world),
            () if may_defer && world.fault(faults.ticket) => Self::Ticket,
            () if world.is_service_down() || world.fault(faults.fail) => Self::Fail,
            () if plan.has_limits && world.fault(faults.retry_after) => {
                Self::TryLater(world.random.time(Duration::from_micros(1), SECOND))
            }
            () if world.fault(faults.panic) => Self::Panic,
            () if world.fault(faults.retry_after) && world.random.chance(0.5) => Self::Retry,
            () if world.fault(faults.retry_after) => {
                Self::RetryAfter(world.random.time(Duration::from_micros(1), SECOND))
            }
            () if world.fault(faults.skip) => Self::Skip,
            () if world.fault(faults.dead_letter) => Self::DeadLetter,
            () if world.fault(faults.stop_outcome) => Self::Stop,
            () => Self::Done,
        }
    }

    fn of_stuck_key(world: &World) -> Self {
        match world.plan.service.postpones {
            true => Self::TryLater(world.plan.chaos / 200),
            false => Self::RetryAfter(SECOND / 2),
        }
    }

    /// Returns the outcome to report to the checkers, or `None` if a ticket defers it.
    pub(super) fn says(self) -> Option<Said> {
        match self {
            Self::Done => Some(Said::Done),
            Self::Skip => Some(Said::Skipped),
            Self::Ticket => None,
            _ => Some(Said::Failed),
        }
    }

    pub(super) fn handled(self) -> Handled {
        match self {
            Self::Done | Self::Ticket => Ok(Outcome::Done),
            Self::Fail => Err("the simulation fails".into()),
            Self::Panic => panic_quietly(),
            Self::Retry => Ok(Outcome::Retry),
            Self::RetryAfter(delay) => Ok(Outcome::RetryAfter(delay)),
            // Choose `Throttled` by the delay's parity, without consuming a random number, so that
            // the regression seeds still reproduce their runs.
            Self::TryLater(delay) if delay.subsec_micros() % 2 == 1 => {
                Ok(Outcome::Throttled(delay))
            }
            Self::TryLater(delay) => Ok(Outcome::TryLater(delay)),
            Self::Skip => Ok(Outcome::Skip(SKIPPED.to_owned())),
            Self::DeadLetter => Ok(Outcome::DeadLetter("the simulation gives up".to_owned())),
            Self::Stop => Ok(Outcome::Stop("the simulation stops".to_owned())),
        }
    }
}

/// Returns whether the call's queue is lost. The listener then omits its write and returns a
/// success, as the manual allows.
pub(super) fn is_lost(reason: Option<CancelReason>) -> bool {
    reason == Some(CancelReason::Lost)
}

/// Panics without running the panic hook, so that nothing is printed.
pub(super) fn panic_quietly() -> ! {
    std::panic::resume_unwind(Box::new("the simulation panics"))
}

/// Chooses a random return time for a call that starts now. `None` means that the call hangs until
/// the faults end.
pub(super) fn returns_at(world: &mut World) -> Option<Instant> {
    let plan = std::sync::Arc::clone(&world.plan);
    if world.fault(plan.faults.hang) {
        return None;
    }
    if let Some(timeout) = plan.options.flow.call_timeout
        && world.is_service_down()
        && world.fault(0.2)
    {
        return Some(world.now + 3 * timeout);
    }
    let (shortest, longest) = plan.call;
    let factor = if world.fault(plan.faults.slow) { 100 } else { 1 };
    Some(world.now + world.random.time(shortest, longest) * factor)
}

impl Listener for SimListener {
    fn on_message(&mut self, message: &Message, context: &mut Context<'_>) -> Handled {
        let mut world = self.world.lock();
        let id = world.watch.next_call();
        let (epoch, attempt) = (context.epoch(), context.attempt());
        let item = world.deliver(self.member, id, (message, epoch), attempt);
        self.cache.add(std::slice::from_ref(message));
        let gives_in = context.is_cancelled() && world.random.chance(0.3);
        let answer = if gives_in { Answer::Fail } else { Answer::draw(&mut world, true) };
        let until = returns_at(&mut world);
        let (thread, shard) = self.at_work(&mut world);
        world
            .trace
            .line(|| format!("{:?} shard {shard} call {} {item:?}: {answer:?}", self.member, id.0));
        let (items, says) = (vec![item.clone()], vec![answer.says()]);
        let call = RunningCall { id, items, says, then: Then::Nothing, until };
        world.desk(self.member).calls.insert(thread, call);
        drop(world);
        if answer != Answer::Ticket {
            let handled = answer.handled();
            return self.world.lock().produce_output(self.member, &item, handled);
        }
        let (ticket, outcome) = context.defer();
        let mut world = self.world.lock();
        let plan = std::sync::Arc::clone(&world.plan);
        let late =
            if world.fault(plan.faults.ticket_late) { 120 * SECOND } else { plan.call.1 * 4 };
        let due = Some(world.now + world.random.time(Duration::from_micros(1), late));
        let (member, call) = (self.member, id);
        world.tickets.push(OpenTicket { ticket, member, call, item, due });
        Ok(outcome)
    }

    fn on_revoked(&mut self, queue: QueueId) {
        self.cache.flush(queue);
        panic_sometimes(&self.world);
    }

    fn on_stop(&mut self) {
        panic_sometimes(&self.world);
    }
}

/// Injects a panic into a hook. A shared listener is exempt, because a closure has no hooks.
pub(super) fn panic_sometimes(world: &SharedWorld) {
    let panics = {
        let mut world = world.lock();
        let probability = world.plan.faults.panic;
        world.fault(probability) && !world.plan.is_shared
    };
    if panics {
        panic_quietly();
    }
}

impl BatchListener for SimListener {
    fn on_batch(&mut self, batch: &Batch<'_>) -> BatchHandled {
        let mut world = self.world.lock();
        let id = world.watch.next_call();
        let mut items = Vec::with_capacity(batch.len());
        for (index, message) in batch.iter().enumerate() {
            let (epoch, attempt) = (batch.epoch(index), batch.attempt(index));
            items.push(world.deliver(self.member, id, (message, epoch), attempt));
        }
        self.cache.add(batch);
        world.check_one_key(&items);
        let answer = BatchAnswer::draw(&mut world, batch.len());
        let says = answer.says(&items).into_iter().map(Some).collect();
        let until = returns_at(&mut world);
        let (thread, shard) = self.at_work(&mut world);
        world.trace.line(|| {
            let offsets: Vec<_> = items.iter().map(|i| (i.queue.index(), i.offset.get())).collect();
            format!("{:?} shard {shard} call {} {offsets:?}: {answer:?}", self.member, id.0)
        });
        let call = RunningCall { id, items: items.clone(), says, then: Then::Nothing, until };
        world.desk(self.member).calls.insert(thread, call);
        drop(world);
        self.world.lock().produce_outputs(self.member, &items, answer)
    }

    fn on_revoked(&mut self, queue: QueueId) {
        self.cache.flush(queue);
        panic_sometimes(&self.world);
    }

    fn on_stop(&mut self) {
        panic_sometimes(&self.world);
    }
}

/// The listener's randomly chosen result for a batch.
#[derive(Debug)]
pub(super) enum BatchAnswer {
    Done,
    /// The batch fails or panics without identifying a message.
    Whole {
        panics: bool,
    },
    DoneFirst(usize),
    FailedAt(usize),
    Each(Vec<Answer>),
    /// The one result of a call per key, and the number of its messages.
    ForAll(Answer, usize),
    /// Too few results. Like an index that is `Outside` the batch, this fails the whole batch.
    TooFew(usize),
    Outside(usize),
}

impl BatchAnswer {
    pub(super) fn draw(world: &mut World, length: usize) -> Self {
        let plan = std::sync::Arc::clone(&world.plan);
        let faults = &plan.faults;
        match () {
            () if plan.is_per_key => Self::ForAll(Answer::draw(world, false), length),
            () if world.is_service_down() => match world.random.index(3) {
                0 => Self::Whole { panics: false },
                1 => Self::FailedAt(0),
                _ => Self::Each(vec![Answer::Fail; length]),
            },
            () if std::mem::take(&mut world.is_stuck) => match length {
                1 => Self::Each(vec![Answer::of_stuck_key(world)]),
                _ => Self::Whole { panics: false },
            },
            () if world.fault(faults.absurd_batch) && world.random.chance(0.5) => {
                Self::TooFew(length - 1)
            }
            () if world.fault(faults.absurd_batch) => Self::Outside(length),
            () if world.fault(faults.partial_batch) => {
                Self::DoneFirst(world.random.index(length) + 1)
            }
            () if world.fault(faults.fail) && world.random.chance(0.5) => {
                Self::FailedAt(world.random.index(length))
            }
            () if world.fault(faults.fail) => Self::Whole { panics: false },
            () if world.fault(faults.panic) => Self::Whole { panics: true },
            () if world.random.chance(0.5) => {
                let draw = |world: &mut World| match Answer::draw(world, false) {
                    Answer::Panic => Answer::Fail,
                    answer => answer,
                };
                Self::Each((0..length).map(|_| draw(world)).collect())
            }
            () => Self::Done,
        }
    }

    /// Returns the outcome that the engine must apply to each message.
    pub(super) fn says(&self, items: &[Item]) -> Vec<Said> {
        let done_below = |end: usize| {
            let said = |index| if index < end { Said::Done } else { Said::Failed };
            (0..items.len()).map(said).collect()
        };
        match self {
            Self::Done => done_below(items.len()),
            Self::Whole { .. } | Self::TooFew(_) | Self::Outside(_) => done_below(0),
            Self::DoneFirst(done) => done_below(*done),
            Self::FailedAt(index) => done_below(*index),
            Self::ForAll(
                first @ (Answer::RetryAfter(_) | Answer::TryLater(_) | Answer::Stop),
                length,
            ) => Self::Each([vec![*first], vec![Answer::Done; length - 1]].concat()).says(items),
            Self::ForAll(answer, length) => vec![answer.says().unwrap_or(Said::Failed); *length],
            Self::Each(answers) => {
                let mut says: Vec<Said> = Vec::with_capacity(items.len());
                for (index, answer) in answers.iter().enumerate() {
                    let said = answer.says().unwrap_or(Said::Failed);
                    let same = |(before, said): (&Item, &Said)| {
                        let item = &items[index];
                        let is_free = item.lane == keylane_testkit::guarantee::Lane::Free;
                        let lanes = (before.queue, &before.lane) == (item.queue, &item.lane);
                        lanes && !is_free && !said.frees_the_lane()
                    };
                    let is_behind = items.iter().zip(&says).any(same);
                    says.push(if is_behind { Said::Ignored } else { said });
                }
                says
            }
        }
    }

    pub(super) fn handled(self) -> BatchHandled {
        let error = || "the simulation fails".into();
        match self {
            Self::Done => Ok(BatchOutcome::Done),
            Self::Whole { panics: true } => panic_quietly(),
            Self::Whole { panics: false } => Err(error()),
            Self::DoneFirst(done) => Ok(BatchOutcome::DoneFirst(done)),
            Self::Outside(length) => Ok(BatchOutcome::DoneFirst(length + 1)),
            Self::FailedAt(index) => Ok(BatchOutcome::FailedAt { index, error: error() }),
            Self::Each(answers) => {
                Ok(BatchOutcome::Each(answers.into_iter().map(Answer::handled).collect()))
            }
            Self::ForAll(answer, length) => crate::for_all(answer.handled(), length),
            Self::TooFew(length) => {
                Ok(BatchOutcome::Each((0..length).map(|_| Ok(Outcome::Done)).collect()))
            }
        }
    }
}

/// What the holder of a ticket does with it.
#[derive(Debug, Clone, Copy)]
pub(super) enum TicketAnswer {
    Settle(Answer),
    Drop,
    /// Reports a success without doing the write, because the queue [is lost](is_lost).
    Omit,
}

impl TicketAnswer {
    pub(super) fn draw(world: &mut World, ticket: &crate::Ticket) -> Self {
        let dropped = world.plan.faults.ticket_dropped;
        if world.fault(dropped) {
            return Self::Drop;
        }
        match Answer::draw(world, false) {
            Answer::Panic => Self::Settle(Answer::Fail),
            Answer::Done if is_lost(ticket.cancel_reason()) => Self::Omit,
            answer => Self::Settle(answer),
        }
    }

    pub(super) fn says(self) -> Said {
        match self {
            Self::Settle(answer) => answer.says().unwrap_or(Said::Failed),
            Self::Drop | Self::Omit => Said::Failed,
        }
    }

    pub(super) fn settle(self, ticket: crate::Ticket, with: impl FnOnce(Handled) -> Handled) {
        match self {
            Self::Settle(answer) => ticket.settle(with(answer.handled())),
            Self::Drop => drop(ticket),
            Self::Omit => ticket.done(),
        }
    }
}

/// Returns whether the failure policy skips messages whose attempts are exhausted.
pub(super) fn policy_skips(world: &World) -> bool {
    let policy = &world.plan.options.failure;
    policy.attempts_max.is_some() && policy.exhausted == Exhausted::Skip
}
