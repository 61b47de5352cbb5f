//! One process of the group: a consumer with the same parts as in production, whose threads run in
//! steps.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, unbounded};
use keylane_source::{Source, SourceError, SourceEvent};
use keylane_testkit::guarantee::MemberId;

use super::futures::Runtime;
use super::isolation::SimDisk;
use super::listener::{self, SKIPPED};
use super::sink::SimSink;
use super::source::SimSource;
use super::worker::{Ready, SimWorker};
use super::world::{Desk, SharedWorld, World};
use crate::config::{Config, Exhausted, Refused};
use crate::error::Error;
use crate::observer::Event;
use crate::pipeline::execute::cell::ShardCell;
use crate::pipeline::execute::pool::{Submit, Task};
use crate::pipeline::flow::permits::Permits;
use crate::pipeline::pull::source_loop::at_end::AT_END;
use crate::pipeline::pull::source_loop::{SourceLoop, Step};
use crate::pipeline::route::order::needs_pool;
use crate::pipeline::shared::scratch::{Job, Scratch};
use crate::pipeline::shared::{PendingLetter, Shared};
use crate::pipeline::threads::{Parts, send_letter};
use crate::report::StopReport;
use crate::time::Clock;

/// The prefix of the reason for skipping a message whose dead letter the sink has rejected.
const REFUSED: &str = "the dead-letter sink refused it";

/// How long a stop may overrun its deadline.
const GRACE: Duration = Duration::from_millis(500);

/// A simulated consumer process, with its source, workers and dead-letter sink.
pub(super) struct Process {
    pub(super) member: MemberId,
    pub(super) source: SimSource,
    pub(super) source_loop: SourceLoop,
    pub(super) shared: Arc<Shared>,
    pub(super) workers: Vec<SimWorker>,
    pending_letters: Option<Receiver<PendingLetter>>,
    pub(super) sink: SimSink,
    runtime: Runtime,
    spill: Option<(Scratch, Receiver<Job>)>,
    permits: Option<Arc<Permits>>,
    may_be_throttled: bool,
    world: SharedWorld,
    events: Vec<SourceEvent>,
    polled: Result<(), SourceError>,
    state: State,
    /// The time and the timeout of the stop request with the earliest deadline.
    stop_asked: Option<(Instant, Duration)>,
    pub(super) ended: Option<Result<StopReport, Error>>,
}

/// The state of the source thread.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Step,
    Polling(Instant),
    BackingOff(Instant),
    Closing(Instant),
    Ended,
}

/// A simulated thread of a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Actor {
    Source,
    Worker(usize),
    /// The dead-letter thread passes a dead letter to the sink.
    Sink,
    /// The sink acknowledges a dead letter.
    Ack,
    /// The async runtime polls a future.
    Runtime,
    /// The spill thread runs a job.
    Disk,
}

impl Process {
    pub(super) fn start(world: &SharedWorld) -> Self {
        let (member, plan) = {
            let world = &mut *world.lock();
            let member = MemberId(u32::try_from(world.desks.len()).expect("few processes"));
            world.desks.push(Desk::default());
            world.trace.line(|| format!("{member:?} starts"));
            (member, Arc::clone(&world.plan))
        };
        let told = world.clone();
        let observer = move |event: &Event| observe(&mut told.lock(), member, event);
        let mut config = plan.config(u64::from(member.0), Arc::new(observer));
        world.lock().release(member, &mut config);
        world.lock().isolate_crashes(&mut config);
        plan.give_orders(member, &mut config);
        plan.give_tenants(member, &mut config);
        let config = Arc::new(config);
        check(&config, plan.has_sink);
        let source = SimSource::new(world.clone(), member);
        let runtime = Runtime::default();
        let factory = listener::factory(world, member, &runtime);
        let factory = if plan.is_per_key { factory.per_key() } else { factory };
        let (pool, submitted) = unbounded();
        let pool = needs_pool(config.mode)
            .then(|| -> Submit { Arc::new(move |cell| drop(pool.send(cell))) });
        let of_pool = if pool.is_some() { config.shards } else { 0 };
        let parts = Parts::new(&config, source.waker(), plan.has_sink, &factory, pool);
        let Parts { shared, source_loop, shard_threads, pending_letters } = parts;
        let takes_permits = plan.has_limits || plan.open_max.is_some();
        let permits = takes_permits.then(|| Arc::clone(&source_loop.flow().permits));
        let workers = shard_threads.into_iter().enumerate();
        let workers = workers.map(|(thread, own)| SimWorker::new(own, world, (member, thread)));
        let of_pool =
            (0..of_pool).map(|thread| SimWorker::of_pool(&submitted, world, (member, thread)));
        Self {
            member,
            source,
            source_loop,
            spill: config
                .spill
                .as_ref()
                .map(|it| (Scratch::new(SimDisk::new(world), it.1), shared.scratch.open())),
            shared,
            workers: workers.chain(of_pool).collect(),
            pending_letters,
            sink: SimSink { world: world.clone(), member, epoch: None, pending: Vec::new() },
            runtime,
            permits,
            may_be_throttled: plan.service.postpones,
            world: world.clone(),
            events: Vec::new(),
            polled: Ok(()),
            state: State::Step,
            stop_asked: None,
            ended: None,
        }
    }

    /// Returns whether the process is still a member of the group.
    pub(super) fn is_member(&self) -> bool {
        self.state != State::Ended
    }

    /// Returns whether a dead letter is in flight.
    pub(super) fn has_letters(&self) -> bool {
        let posted = self.pending_letters.as_ref().is_some_and(|posted| !posted.is_empty());
        posted || self.sink.next_due().is_some()
    }

    /// Returns the deadline of the source thread's poll, or `None` if it is not polling.
    pub(super) fn waits_until(&self) -> Option<Instant> {
        match self.state {
            State::Polling(until) => Some(until),
            _ => None,
        }
    }

    /// Describes a queue for which the engine considers a higher offset committed than the broker
    /// has stored, if there is such a queue.
    pub(super) fn believes_in_commit(&self, world: &mut World) -> Option<String> {
        if !self.events.is_empty() {
            return None; // It has yet to hear of something.
        }
        self.source_loop.acknowledged().find_map(|(queue, acknowledged)| {
            let stored = world.broker.queue(queue).stored;
            let wrong = stored < Some(acknowledged) && self.source.may_commit(world, queue);
            wrong.then(|| {
                format!(
                    "{queue} is taken for committed at {acknowledged}, and {stored:?} is stored"
                )
            })
        })
    }

    /// Returns whether the shard is idle, and stays so until another thread wakes it.
    pub(super) fn is_waiting(&self, shard: &ShardCell) -> bool {
        if let Some(permits) = &self.permits {
            // The shard may be waiting for a permit: all permits are in use, or a permit was
            // granted to a thread that is still in a call.
            if permits.are_taken() || self.workers.iter().any(SimWorker::is_in_call) {
                return false;
            }
        }
        // Throttled calls limit the permits even if the plan has no limits.
        if self.may_be_throttled && self.source_loop.flow().permits.are_taken() {
            return false;
        }
        match shard.task() {
            Some(task) => task.is_at_rest() && !shard.has_exited(),
            None => self.workers.iter().any(|worker| worker.waits_for(shard.index)),
        }
    }

    /// Returns the messages that wait although a worker is idle, and the source loop's step count.
    pub(super) fn starved(&self, plan: &super::plan::Plan) -> (Vec<String>, u64) {
        let has_permit = self.permits.as_ref().is_none_or(|permits| permits.has_spare());
        let is_idle = has_permit && self.workers.iter().any(SimWorker::is_waiting);
        self.source_loop.starved(is_idle, plan.is_shared && self.permits.is_none())
    }

    /// Returns whether all threads and futures of the process have ended.
    pub(super) fn is_over(&self) -> bool {
        let have_ended = self.workers.iter().all(SimWorker::has_ended) && self.runtime.open() == 0;
        !self.is_member() && have_ended
    }

    /// Calls `found` with the process's actors, and when each can run.
    pub(super) fn ready(&self, world: &World, mut found: impl FnMut(Actor, Ready)) {
        found(Actor::Source, self.source_ready(world));
        for (index, worker) in self.workers.iter().enumerate() {
            found(Actor::Worker(index), worker.ready(world));
        }
        if self.pending_letters.as_ref().is_some_and(|posted| !posted.is_empty()) {
            found(Actor::Sink, Ready::Now);
        }
        found(Actor::Ack, Ready::at(self.sink.next_due(), world.now));
        if self.spill.as_ref().is_some_and(|(_, jobs)| !jobs.is_empty()) {
            found(Actor::Disk, Ready::Now);
        }
        if self.runtime.is_woken() {
            found(Actor::Runtime, Ready::Now);
        }
    }

    fn source_ready(&self, world: &World) -> Ready {
        let now = world.now;
        match self.state {
            State::Step => Ready::Now,
            State::Polling(_) | State::BackingOff(_) if self.source.is_woken() => Ready::Now,
            State::Polling(until) => {
                let due = self.source.next_due(world).map_or(until, |due| due.min(until));
                Ready::at(Some(due), now)
            }
            State::BackingOff(until) => Ready::at(Some(until), now),
            State::Closing(until) => {
                let answered = self.source.answered_at(world);
                Ready::at(Some(answered.map_or(until, |at| at.min(until))), now)
            }
            State::Ended => Ready::Woken,
        }
    }

    pub(super) fn step(&mut self, actor: Actor) {
        let breaker = self.open_breaker();
        self.world.lock().note_successes(self.member, self.source_loop.flow().successes());
        self.world.lock().desk(self.member).flow.is_breaker_open = breaker.is_some();
        let exhausted = self.world.lock().desk(self.member).flow.exhausted;
        match actor {
            Actor::Source => self.step_source(),
            Actor::Worker(index) => self.workers[index].step(),
            Actor::Sink => self.step_sink(),
            Actor::Disk => {
                let (scratch, jobs) = self.spill.as_mut().expect("it has a job");
                jobs.try_recv().into_iter().for_each(|job| job(scratch));
                scratch.trim(1);
            }
            Actor::Runtime => self.step_runtime(),
            Actor::Ack => {
                let now = self.world.lock().now;
                self.sink.acknowledge(now);
            }
        }
        self.check_limit();
        if breaker.is_some() && breaker == self.open_breaker() {
            let world = &mut *self.world.lock();
            if world.desk(self.member).flow.exhausted > exhausted {
                world.wrong(format!("{:?} skips a message while its breaker is open", self.member));
            }
        }
        if self.world.lock().plan.has_limits {
            super::flow::change_limits(self.source_loop.flow(), &self.world);
            self.change_rules(&self.world);
        }
        if actor == Actor::Source {
            self.release_unroutable();
        }
    }

    /// Lifts the budget once the faults have ended, because more messages may be unroutable than it
    /// admits.
    fn release_unroutable(&self) {
        let world = self.world.lock();
        let applies =
            world.calm && world.plan.routes && world.plan.options.flow.dead_letter_budget.is_some();
        drop(world);
        let waits = |cell: &Arc<ShardCell>| cell.shard.lock().has_unroutable_over_budget();
        if applies && self.source_loop.shards().iter().any(waits) {
            _ = self.source_loop.lift_budget();
        }
    }

    /// Returns how often the circuit breaker has opened, if it is open now.
    fn open_breaker(&self) -> Option<u64> {
        let view = self.source_loop.flow().view();
        view.is_open.then_some(view.openings)
    }

    /// Polls a task. No future may start while the consumer is paused or stopped.
    fn step_runtime(&mut self) {
        let (admits, before) = (self.shared.gate.admits(), self.world.lock().delivered);
        let pick = self.world.lock().random.index(4);
        self.runtime.step(pick);
        let world = &mut *self.world.lock();
        if !admits && world.delivered > before {
            world.wrong(format!("{:?} starts a future while paused or stopped", self.member));
        }
    }

    /// Checks that calls and tickets stay within the concurrency limit.
    fn check_limit(&self) {
        let mut world = self.world.lock();
        let Some(limit) = world.plan.concurrency_limit() else { return };
        let calls = &world.desks[self.member.0 as usize].calls;
        let tickets = world.tickets.iter().filter(|ticket| {
            ticket.member == self.member && calls.values().all(|call| call.id != ticket.call)
        });
        let open = calls.len() + tickets.count();
        if open > limit {
            world.wrong(format!("{:?} has {open} calls and tickets, limit {limit}", self.member));
        }
    }

    fn step_sink(&mut self) {
        let Some(posted) = self.pending_letters.as_ref().and_then(|posted| posted.try_recv().ok())
        else {
            return;
        };
        self.sink.epoch = posted.epoch(self.source_loop.shards());
        send_letter(&mut self.sink, posted, &self.shared);
    }

    fn step_source(&mut self) {
        let now = Clock.now();
        match self.state {
            State::Step => self.step_coordinator(now),
            State::Polling(_) | State::BackingOff(_) => {
                let limits = self.source_loop.limits();
                self.polled = self.source.poll(limits, Duration::ZERO, &mut self.events);
                self.state = State::Step;
            }
            State::Closing(_) => {
                let closed = self.source.close(Duration::ZERO, &mut self.events);
                let events = std::mem::take(&mut self.events);
                self.source_loop.handle_last_commit_results(&mut self.source, events, now);
                let result = self.source_loop.result(closed, now);
                self.shared.timers.close();
                self.state = State::Ended;
                self.check_end(&result, now);
                self.ended = Some(result);
            }
            State::Ended => {}
        }
    }

    fn step_coordinator(&mut self, now: Instant) {
        if self.shared.ending.requested().is_some() {
            self.world.lock().desk(self.member).is_stopping = true;
        }
        let polled = std::mem::replace(&mut self.polled, Ok(()));
        self.accept_duplicates(&Arc::clone(&self.world), now);
        self.source.restarts = self.source_loop.restarts();
        for queue in self.source_loop.expired_leases() {
            self.source.allow_restart_if_proven(queue, now);
        }
        let step = self.source_loop.step(&mut self.source, &mut self.events, polled, now);
        self.shared.reports.flush();
        self.note_ceilings(&mut self.world.lock());
        for number in self.source_loop.budget_numbers() {
            self.world.lock().trace.add(number as u64);
        }
        if !self.events.is_empty() {
            self.world.lock().wrong("a step did not take what the source had reported");
        }
        self.state = match step {
            Step::Poll(wait) => State::Polling(now + wait),
            Step::BackOff(delay) => State::BackingOff(now + delay),
            Step::Close(timeout) => State::Closing(now + timeout),
        };
        if self.stop_asked.is_none()
            && self.source_loop.waits_for_withdrawal()
            && self.world.lock().stops_at_withdrawal()
        {
            self.stop(Duration::from_secs(30));
        }
    }

    /// Requests a stop, a graceful stop or a drain, as an application would.
    pub(super) fn stop(&mut self, deadline: Duration) {
        let mut world = self.world.lock();
        world.trace.line(|| format!("{:?} is to stop within {deadline:?}", self.member));
        let now = world.now;
        let drains = world.random.chance(0.3);
        // Decide by the step count, without consuming a random number, so that the regression seeds
        // still reproduce their runs.
        let is_graceful = world.trace.steps().is_multiple_of(2);
        drop(world);
        let until = |(at, within): (Instant, Duration)| at + within;
        let asked = (now, deadline);
        let first = self.stop_asked.is_none_or(|before| until(asked) < until(before));
        // A request that arrives while the source is closing no longer affects the deadline.
        if first && !matches!(self.state, State::Closing(_) | State::Ended) {
            self.stop_asked = Some(asked);
        }
        if drains {
            self.shared.request_drain("the simulation drains it", deadline);
        } else if is_graceful {
            self.shared.request_graceful_stop("the simulation stops it gracefully", deadline);
        } else {
            self.shared.request_stop_within("the simulation stops it", deadline);
        }
    }

    /// Checks that the stop met its deadline, and that a successful stop left no running call or
    /// missing commit.
    fn check_end(&self, result: &Result<StopReport, Error>, now: Instant) {
        let mut world = self.world.lock();
        let member = self.member;
        world.trace.line(|| format!("{member:?} has ended: {result:?}"));
        if let Some((asked_at, deadline)) = self.stop_asked {
            let late = now.saturating_duration_since(asked_at);
            if late > deadline + GRACE + world.lost_time_since(asked_at) {
                world.wrong(format!("{member:?} took {late:?} to stop within {deadline:?}"));
            }
        }
        let report = match result {
            Ok(report) => report,
            Err(error) if error.is_interrupted() => error.report().expect("it has stopped"),
            Err(_) => return,
        };
        world.check_backfill(member, report);
        world.check_redelivered(member, report, self.source_loop.queues());
        if self.workers.iter().any(SimWorker::is_in_call) || self.runtime.open() > 0 {
            world.wrong(format!("{member:?} stopped well while a call is running"));
        }
        if !report.all_committed() {
            world.wrong(format!("{member:?} stopped well without its commits: {report}"));
        }
    }
}

impl Drop for Process {
    /// Breaks the reference cycle between a pooled shard and its worker. The shard does that itself
    /// when it exits, but not if the process is killed.
    fn drop(&mut self) {
        self.runtime.shut_down();
        self.shared.timers.close();
        for cell in self.source_loop.shards().iter() {
            drop(cell.task().and_then(Task::begin));
        }
    }
}

fn check(config: &Config, has_sink: bool) {
    config.check(has_sink, false).expect("the simulator draws options that can work");
}

/// Checks an event of the engine, and passes on what the checkers need to know.
fn observe(world: &mut World, member: MemberId, event: &Event) {
    if world.desk(member).is_dead {
        return;
    }
    world.trace.line(|| format!("{member:?} reports: {event}"));
    world.trace.add_text(&event.to_string());
    world.observe_handover(member, event);
    match event {
        Event::Started { queue, epoch, .. } => {
            world.started(member, *queue, *epoch);
        }
        Event::SourceTrouble { lasting, .. } if lasting.is_zero() => world.outage(member, true),
        Event::SourceRecovered { .. } => world.outage(member, false),
        Event::Stopping { reason } if reason == AT_END => {
            let desk = world.desk(member);
            desk.service.at_end = desk.current.clone();
        }
        Event::RoutingChanged { queue } if !world.may_seem_rerouted(*queue) => {
            world.wrong(format!("{queue}: the routing has not changed"))
        }
        Event::Sought { queue, .. } => world.forget_stored_outputs(*queue),
        Event::Unblocked { messages, .. } => world.desk(member).may_skip += messages,
        Event::Skipped { queue, offset, reason, .. } if reason == "covered by a rule" => {
            world.check_ruled(member, *queue, *offset);
            world.given_up(member, *queue, *offset);
        }
        Event::Skipped { queue, offset, reason, .. } if reason == "requested by an operator" => {
            match world.desk(member).may_skip.checked_sub(1) {
                Some(left) => world.desk(member).may_skip = left,
                None => world.wrong(format!("{queue} {offset} is skipped without a request")),
            }
            world.given_up(member, *queue, *offset);
        }
        Event::DeadLettered { queue, offset, reason, .. } if super::sink::is_purged(reason) => {
            world.count_letter(member, *queue, *offset);
        }
        Event::LockLost { queue } => world.lock_lost(member, *queue),
        Event::RevokeTimedOut { queue, .. } => world.timed_out(member, *queue),
        Event::Skipped { queue, offset, attempts, reason, .. } if reason != SKIPPED => {
            let is_exhausted = !reason.starts_with(REFUSED) && !reason.contains("routing function");
            let has_dead_keys = world.plan.options.flow.dead_key_after.is_some();
            let policy = world.plan.options.failure;
            let is_spent =
                policy.attempts_max.is_some_and(|most| *attempts >= most || has_dead_keys);
            let is_overdue = is_exhausted && world.is_overdue(member, !is_spent);
            world.desk(member).flow.exhausted += u64::from(is_exhausted && !is_overdue);
            let allowed = policy.exhausted == Exhausted::Skip && (is_spent || is_overdue)
                || world.plan.options.refused == Refused::Skip && reason.starts_with(REFUSED);
            if !allowed {
                world.wrong(format!("{queue} {offset} is skipped after {attempts} attempts"));
            }
            world.given_up(member, *queue, *offset);
        }
        _ => {}
    }
}
