//! Runs a scenario from one event to the next: starts and kills processes, and acts as the
//! operator.

use std::sync::Arc;
use std::time::{Duration, Instant};

use keylane_source::Message;
use parking_lot::Mutex;

use super::broker::{Connection, Storage};
use super::judge::BURST;
use super::options::Options;
use super::receiver::Receiver;
use super::sample::Sample;
use super::scenario::{Incident, SECOND, Scenario, What, Who};
use super::world::{EPOCH, SharedWorld, World};
use crate::allowance::Allowance;
use crate::config::{Effect, Rule, Subject};
use crate::health::ProblemKind;
use crate::pipeline::pull::crashes::{Isolation, MarkStore};
use crate::rig::{Abandoned, Capacity, Endpoint, Group, MemberSetup};
use crate::sim::random::Random;
use crate::time::Clock;

/// The time between the end of a process and the start of the next.
const RESTART: Duration = SECOND;
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);

struct Process {
    /// A group with this process as its only member.
    group: Group<Connection, Receiver>,
    is_paused: bool,
    is_leaving: bool,
}

struct Driver {
    scenario: Arc<Scenario>,
    world: SharedWorld,
    storage: Arc<Storage>,
    random: Random,
    start: Instant,
    process: Option<Process>,
    restart_at: Duration,
    /// The times at which an incident starts or ends, in descending order.
    changes: Vec<Duration>,
    sample_at: Duration,
}

pub(super) fn run(scenario: &Scenario, seed: u64) -> World {
    let start = Clock.now();
    let mut changes: Vec<_> =
        scenario.incidents.iter().flat_map(|it| [it.time.start, it.time.end]).collect();
    changes.sort_unstable_by(|one, other| other.cmp(one));
    changes.dedup();
    let mut driver = Driver {
        scenario: Arc::new(scenario.clone()),
        world: SharedWorld(Arc::new(Mutex::new(World::new(scenario, seed, start)))),
        storage: Arc::default(),
        random: Random::new(!seed),
        start,
        process: None,
        restart_at: Duration::ZERO,
        changes,
        sample_at: SAMPLE_INTERVAL,
    };
    let mut now = Duration::ZERO;
    while now < scenario.length {
        driver.step(now);
        now = driver.next_due().max(now);
    }
    let marks =
        driver.process.iter_mut().flat_map(|it| it.group.member(0).parts.source_loop.crash_marks());
    let counts_crashes =
        |mark: &String| mark.split(',').nth(2).is_some_and(|crashes| crashes != "0");
    driver.world.0.lock().crashes_at_end = marks.map(|(.., mark)| mark).find(counts_crashes);
    driver.end_process(now);
    Clock.set_virtual(None);
    let empty = World::new(
        &Scenario { rate: 0.0, backlog: 0, ..scenario.without_incidents() },
        seed,
        start,
    );
    std::mem::replace(&mut *driver.world.0.lock(), empty)
}

impl Driver {
    fn step(&mut self, now: Duration) {
        Clock.set_virtual(Some(self.start + now));
        let mut world = self.world.0.lock();
        world.now = now;
        world.steps += 1;
        drop(world);
        if self.process.is_none() && now >= self.restart_at {
            self.start_process(now);
        }
        if self.changes.pop_if(|at| *at <= now).is_some() {
            self.begin_events(now);
            self.operate(now);
        }
        self.run_process(now);
        if now >= self.sample_at {
            self.sample_at += SAMPLE_INTERVAL;
            self.sample(now);
        }
    }

    fn run_process(&mut self, now: Duration) {
        let Some(Process { group, is_leaving, .. }) = &mut self.process else { return };
        group.advance(now);
        let is_aborting = || self.world.0.lock().is_aborting;
        group.run(is_aborting, |source| source.next_due(&self.world.0.lock()));
        if is_aborting() {
            let world = &mut *self.world.0.lock();
            world.first_abort.get_or_insert(world.starts.len());
            world.note("a fatal message aborts the process".to_owned());
        } else if !*is_leaving || group.source(0).queues().next().is_some() {
            return;
        }
        self.end_process(now);
    }

    fn next_due(&self) -> Duration {
        let process = self.process.as_ref().map_or(self.restart_at, |it| it.group.next_due());
        self.changes.last().into_iter().fold(process.min(self.sample_at), |due, at| due.min(*at))
    }

    fn start_process(&mut self, now: Duration) {
        let seed = self.random.number();
        let Options { mut config, open_max } = Options::of(&self.scenario, seed);
        config.observer = Some(Arc::new(self.world.clone()));
        let store =
            (!self.scenario.has_metadata).then(|| Arc::clone(&self.storage) as Arc<dyn MarkStore>);
        config.isolation =
            config.isolate_crashes.as_ref().map(|_| Isolation { store, floor: Arc::default() });
        if self.scenario.has(|incident| incident.what == What::Fatal { is_barrier: true }) {
            let world = self.world.0.lock();
            let fatal = world.records.iter().find(|it| it.is_fatal).map(|it| (it.queue, it.offset));
            let is_barrier =
                move |it: &Message| Some((it.queue().index(), it.offset().get())) == fatal;
            config.barrier = Some(Arc::new(is_barrier));
        }
        let mut world = self.world.0.lock();
        world.starts.push(now);
        world.allowance = Some(Allowance::new(BURST));
        world.is_aborting = false;
        world.lease = None;
        world.known_slow.clear();
        world.slow_call_ends.clear();
        drop(world);
        let receiver = Receiver::new(&self.scenario, &self.world, seed);
        let endpoint = Endpoint::new(Capacity::Unlimited, Abandoned::Cancelled);
        let mut group = Group::new(self.start, endpoint, receiver);
        let kind = self.scenario.kind;
        let setup = MemberSetup { config, kind, open_max, has_sink: true, unix: EPOCH };
        group.join(setup, Connection::new(&self.scenario, &self.world, &self.storage, |_| true));
        self.process = Some(Process { group, is_paused: false, is_leaving: false });
        self.operate(now);
    }

    fn end_process(&mut self, now: Duration) {
        let Some(Process { mut group, .. }) = self.process.take() else { return };
        self.restart_at = now + RESTART;
        group.member(0).source.disconnect();
        group.finish(|_| ());
    }

    /// Executes the one-off incidents that are due now: kills, handovers and releases of holds.
    fn begin_events(&mut self, now: Duration) {
        let scenario = Arc::clone(&self.scenario);
        for Incident { what, who, .. } in
            scenario.incidents.iter().filter(|it| it.time.start == now)
        {
            self.world.0.lock().note(format!("{what:?}, {who:?}"));
            let Some(process) = &mut self.process else { continue };
            match what {
                What::Kill => self.end_process(now),
                What::Handover if !process.is_leaving => {
                    process.is_leaving = true;
                    process.group.member(0).source.revoke();
                    process.group.member(0).wake_source(self.start + now);
                }
                What::Release => {
                    let flow = process.group.member(0).parts.source_loop.flow();
                    flow.release_holds(None, self.start + now);
                }
                _ => {}
            }
        }
    }

    /// Applies the rules and pauses that are currently active.
    fn operate(&mut self, now: Duration) {
        let Some(Process { group, is_paused, .. }) = &mut self.process else { return };
        let consumer = group.member(0);
        let active =
            || self.scenario.incidents.iter().filter(|incident| incident.time.contains(&now));
        let ruled = active().flat_map(|incident| match (incident.what, &incident.who) {
            (What::Ruled, Who::Tenants(tenants)) => tenants.clone(),
            _ => 0..0,
        });
        let rule =
            |tenant: u32| Rule::new(Subject::tenant(tenant.to_be_bytes().to_vec()), Effect::Pause);
        let source_loop = &mut consumer.parts.source_loop;
        let flow = source_loop.flow();
        flow.set_rules(ruled.map(rule).collect(), self.start + now);
        let pauses = active().any(|incident| incident.what == What::Pause);
        if std::mem::replace(is_paused, pauses) == pauses {
            return;
        }
        for queue in consumer.source.queues() {
            // Ignore the error of a process that has just started and has no queue yet.
            _ = match pauses {
                true => source_loop.pause_queue(queue, self.start + now),
                false => source_loop.resume_queue(queue),
            };
        }
    }

    fn sample(&mut self, now: Duration) {
        let Some(Process { group, .. }) = &mut self.process else { return };
        let sample = Sample::take(&group.member(0).parts.source_loop, self.start, now);
        // The operator lifts the budget once health names that command, and the causes are gone.
        let is_over = |incident: &Incident| {
            incident.time.end <= now
                || (incident.is_permanent() && incident.what != What::Undecodable)
        };
        if sample.has(ProblemKind::DeadLetterBudget)
            && self.scenario.exceeds_the_budget()
            && self.scenario.incidents.iter().all(is_over)
        {
            let keys = group.member(0).parts.source_loop.lift_budget();
            let world = &mut *self.world.0.lock();
            world.allowance = None;
            world.note(format!("the operator lifts the budget: {keys:?}"));
        }
        self.world.0.lock().samples.push(sample);
    }
}
