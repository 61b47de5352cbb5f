//! The deterministic simulator. It runs the engine's state machines on one thread, in virtual time,
//! and in a random order that a seed determines. Several consumer processes share one simulated
//! broker, while faults are injected. After the faults end, every message must be handled and
//! committed.
//!
//! ```text
//! seed ─► plan: sizes, options, faults
//!           │
//!   ┌───────┴────────┐    steps      ┌──────────────────────────┐    ┌───────────────────────┐
//!   │ pick an actor  │ ────────────► │ processes: source thread,│ ─► │ world: broker, time,  │
//!   └───────┬────────┘               │ shards, sink             │    │ records of calls      │
//!           │                        └──────────────────────────┘    └──────────┬────────────┘
//!           └─► surroundings: assignments, crashes, resets, …                   ▼
//!                                                        the test kit's guarantee checkers
//! ```
//!
//! Invariants:
//!
//! - *Nothing depends on the real clock, a hash map's order or the OS scheduler*, so a seed always
//!   reproduces the same run.
//! - *The world's mutex is not held while the engine is called.*
//! - *The checkers observe the engine from outside.* They rely on the engine's events only for
//!   facts that cannot be observed otherwise (`process.rs`).
//!
//! The simulator covers neither races within a step, which the `loom` models explore, nor the
//! broker adaptors.

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::{Duration, Instant};

use keylane_testkit::guarantee::Moment;
use parking_lot::Mutex;

mod barrier;
mod broker;
mod calm;
mod crashes;
mod faults;
mod flow;
mod futures;
mod handover;
mod isolation;
mod listener;
mod newest;
mod operator;
mod orderly;
mod orders;
mod outputs;
mod per_key;
mod plan;
mod process;
pub(crate) mod random;
mod service;
mod sink;
mod source;
mod surroundings;
mod tenants;
#[cfg(test)]
mod tests;
mod watch;
mod worker;
mod world;

pub use self::crashes::has_crash_isolation;
pub use self::flow::has_flow_control;
pub use self::newest::has_newest_per_key;
use self::plan::{MS, Plan, SECOND};
use self::process::{Actor, Process};
use self::random::Random;
pub(crate) use self::source::expect_scan;
use self::surroundings::Agenda;
pub use self::tenants::has_tenants;
use self::worker::Ready;
use self::world::{SharedWorld, World};
use crate::pipeline::execute::cell::ShardCell;
use crate::pipeline::shared::user_code::panic_text;

/// The longest stall allowed after the faults end, in virtual time and in steps.
const STANDSTILL: (Duration, u64) = (Duration::from_secs(600), 2_000_000);
/// The maximum number of consecutive steps without an idle moment, a delivery or a stored commit.
const BUSY_STEPS_MAX: u64 = 10_000;
/// The maximum number of steps without an advance of the committed offsets, once the faults have
/// ended.
const STEPS_MAX: u64 = 5_000_000;
/// The number of steps after which the faults end at the latest.
const CHAOS_STEPS_MAX: u64 = 100_000;

/// Statistics of a successful run.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct Summary {
    /// A hash of the run's events: equal for equal seeds, and different for nearly any other run.
    pub digest: u64,
    /// The number of deliveries, including retries.
    pub delivered: u64,
    /// The number of messages produced.
    pub produced: u64,
    /// The number of steps executed.
    pub steps: u64,
    /// The virtual time that has elapsed.
    pub virtual_time: Duration,
    /// The number of processes started, including restarts.
    pub processes: usize,
}

/// A violation, with the plan and the trace that led to it.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Failure {
    /// The seed that reproduces the run.
    pub seed: u64,
    /// A description of the violation.
    pub violation: String,
    /// The options and faults of the run.
    pub plan: String,
    /// The last events before the violation.
    pub trace: Vec<String>,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}", self.plan)?;
        self.trace.iter().try_for_each(|line| writeln!(f, "{line}"))?;
        write!(f, "seed {}: {}", self.seed, self.violation)
    }
}

/// Runs the simulation for this seed.
///
/// # Errors
///
/// Returns the first violation. A failed run is repeated with tracing, to fill in the trace.
pub fn run(seed: u64) -> Result<Summary, Box<Failure>> {
    run_once(seed, false).or_else(|_| run_once(seed, true))
}

/// The regression seeds, each of which finds a planted fault.
pub fn corpus() -> Vec<u64> {
    let lines = include_str!("../seeds.txt").lines().filter(|line| !line.starts_with('#'));
    let seeds = lines.filter_map(|line| line.split_whitespace().next());
    seeds.map(|seed| seed.parse().expect("a number, then a fault")).collect()
}

fn run_once(seed: u64, in_words: bool) -> Result<Summary, Box<Failure>> {
    let mut simulation = Simulation::new(seed, in_words);
    simulation.run();
    simulation.end(seed)
}

/// The state of one run: the world, its processes, and the scheduler that steps them.
struct Simulation {
    world: SharedWorld,
    processes: Vec<Process>,
    agenda: Agenda,
    trouble_pause: Duration,
    produce_pause: Duration,
    phase: Phase,
    /// Whether every queue has received more messages since the faults ended.
    topped_up: bool,
    /// The last value of `Progress::handled`, and the step at which the current busy period began.
    /// A busy period ends when that value changes or all actors are idle.
    busy_since: (u64, u64),
    /// The greatest sum of committed offsets since the faults ended, and the step that reached it.
    furthest: (u64, u64),
    ready: Vec<Turn>,
    /// The last observed epoch and watermark, by process and queue.
    marks: std::collections::BTreeMap<(u32, keylane_source::QueueId), (u64, u64)>,
    /// The last clock reading of each actor, by process and actor.
    read_at: std::collections::BTreeMap<(u32, u64), Instant>,
}

/// The phase of a run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// Faults are injected until this time.
    Chaos(Instant),
    /// The faults have ended, and all messages must now be handled.
    Calm(Progress),
    /// All messages are handled, and the processes are stopping.
    Stopping,
    Over,
}

/// A snapshot of a run's progress.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Progress {
    /// Messages delivered and commits stored.
    handled: u64,
    /// The sum of the committed offsets.
    committed: u64,
    at: Instant,
    step: u64,
}

impl Progress {
    fn of(world: &World) -> Self {
        let stored: u64 = world.broker.queues.iter().map(|queue| queue.stores).sum();
        let offsets = world.broker.queues.iter().filter_map(|queue| queue.stored);
        let committed = offsets.fold(0, |sum: u64, offset| sum.wrapping_add(offset.get()));
        let (at, step) = (world.now, world.trace.steps());
        Self { handled: world.delivered + stored, committed, at, step }
    }

    fn stands_still_since(&self, before: &Self) -> bool {
        let (time, steps) = STANDSTILL;
        self.at > before.at + time || self.step > before.step + steps
    }
}

/// The actor that executes a step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Turn {
    Surroundings,
    Process(usize, Actor),
}

impl Simulation {
    fn new(seed: u64, in_words: bool) -> Self {
        let mut random = Random::new(seed);
        let plan = Plan::draw(seed, &mut random)
            .with_backlog(seed)
            .with_isolation(seed)
            .with_service(seed)
            .with_barriers(seed)
            .with_outputs(seed)
            .with_handover(seed);
        let plan = plan.with_flow_control(seed).with_tenants(seed).with_crashes(seed);
        let plan = plan.with_newest_per_key(seed).with_two_orders(seed).with_limits(seed);
        let plan = Arc::new(plan.with_calls_per_key(seed));
        let start = origin();
        crate::time::Clock.set_unix(start, Duration::ZERO);
        let mut world = World::new(Arc::clone(&plan), random, start, in_words);
        world.advance(start);
        for slot in 0..plan.queues {
            let many = world.random.chance(0.5);
            let count = if many { plan.messages / 2 / plan.queues as u64 } else { 0 };
            world.produce(slot, count);
            world.broker.queues[slot].assign_at = Some(start);
        }
        let left_to_produce = plan.messages.saturating_sub(world.produced);
        let (produce_at, trouble_at) = (start, start + world.random.time(MS, SECOND));
        let starts = (0..plan.processes).map(|_| start + world.latency()).collect();
        let agenda = Agenda { produce_at, left_to_produce, trouble_at, starts };
        Self {
            world: Arc::new(Mutex::new(world)),
            processes: Vec::new(),
            agenda,
            trouble_pause: (plan.chaos / 20).max(MS),
            produce_pause: (plan.chaos / 10).max(MS),
            phase: Phase::Chaos(start + plan.chaos),
            topped_up: false,
            busy_since: (0, 0),
            furthest: (0, 0),
            ready: Vec::new(),
            marks: std::collections::BTreeMap::new(),
            read_at: std::collections::BTreeMap::new(),
        }
    }

    fn run(&mut self) {
        while self.phase != Phase::Over && self.world.lock().violation.is_none() {
            match self.next_turn() {
                Some(turn) => self.try_step(turn),
                None => self.wait(),
            }
            self.change_phase();
        }
    }

    /// Picks a random actor among those that are ready to run.
    fn next_turn(&mut self) -> Option<Turn> {
        let mut guard = self.world.lock();
        let world = &mut *guard;
        self.ready.clear();
        let now = world.now;
        if Ready::at(self.next_due(world), now) == Ready::Now {
            self.ready.push(Turn::Surroundings);
        }
        for (index, process) in self.processes.iter().enumerate() {
            process.ready(world, |actor, ready| {
                if ready == Ready::Now {
                    self.ready.push(Turn::Process(index, actor));
                }
            });
        }
        if self.ready.is_empty() {
            return None;
        }
        let chosen = world.random.index(self.ready.len());
        Some(self.ready[chosen])
    }

    /// Executes a step, and records a panic as a violation. The engine catches panics of user code,
    /// so a panic that arrives here is a bug in the engine.
    fn try_step(&mut self, turn: Turn) {
        if let Err(panic) = catch_unwind(AssertUnwindSafe(|| self.step(turn))) {
            let what = format!("{turn:?} panicked: {}", panic_text(panic));
            self.world.lock().wrong(what);
        }
    }

    fn step(&mut self, turn: Turn) {
        {
            let mut world = self.world.lock();
            world.trace.step();
            world.trace.add(turn.number());
            // Each step takes a little time, or much more if the thread is descheduled.
            let starves = world.plan.faults.starves;
            if world.fault(starves) {
                let time = world.random.time(Duration::from_micros(1), 20 * MS);
                world.lose_time(time);
            } else {
                let to = world.now + Duration::from_nanos(world.random.below(3_000));
                world.advance(to);
            }
        }
        match turn {
            Turn::Surroundings => {
                self.settle_ended_tickets();
                self.step_surroundings();
            }
            Turn::Process(index, actor) => {
                self.read_time(index, turn);
                self.processes[index].step(actor);
                self.check(index);
                self.check_crashes(index);
            }
        }
        self.bury();
        self.check_busy(&turn);
    }

    /// Sets the clock that the actor reads in this step. A thread may be descheduled after reading
    /// the clock, so its reading can be older than other threads' actions. The readings of one
    /// thread never go backwards.
    fn read_time(&mut self, index: usize, turn: Turn) {
        let world = &mut *self.world.lock();
        let early = world.plan.faults.reads_time_early;
        if early == 0.0 {
            return;
        }
        // With queue locks, the clock may lag by only 0.5 ms. The engine stops trusting a lock at
        // least 1 ms before the broker expires it, so that lag is safe.
        let most = if world.plan.locks.is_some() { MS / 2 } else { 20 * MS };
        let behind = match world.fault(early) {
            true => world.random.time(Duration::from_micros(1), most),
            false => Duration::ZERO,
        };
        // Identify the process by its member id, because its index changes when others exit.
        let who = (self.processes[index].member.0, turn.number() & !0xFF00);
        let before = self.read_at.get(&who).copied().unwrap_or(world.start);
        let read = world.now.checked_sub(behind).map_or(before, |read| read.max(before));
        self.read_at.insert(who, read);
        crate::time::Clock.set_virtual(Some(read));
    }

    /// Detects a busy loop: many steps without progress and without an idle moment.
    fn check_busy(&mut self, turn: &Turn) {
        let world = &mut *self.world.lock();
        let (handled, steps) = (Progress::of(world).handled, world.trace.steps());
        if handled != self.busy_since.0 {
            self.busy_since = (handled, steps);
        } else if steps - self.busy_since.1 > BUSY_STEPS_MAX {
            world.wrong(format!(
                "{BUSY_STEPS_MAX} steps without a pause, and for nothing: {turn:?}"
            ));
        }
    }

    /// Checks the process's invariants and the guarantees after a step.
    fn check(&mut self, index: usize) {
        let mut guard = self.world.lock();
        let world = &mut *guard;
        let process = &mut self.processes[index];
        let deep = world.random.chance(0.03);
        if !process.is_member() {
            return; // What it has left is nobody's any more.
        }
        if let Err(wrong) = process.source_loop.audit(deep) {
            world.wrong(format!("{:?}: {wrong}", process.member));
        }
        if deep {
            for problem in process.source_loop.queue_problems(world.now) {
                world.trace.add_text(&problem.what);
            }
        }
        if world.plan.service.postpones {
            process.check_starvation(world);
        }
        if let Some(wrong) = process.believes_in_commit(world) {
            world.wrong(format!("{:?}: {wrong}", process.member));
        }
        if world.random.chance(0.1) {
            for (queue, epoch, watermark) in process.source_loop.watermarks() {
                let key = (process.member.0, queue);
                let before = self.marks.insert(key, (epoch, watermark.get()));
                let falls = before.is_some_and(|before| before > (epoch, watermark.get()));
                if falls {
                    world.wrong(format!("the watermark of {queue} falls from {before:?}"));
                }
            }
        }
        if let Some(broken) = world.watch.broken() {
            world.wrong(broken);
        }
    }

    /// Removes a process that has exited, and schedules its replacement.
    fn bury(&mut self) {
        let Some(over) = self.processes.iter().position(Process::is_over) else { return };
        drop(self.processes.swap_remove(over));
        let mut world = self.world.lock();
        if self.phase != Phase::Stopping {
            let at = world.now + world.random.time(MS, 5 * SECOND);
            self.agenda.starts.push(at);
        }
    }

    /// Handles a moment at which no actor is ready: checks for lost wake-ups, then advances the
    /// time to the next deadline.
    fn wait(&mut self) {
        let mut guard = self.world.lock();
        let world = &mut *guard;
        let mut next = self.next_due(world);
        for process in &self.processes {
            process.ready(world, |_, ready| {
                if let Ready::At(at) = ready {
                    next = Some(next.map_or(at, |next| next.min(at)));
                }
            });
            world.check_isolation(process.member, process.starved(&world.plan));
            let waits = |shard: &ShardCell| process.is_waiting(shard);
            let Some(until) = process.waits_until() else { continue };
            world.check_timeouts(process.member);
            process.check_lag(world);
            if process.source_loop.flow().has_missed_timer(world.now, until) {
                world.wrong(format!("{:?} sleeps through a timer of flow control", process.member));
            }
            if let Err(wrong) = process.source_loop.audit_rest(world.now, until, waits) {
                world.wrong(format!("{:?}: {wrong}", process.member));
            }
        }
        self.busy_since.1 = world.trace.steps();
        match next {
            Some(next) => world.advance(next),
            None => world.wrong("everybody waits, and nothing will come"),
        }
    }

    fn change_phase(&mut self) {
        let now = self.world.lock().now;
        match self.phase {
            Phase::Chaos(until) => {
                let long = self.world.lock().trace.steps() > CHAOS_STEPS_MAX;
                if now >= until || long {
                    self.calm_down(now);
                }
            }
            Phase::Calm(before) => {
                if self.is_drained() {
                    if !self.top_up() {
                        self.stop_all();
                    }
                    return;
                }
                let progress = Progress::of(&self.world.lock());
                if progress.committed > self.furthest.0 {
                    self.furthest = (progress.committed, progress.step);
                }
                if progress.step > self.furthest.1 + STEPS_MAX {
                    let holding = self.holding();
                    self.world.lock().wrong(format!("it comes to no end: {holding}"));
                } else if progress.handled != before.handled {
                    self.phase = Phase::Calm(progress);
                } else if progress.stands_still_since(&before) {
                    let holding = self.holding();
                    self.world.lock().wrong(format!("not everything is handled: {holding}"));
                }
            }
            Phase::Stopping if self.processes.is_empty() => {
                self.world.lock().verify(Moment::Drained);
                self.world.lock().check_last_deliveries();
                self.world.lock().check_last_states();
                self.phase = Phase::Over;
            }
            Phase::Stopping | Phase::Over => {}
        }
    }

    fn end(self, seed: u64) -> Result<Summary, Box<Failure>> {
        drop(self.processes);
        crate::time::Clock.set_virtual(None);
        let tickets = std::mem::take(&mut self.world.lock().tickets);
        let ended = std::mem::take(&mut self.world.lock().ended_tickets);
        drop((tickets, ended));
        let world = Arc::into_inner(self.world).map(Mutex::into_inner);
        let world = world.expect("nobody has it any more");
        let Some(violation) = world.violation else {
            return Ok(Summary {
                digest: world.trace.digest(),
                delivered: world.delivered,
                produced: world.produced,
                steps: world.trace.steps(),
                virtual_time: world.now.saturating_duration_since(world.start),
                processes: world.desks.len(),
            });
        };
        let plan = world.plan.in_words();
        Err(Box::new(Failure { seed, violation, plan, trace: world.trace.into_lines() }))
    }
}

impl Turn {
    fn number(self) -> u64 {
        match self {
            Self::Surroundings => 1,
            Self::Process(index, Actor::Source) => 2 + ((index as u64) << 8),
            Self::Process(index, Actor::Sink) => 3 + ((index as u64) << 8),
            Self::Process(index, Actor::Ack) => 4 + ((index as u64) << 8),
            Self::Process(index, Actor::Disk) => 7 + ((index as u64) << 8),
            Self::Process(index, Actor::Runtime) => 6 + ((index as u64) << 8),
            Self::Process(index, Actor::Worker(worker)) => {
                5 + ((index as u64) << 8) + ((worker as u64) << 32)
            }
        }
    }
}

/// Returns the start of virtual time. The value is arbitrary, because only differences matter.
fn origin() -> Instant {
    crate::time::Clock.set_virtual(None);
    crate::time::Clock.now()
}
