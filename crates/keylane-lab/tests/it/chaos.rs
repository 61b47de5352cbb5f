//! Broker and member faults on three Kafka nodes, under continuous traffic.
//!
//! Several groups read the same two topics, one of them compacted, so each fault tests all of them.

use std::collections::HashSet;
use std::mem::discriminant;
use std::time::{Duration, Instant};

use keylane_harness::workload::Prng;
use keylane_lab::brokers::{Brokers, Node, OFFSETS_TOPIC, SESSION_DEFAULTS, TRANSACTIONS_TOPIC};
use keylane_lab::driver::Goal::{Balanced, Healthy, InSync, Progress};
use keylane_lab::driver::Step::{self, Explain, Grow, Inject, StartBrokers, Toggle, Until, Wait};
use keylane_lab::driver::Whom::{All, Oldest};
use keylane_lab::driver::{Keys, Links, Run, Scenario, Stalls, Traffic};
use keylane_lab::judge::Diagnosis;
use keylane_lab::judge::Symptom::{Overlap, SharedQueue};
use keylane_lab::links::{self, Target, every};
use keylane_lab::protocol::{Call, Program, Tuning, now_us};
use keylane_source::QueueId;
use xtask::outcome::{Ended, Failure};

use crate::programs::Assignment::{
    Cooperative, Eager, Kip848, StaticCooperative, StaticEager, StaticKip848,
};
use crate::programs::Setup::{self, Outputs, Plain};
use crate::programs::{DEFAULT_SESSION, properties};
use crate::stages::{Cluster, assert_ok, is_full, number, play, skips_long_form};

const SETUPS: [Setup; 9] = [
    Plain(Eager),
    Outputs(Cooperative),
    Outputs(Kip848),
    Outputs(StaticEager),
    Plain(StaticCooperative),
    Outputs(StaticKip848),
    Outputs(Eager),
    Plain(Cooperative),
    Plain(Kip848),
];

/// The requests to the group coordinator. `Heartbeat` stands for that of either protocol.
const GROUP_REQUESTS: [&str; 8] = [
    "Heartbeat",
    "JoinGroup",
    "SyncGroup",
    "LeaveGroup",
    "OffsetCommit",
    "OffsetFetch",
    "TxnOffsetCommit",
    "FindCoordinator",
];

#[derive(Debug, Clone, Copy)]
enum Fault {
    /// A controlled shutdown of a node, and a restart after a number of seconds.
    Restart(i32, u64, Meanwhile),
    /// SIGKILL for a node, and a restart after a number of seconds.
    Kill(i32, u64, Meanwhile),
    /// A restart without traffic during the shutdown, so producers get no error that the node is
    /// gone.
    RestartWhileIdle(i32),
    /// SIGSTOP for a number of seconds.
    Freeze(i32, u64, Meanwhile),
    /// SIGSTOP for all nodes, for longer than both the session timeout and the time to report a
    /// stall.
    Outage,
    /// Elections for both coordinators, while the old ones stay up.
    MoveCoordinators(Meanwhile),
    /// Elections for all input partitions.
    MoveLeaders(Meanwhile),
    /// SIGKILL for one member of each group, which is replaced.
    KillMembers,
    /// SIGSTOP for one member of each group, until another has taken over.
    FreezeMembers,
    /// One member of each group cannot reach the nodes in this bit mask, for longer than a session.
    CutOff(u64),
    /// The responses to this request arrive after their timeout, while the groups rebalance.
    DelayResponses(&'static str),
    /// No output reaches its topic for longer than a transaction's timeout, while the groups
    /// rebalance. Everything else works.
    DestinationDown,
}

/// What the consumers do during a broker fault.
#[derive(Debug, Clone, Copy)]
enum Meanwhile {
    Consume,
    /// A member joins or leaves each group.
    Rebalance,
    /// A new group starts from the first message, and replaces the oldest group.
    NewGroup,
}

#[test]
#[ignore = "needs KEYLANE_KAFKA_CLUSTER"]
fn groups_survive_a_rolling_restart_and_a_coordinator_move() {
    Chaos::run(&SETUPS[..3], Cluster::SESSION, 90, |chaos| {
        chaos.apply([Fault::MoveCoordinators(Meanwhile::Consume)])?;
        let first = chaos.cluster.coordinator()?;
        chaos
            .apply([Fault::RestartWhileIdle(first), Fault::MoveCoordinators(Meanwhile::Consume)])?;
        let second = chaos.cluster.coordinator()?;
        // Long enough for offset lookups at the old coordinator to time out.
        chaos.apply([Fault::Restart(second, 15, Meanwhile::Rebalance)])?;
        let others = (1..=3).filter(|node| ![first, second].contains(node));
        chaos.apply(others.map(|node| Fault::Restart(node, 0, Meanwhile::NewGroup)))?;
        chaos.apply([Fault::MoveCoordinators(Meanwhile::Rebalance)])
    });
}

#[test]
#[ignore = "needs KEYLANE_KAFKA_CLUSTER"]
fn groups_survive_a_seeded_schedule_of_faults() {
    if skips_long_form() {
        return;
    }
    let seed = number("KEYLANE_CHAOS_SEED").map_or(now_us() / 1_000_000, |seed| seed as u64);
    let count = number("KEYLANE_CHAOS_FAULTS").or(is_full().then_some(100));
    let faults = count.map_or_else(|| one_of_each_kind(seed), |count| schedule(seed, count));
    let count = count.map(|count| format!(" KEYLANE_CHAOS_FAULTS={count}"));
    println!("KEYLANE_CHAOS_SEED={seed}{}", count.unwrap_or_default());
    Chaos::run(&SETUPS, Cluster::SESSION, 45, |chaos| chaos.apply(faults));
}

#[test]
fn the_schedule_of_the_deep_run_has_all_eleven_kinds_of_fault() {
    let kinds: HashSet<_> = one_of_each_kind(1).iter().map(discriminant).collect();
    assert_eq!(kinds.len(), 11);
}

#[test]
#[ignore = "needs KEYLANE_KAFKA_CLUSTER"]
fn groups_survive_every_membership_fault() {
    if skips_long_form() {
        return;
    }
    let mut faults = GROUP_REQUESTS.map(Fault::DelayResponses).to_vec();
    // The seeded schedule already has one fault of each of these kinds.
    if is_full() {
        faults.extend((1..8).map(Fault::CutOff));
        faults.extend([Fault::FreezeMembers, Fault::KillMembers, Fault::Outage]);
    }
    Chaos::run(&SETUPS[..6], Cluster::SESSION, 45, |chaos| chaos.apply(faults));
}

#[test]
#[ignore = "needs KEYLANE_KAFKA_CLUSTER"]
fn outputs_survive_a_kill_a_cut_and_an_outage_of_their_destination() {
    if skips_long_form() {
        return;
    }
    let setups = [Eager, Cooperative, Kip848, StaticEager].map(Outputs);
    let faults = [Fault::DestinationDown, Fault::CutOff(7), Fault::KillMembers];
    Chaos::run(&setups, Cluster::SESSION, 45, |chaos| chaos.apply(faults));
}

/// Short sessions hide faults that need a request to time out while the session lasts.
#[test]
#[ignore = "needs KEYLANE_KAFKA_CLUSTER"]
fn groups_survive_membership_faults_at_the_default_timeouts() {
    if skips_long_form() {
        return;
    }
    let faults = [Fault::CutOff(7), Fault::DelayResponses("Heartbeat"), Fault::FreezeMembers];
    let faults = faults.into_iter().chain([Fault::Outage, Fault::KillMembers]);
    Chaos::run(&SETUPS[..6], DEFAULT_SESSION, 120, |chaos| chaos.apply(faults));
}

fn schedule(seed: u64, count: usize) -> Vec<Fault> {
    let mut prng = Prng::new(seed);
    // Always include an outage, which the seed would draw too rarely.
    [Fault::Outage].into_iter().chain((1..count).map(|_| draw(&mut prng))).collect()
}

fn one_of_each_kind(seed: u64) -> Vec<Fault> {
    let (mut faults, mut kinds) = (schedule(seed, 1_000), HashSet::new());
    faults.retain(|fault| kinds.insert(discriminant(fault)));
    // This fault comes last, so that the new group has the longest backlog.
    faults.push(Fault::Kill(1, 0, Meanwhile::NewGroup));
    faults
}

fn draw(prng: &mut Prng) -> Fault {
    let node = 1 + i32::try_from(prng.below(3)).unwrap();
    let meanwhile = match prng.below(5) {
        0 => Meanwhile::NewGroup,
        1 | 2 => Meanwhile::Rebalance,
        _ => Meanwhile::Consume,
    };
    match prng.below(140) {
        0..6 => Fault::Restart(node, prng.below(5), meanwhile),
        6..18 => Fault::Kill(node, prng.below(5), meanwhile),
        18..42 => Fault::Freeze(node, 2 + prng.below(12), meanwhile),
        42..45 => Fault::Outage,
        45..68 => Fault::MoveCoordinators(meanwhile),
        68..85 => Fault::MoveLeaders(meanwhile),
        85..88 => Fault::RestartWhileIdle(node),
        88..94 => Fault::KillMembers,
        94..104 => Fault::FreezeMembers,
        104..122 => Fault::CutOff(1 + prng.below(7)),
        _ => Fault::DelayResponses(GROUP_REQUESTS[usize::try_from(prng.below(8)).unwrap()]),
    }
}

/// Returns a member whose sessions last this many seconds, and whose lease is checked before each
/// call.
pub(crate) fn program(setup: Setup, session: u64) -> Program {
    let is_default = session == DEFAULT_SESSION;
    let tuning = Tuning {
        properties: properties(&[("reconnect.backoff.max.ms", "2000")]),
        consumer_properties: properties(&[("fetch.wait.max.ms", "900")]),
        group_settings: properties(if is_default { &SESSION_DEFAULTS } else { &[] }),
        broker_session: (!is_default).then_some(Duration::from_secs(session)),
        batch_max: Some(1),
        stop_timeout: Duration::from_secs(5),
        ..Tuning::default()
    };
    setup.program(session, tuning)
}

struct Chaos<'a, 'b> {
    run: &'a mut Run<'b>,
    cluster: &'a Cluster,
    session: u64,
    recovery_max: Duration,
}

impl Chaos<'_, '_> {
    /// Runs a group for each setup. A recovery must take at most this many seconds.
    fn run(
        setups: &[Setup],
        session: u64,
        recovery_max: u64,
        script: impl FnOnce(&mut Chaos<'_, '_>) -> Ended,
    ) {
        let cluster = &Cluster::reserve();
        // All nodes share one small machine.
        let traffic = Traffic {
            keys: Keys::Compacted,
            interval: Duration::from_millis(1_500),
            ..Traffic::live(3, 1, 32.0)
        };
        let programs = Vec::from_iter(setups.iter().map(|setup| program(*setup, session)));
        let explain = Explain(Stalls::WithBacklog(Duration::MAX), Diagnosis::default());
        let steps = [
            explain,
            Step::Live,
            Grow(1),
            Until(Balanced),
            Until(Progress),
            Until(Healthy),
            Until(InSync),
        ];
        let scenario = Scenario::new("group", traffic, programs, steps).behind(Links::Separate);
        // A slow or frozen call can outlast the lease under which it began.
        assert_ok(play(&scenario.tolerating(&[Overlap, SharedQueue]), &**cluster, |run| {
            script(&mut Chaos {
                run,
                cluster,
                session,
                recovery_max: Duration::from_secs(recovery_max),
            })?;
            await_compaction(run, cluster)
        }));
    }

    /// Injects each fault, ends it, and waits for the recovery.
    fn apply(&mut self, faults: impl IntoIterator<Item = Fault>) -> Ended {
        for fault in faults {
            let seconds = now_us() / 1_000_000;
            println!(
                "{:02}:{:02}:{:02} UTC: {fault:?}",
                seconds / 3_600 % 24,
                seconds / 60 % 60,
                seconds % 60
            );
            let steps = self.steps(fault);
            let has_new_group = steps.contains(&Step::AddGroup);
            self.run.take([self.explain(Stalls::WithBacklog(Duration::MAX))])?;
            self.run.take(steps)?;
            // Within 30 s of the fault's end and of a lost session, each partition must be read.
            let grace = Duration::from_secs(self.session.saturating_sub(15) + 10);
            self.run.take([Step::Thaw, Step::Heal, self.explain(Stalls::WithBacklog(grace))])?;
            let healed = Instant::now();
            self.run.take([Until(Balanced), Until(Progress)])?;
            let took = healed.elapsed();
            println!("progress after {took:.1?}");
            if took > self.recovery_max {
                self.run.fail(&format!("progress after {fault:?} took {took:.1?}"));
            }
            self.run.take([Until(Healthy), Until(InSync)])?;
            self.run.take(has_new_group.then_some(Step::RetireGroup))?;
        }
        Ok(())
    }

    fn steps(&self, fault: Fault) -> Vec<Step> {
        // A new group's output topic is created while all nodes are up.
        let during = |meanwhile, before: &[Step], after: &[Step]| match meanwhile {
            Meanwhile::Consume => [before, after].concat(),
            Meanwhile::Rebalance => [before, &[Toggle], after].concat(),
            Meanwhile::NewGroup => [&[Step::AddGroup], before, &[Grow(1)], after].concat(),
        };
        let (past_session, unobservable) = (self.session + 7, self.explain(Stalls::Unobservable));
        let coordinators = [OFFSETS_TOPIC, TRANSACTIONS_TOPIC].map(|topic| QueueId::new(topic, 0));
        match fault {
            Fault::Restart(node, seconds, meanwhile) => during(
                meanwhile,
                &[Step::StopBroker(Node::Number(node))],
                &[Wait(seconds), StartBrokers],
            ),
            Fault::Kill(node, seconds, meanwhile) => during(
                meanwhile,
                &[Step::KillBroker(Node::Number(node))],
                &[Wait(seconds), StartBrokers],
            ),
            // The wait lets the last transactions finish.
            Fault::RestartWhileIdle(node) => {
                vec![
                    Step::Quiet,
                    Wait(2),
                    Step::StopBroker(Node::Number(node)),
                    Step::Live,
                    StartBrokers,
                ]
            }
            Fault::Freeze(node, seconds, meanwhile) => {
                during(meanwhile, &[Step::FreezeBroker(Node::Number(node))], &[Wait(seconds)])
            }
            Fault::Outage => {
                vec![
                    Step::FreezeBroker(Node::All),
                    self.explain(Stalls::Everywhere),
                    Toggle,
                    Wait(past_session.max(25)),
                ]
            }
            Fault::MoveCoordinators(meanwhile) => {
                during(meanwhile, &[Step::MoveLeaders(coordinators.into())], &[])
            }
            Fault::MoveLeaders(meanwhile) => {
                during(meanwhile, &[], &[Step::MoveLeaders(self.run.queues())])
            }
            Fault::KillMembers => vec![Step::Replace],
            Fault::FreezeMembers => {
                vec![unobservable, Grow(2), Step::Freeze(Oldest), Wait(past_session)]
            }
            Fault::CutOff(mask) => {
                let nodes =
                    Target::Brokers((0..3).filter(|index| mask >> index & 1 == 1).collect());
                vec![
                    unobservable,
                    Grow(2),
                    Inject(Oldest, nodes, links::Fault::Drop),
                    Wait(past_session),
                ]
            }
            Fault::DelayResponses(request) => {
                let types =
                    Target::Types(vec![request.to_owned(), format!("ConsumerGroup{request}")]);
                let mut steps = vec![unobservable, Toggle, Inject(All, types, links::Fault::Hold)];
                steps.extend((request == "FindCoordinator").then_some(Step::Disconnect(All)));
                // With short sessions, this outlasts the longest timeout, that of `JoinGroup`.
                steps.push(Wait(20));
                steps
            }
            Fault::DestinationDown => {
                vec![
                    unobservable,
                    Toggle,
                    Inject(All, every("Produce"), links::Fault::Drop),
                    Wait(15),
                ]
            }
        }
    }

    fn explain(&self, stalls: Stalls) -> Step {
        let topics = self.run.queues().into_iter().map(|queue| queue.topic().to_owned());
        let objects = topics.chain(["group-", "outputs-", "join the group"].map(str::to_owned));
        let mut diagnosis = Diagnosis::default().mentions_any(objects);
        if stalls == Stalls::Everywhere {
            let causes = ["timed out", "timeout", "no response"];
            diagnosis = diagnosis.mentions_any(["127.0.0.1:"]).mentions_any(causes);
        }
        Explain(stalls, diagnosis)
    }
}

/// Lets the groups read a topic from which compaction has removed messages.
fn await_compaction(run: &mut Run<'_>, cluster: &Cluster) -> Ended {
    let topic = run.queues()[3].topic();
    for _ in 0..60 {
        let stored = cluster.read(topic)?.into_iter().filter_map(|it| Call::parse(&it));
        let offsets = Vec::from_iter(stored.filter(|call| call.queue == 3).map(|call| call.offset));
        if offsets.last().is_some_and(|last| *last >= offsets.len() as u64) {
            return run.take([Until(Progress)]);
        }
        run.take([Wait(3)])?;
    }
    Err(Failure::Broken("compaction has removed no message".to_owned()))
}
