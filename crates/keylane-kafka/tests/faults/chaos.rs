//! Broker and member faults on a real three-node cluster, under continuous traffic.
//!
//! Several groups read the same two topics, one of them compacted, so each fault tests all of them.
//! Members are processes, each behind a proxy. Their logs are in `groups/` in the cluster's folder.

mod group;
mod member;
mod run;
mod takeover;

use std::collections::HashSet;
use std::mem::discriminant;
use std::time::{Duration, SystemTime};

use keylane_harness::faults::{self, Target};
use keylane_harness::process::signal;
use keylane_harness::workload::Prng;

use crate::cluster::{self, CLUSTER, NODES, OFFSETS_TOPIC, TRANSACTIONS_TOPIC, pid_of};
use crate::consumer::Assignment::{
    Cooperative, Eager, Kip848, StaticCooperative, StaticEager, StaticKip848,
};
use crate::consumer::Setup::{self, Outputs, Plain};
use crate::{is_deep, is_full};
use group::{Group, Timing};
use run::{Run, Stalls};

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
    let _cluster = cluster::reserve();
    let mut run = Run::start(&SETUPS[..3], Timing::SHORT, Duration::from_secs(90));
    apply(&mut run, Fault::MoveCoordinators(Meanwhile::Consume));
    let first = CLUSTER.leader(OFFSETS_TOPIC, 0);
    apply(&mut run, Fault::RestartWhileIdle(first));
    apply(&mut run, Fault::MoveCoordinators(Meanwhile::Consume));
    let second = CLUSTER.leader(OFFSETS_TOPIC, 0);
    // Long enough for offset lookups at the old coordinator to time out.
    apply(&mut run, Fault::Restart(second, 15, Meanwhile::Rebalance));
    for node in NODES.into_iter().filter(|node| ![first, second].contains(node)) {
        apply(&mut run, Fault::Restart(node, 0, Meanwhile::NewGroup));
    }
    apply(&mut run, Fault::MoveCoordinators(Meanwhile::Rebalance));
    run.finish();
}

#[test]
#[ignore = "needs KEYLANE_KAFKA_CLUSTER"]
fn groups_survive_a_seeded_schedule_of_faults() {
    if !is_deep() {
        return keylane_harness::skipped!("KEYLANE_DEEP is not 1");
    }
    let _cluster = cluster::reserve();
    let number = |name| std::env::var(name).ok().map(|value| value.parse::<u64>().expect(name));
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs();
    let seed = number("KEYLANE_CHAOS_SEED").unwrap_or(now);
    let count = number("KEYLANE_CHAOS_FAULTS").or(is_full().then_some(100));
    let faults = count.map_or_else(|| one_of_each_kind(seed), |count| schedule(seed, count));
    let count = count.map(|count| format!(" KEYLANE_CHAOS_FAULTS={count}"));
    println!("KEYLANE_CHAOS_SEED={seed}{}", count.unwrap_or_default());
    let mut run = Run::start(&SETUPS, Timing::SHORT, Duration::from_secs(45));
    faults.into_iter().for_each(|fault| apply(&mut run, fault));
    run.finish();
}

#[test]
fn the_schedule_of_the_deep_run_has_all_eleven_kinds_of_fault() {
    let kinds: HashSet<_> = one_of_each_kind(1).iter().map(discriminant).collect();
    assert_eq!(kinds.len(), 11);
}

#[test]
#[ignore = "needs KEYLANE_KAFKA_CLUSTER"]
fn groups_survive_every_membership_fault() {
    if !is_deep() {
        return keylane_harness::skipped!("KEYLANE_DEEP is not 1");
    }
    let _cluster = cluster::reserve();
    let mut run = Run::start(&SETUPS[..6], Timing::SHORT, Duration::from_secs(45));
    let mut faults = GROUP_REQUESTS.map(Fault::DelayResponses).to_vec();
    // The seeded schedule already has one fault of each of these kinds.
    if is_full() {
        faults.extend((1..8).map(Fault::CutOff));
        faults.extend([Fault::FreezeMembers, Fault::KillMembers, Fault::Outage]);
    }
    faults.into_iter().for_each(|fault| apply(&mut run, fault));
    run.finish();
}

#[test]
#[ignore = "needs KEYLANE_KAFKA_CLUSTER"]
fn outputs_survive_a_kill_a_cut_and_an_outage_of_their_destination() {
    if !is_deep() {
        return keylane_harness::skipped!("KEYLANE_DEEP is not 1");
    }
    let _cluster = cluster::reserve();
    let setups = [Eager, Cooperative, Kip848, StaticEager].map(Outputs);
    let mut run = Run::start(&setups, Timing::SHORT, Duration::from_secs(45));
    for fault in [Fault::DestinationDown, Fault::CutOff(7), Fault::KillMembers] {
        apply(&mut run, fault);
    }
    run.finish();
}

/// Short sessions hide faults that need a request to time out while the session lasts.
#[test]
#[ignore = "needs KEYLANE_KAFKA_CLUSTER"]
fn groups_survive_membership_faults_at_the_default_timeouts() {
    if !is_deep() {
        return keylane_harness::skipped!("KEYLANE_DEEP is not 1");
    }
    let _cluster = cluster::reserve();
    let mut run = Run::start(&SETUPS[..6], Timing::DEFAULT, Duration::from_secs(120));
    let faults = [Fault::CutOff(7), Fault::DelayResponses("Heartbeat"), Fault::FreezeMembers];
    let faults = faults.into_iter().chain([Fault::Outage, Fault::KillMembers]);
    faults.for_each(|fault| apply(&mut run, fault));
    run.finish();
}

fn schedule(seed: u64, count: u64) -> Vec<Fault> {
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

/// Injects the fault, ends it, and waits for the recovery.
fn apply(run: &mut Run, fault: Fault) {
    run.announce(format!("{fault:?}"));
    let past_session = run.timing.session + Duration::from_secs(7);
    match fault {
        Fault::Restart(node, seconds, meanwhile) | Fault::Kill(node, seconds, meanwhile) => {
            if let Fault::Kill(..) = fault {
                signal(pid_of(node), "KILL").unwrap();
            }
            run.wait_for_exit(cluster::control("down", node));
            act(run, meanwhile);
            run.continue_for(Duration::from_secs(seconds));
            run.wait_for_exit(cluster::control("up", node));
        }
        Fault::RestartWhileIdle(node) => {
            // Lets the last transactions finish.
            std::thread::sleep(Duration::from_secs(2));
            assert!(cluster::control("down", node).wait().unwrap().success());
            run.wait_for_exit(cluster::control("up", node));
        }
        Fault::Freeze(node, seconds, meanwhile) => {
            let _frozen = Frozen::new(pid_of(node));
            act(run, meanwhile);
            run.continue_for(Duration::from_secs(seconds));
        }
        Fault::Outage => {
            let _frozen = NODES.map(pid_of).map(Frozen::new);
            run.expect(Stalls::Everywhere);
            act(run, Meanwhile::Rebalance);
            run.continue_for(past_session.max(Duration::from_secs(25)));
        }
        Fault::MoveCoordinators(meanwhile) => {
            CLUSTER.move_leader(OFFSETS_TOPIC, 0);
            CLUSTER.move_leader(TRANSACTIONS_TOPIC, 0);
            act(run, meanwhile);
        }
        Fault::MoveLeaders(meanwhile) => {
            act(run, meanwhile);
            for queue in &run.queues {
                CLUSTER.move_leader(queue.topic(), queue.index().cast_signed());
            }
        }
        Fault::KillMembers => run.groups.iter_mut().for_each(Group::replace_oldest),
        Fault::FreezeMembers => {
            run.expect(Stalls::Unobservable);
            let _frozen: Vec<_> = run.groups.iter_mut().map(Group::freeze_oldest).collect();
            run.continue_for(past_session);
        }
        Fault::CutOff(mask) => cut_off(run, mask, past_session),
        Fault::DelayResponses(request) => delay_responses(run, request),
        Fault::DestinationDown => drop_outputs(run),
    }
    run.groups.iter().flat_map(Group::proxies).for_each(faults::Proxy::heal);
    run.recover();
}

fn cut_off(run: &mut Run, mask: u64, duration: Duration) {
    run.expect(Stalls::Unobservable);
    let nodes = Target::Brokers((0..3).filter(|index| mask >> index & 1 == 1).collect());
    for group in &mut run.groups {
        group.ensure_two();
        group.oldest_proxy().inject(nodes.clone(), faults::Fault::Drop);
    }
    run.continue_for(duration);
}

fn delay_responses(run: &mut Run, request: &'static str) {
    run.expect(Stalls::Unobservable);
    for group in &mut run.groups {
        let name =
            if request == "Heartbeat" { group.setup.assignment().heartbeat() } else { request };
        group.join_or_leave();
        for proxy in group.proxies() {
            proxy.inject(Target::Every(name.to_owned()), faults::Fault::Hold);
            if request == "FindCoordinator" {
                proxy.disconnect_all();
            }
        }
    }
    // Outlast the timeout of `JoinGroup`, the longest of any group request with short sessions.
    run.continue_for(Duration::from_secs(20));
}

fn drop_outputs(run: &mut Run) {
    run.expect(Stalls::Unobservable);
    for group in &mut run.groups {
        group.join_or_leave();
        for proxy in group.proxies() {
            proxy.inject(Target::Every("Produce".to_owned()), faults::Fault::Drop);
        }
    }
    run.continue_for(Duration::from_secs(15));
}

fn act(run: &mut Run, meanwhile: Meanwhile) {
    match meanwhile {
        Meanwhile::Consume => {}
        Meanwhile::Rebalance => run.groups.iter_mut().for_each(Group::join_or_leave),
        Meanwhile::NewGroup => run.add_group(run.groups[0].setup),
    }
}

/// A stopped process, which continues when this is dropped.
struct Frozen(u32);

impl Frozen {
    fn new(pid: u32) -> Self {
        signal(pid, "STOP").unwrap();
        Self(pid)
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        _ = signal(self.0, "CONT");
    }
}
