//! The matrix on mock RocketMQ brokers.

use std::time::Duration;

use keylane_lab::brokers::{MockRocketMq, Route};
use keylane_lab::driver::{Links, Scenario, Traffic};
use keylane_lab::judge::Diagnosis;
use keylane_lab::judge::Symptom::{LateCall, Overlap, Reordered, SharedQueue};
use keylane_lab::links::Fault::{self, Delay, Disconnect, Error, LostResponse, Slow};
use keylane_lab::links::{REMARK, Target, every, next};
use keylane_lab::protocol::{self, Listener, Program, Tuning};

use super::case::Phase::{Rebalance, Reconnect, Revoke, Start, Steady, Stop};
use super::case::Start::{Earliest, Latest, Timestamp};
use super::case::{Case, Fixture, Names};
use super::{Matrix, phases, select};
use crate::stages::is_deep;
use Setup::{DeadLetters, Idle, Locks, NoLocks, Proxied, ProxiedIdle};

const BROKERS: [&str; 2] = ["broker-a", "broker-b"];
const LOCK_LEASE: Duration = Duration::from_secs(5);
/// A delay below the default `call_timeout`, and one above it.
const SLOW: Fault = Slow(Duration::from_secs(2));
const TIMES_OUT: Fault = Slow(Duration::from_secs(7));

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Setup {
    Locks,
    NoLocks,
    /// With locks, and every message is dead-lettered.
    DeadLetters,
    /// With locks, through RocketMQ's proxy.
    Proxied,
    /// With locks, and with an idle topic beside the busy one.
    Idle,
    ProxiedIdle,
}

#[test]
#[ignore = "long: cargo xtask ci --only scenarios"]
fn faults_lose_nothing_and_show_in_health() {
    let matrix = Matrix::new(narrow, 24);
    if is_deep() {
        let mut cases = matrix.discover(&[Locks, NoLocks, DeadLetters, Proxied, Idle, ProxiedIdle]);
        cases.retain(|case| match (case.setup, &case.target) {
            // The other setups cover the requests that the sink does not send.
            (DeadLetters, Target::Next(request) | Target::Every(request)) => {
                request.starts_with("Send") || request == "Route"
            }
            // Idle queues matter where they change their owner.
            (Idle | ProxiedIdle, _) => matches!(case.phase, Reconnect | Rebalance | Revoke | Stop),
            _ => true,
        });
        return matrix.run_each_kind(&cases);
    }
    matrix.run(&[
        Case::new(Locks, Start(Earliest), Target::Cluster, Disconnect),
        Case::new(Locks, Start(Earliest), every("QueryOffset"), Error),
        Case::new(Locks, Start(Latest), next("MaxOffset"), Disconnect),
        Case::new(Locks, Start(Latest), next("UpdateOffset"), LostResponse),
        Case::new(NoLocks, Start(Timestamp), next("SearchOffset"), Delay),
        Case::new(Locks, Steady, Target::Broker, Delay),
        Case::new(Locks, Steady, every("Pull"), Error),
        Case::new(NoLocks, Steady, every("UpdateOffset"), Error),
        Case::new(DeadLetters, Steady, next("Send"), Error),
        Case::new(DeadLetters, Rebalance, every("Send"), Delay),
        Case::new(Locks, Reconnect, next("Heartbeat"), Disconnect),
        Case::new(Locks, Rebalance, next("Lock"), LostResponse),
        Case::new(Locks, Revoke, next("Unlock"), Disconnect),
        Case::new(Locks, Stop, Target::Cluster, Delay),
        Case::new(Proxied, Steady, Target::Cluster, Delay),
        Case::new(Proxied, Rebalance, next("Lock"), LostResponse),
        Case::new(Proxied, Rebalance, every("Lock"), Delay),
        Case::new(Idle, Revoke, next("Unlock"), Disconnect),
        Case::new(ProxiedIdle, Reconnect, next("Heartbeat"), Disconnect),
    ]);
}

/// The long form outlasts the default lease of a lock.
#[test]
#[ignore = "long: cargo xtask ci --only scenarios"]
fn consumption_continues_while_one_request_type_is_slow() {
    // More than four cases at a time would starve each other on two cores.
    let matrix = Matrix { slow_seconds: if is_deep() { 36 } else { 2 }, ..Matrix::new(wide, 4) };
    if !is_deep() {
        return matrix.run(&[Case::new(Route::Direct, Start(Latest), every("UpdateOffset"), SLOW)]);
    }
    let background =
        ["QueryOffset", "UpdateOffset", "Heartbeat", "Members", "Route", "Subscriptions"];
    let others = ["Pull", "MaxOffset", "Unregister", "Lock", "Unlock"];
    let mut kinds = vec![(Start(Earliest), "MinOffset", SLOW)];
    kinds.extend(background.iter().chain(&others).map(|request| (Start(Latest), *request, SLOW)));
    // Consumption does not depend on these requests.
    kinds.extend(background.map(|request| (Rebalance, request, TIMES_OUT)));
    let on_each_route = |(phase, request, fault)| {
        [Route::Direct, Route::Proxy].map(|route| Case::new(route, phase, every(request), fault))
    };
    matrix.run_each_kind(&select(kinds.into_iter().flat_map(on_each_route)));
}

/// Two brokers with two queues each. Each periodic request occurs in every phase.
fn narrow(setup: Setup) -> Fixture {
    let route = if matches!(setup, Proxied | ProxiedIdle) { Route::Proxy } else { Route::Direct };
    let brokers = MockRocketMq::start(&BROKERS, route);
    brokers.cluster().change(|state| {
        state.lock_lease = 2 * LOCK_LEASE;
        // The backlogs then fill a queue's window of pulls, and the live messages open it.
        state.brokers.values_mut().for_each(|broker| broker.transfer.messages = 1);
    });
    let tuning = Tuning {
        locks: if setup == NoLocks { protocol::Locks::Off } else { protocol::Locks::On },
        lock_lease: Some(LOCK_LEASE),
        call_timeout: Some(Duration::from_secs(2)),
        request_interval: Some(Duration::from_secs(3)),
        fetch_max: Some(8),
        ignores_retry_topic: true,
        // By default, the wait for a dead letter ends just as its send to the second broker times
        // out. Chance would decide whether the queue is released, or its lock is left to expire.
        revoke_timeout: (setup == DeadLetters).then_some(Duration::from_secs(30)),
        stop_timeout: phases::STOP_TIMEOUT,
        may_fail_to_stop: true,
        ..Tuning::default()
    };
    let listener = if setup == DeadLetters { Listener::Letters } else { Listener::Blocking };
    let traffic =
        Traffic { has_idle_topic: matches!(setup, Idle | ProxiedIdle), ..phases::traffic(4) };
    let mut fixture = fixture(brokers, traffic, listener, tuning);
    if setup == NoLocks {
        // Two members can then read a queue at once.
        fixture.scenario.tolerated.extend([LateCall, SharedQueue, Overlap, Reordered]);
    }
    fixture
}

/// One broker with 64 queues, each with a message per second, and the default options.
fn wide(route: Route) -> Fixture {
    let tuning = Tuning { stop_timeout: Duration::from_secs(90), ..Tuning::default() };
    let traffic = Traffic { interval: Duration::from_secs(1), ..Traffic::live(64, 64, 64.0) };
    fixture(MockRocketMq::start(&BROKERS[..1], route), traffic, Listener::Blocking, tuning)
}

fn fixture(brokers: MockRocketMq, traffic: Traffic, listener: Listener, tuning: Tuning) -> Fixture {
    let program = Program { listener, shards: Some(2), tuning: Some(tuning), ..Program::default() };
    let scenario = Scenario::new("matrix", traffic, [program], []);
    Fixture {
        brokers: Box::new(brokers),
        scenario: scenario.behind(Links::Shared(Duration::ZERO)),
        diagnosis,
    }
}

fn diagnosis(
    Names { topic, group, servers, .. }: &Names,
    target: &Target,
    fault: Fault,
) -> Diagnosis {
    let objects = match (target, servers.get(2)) {
        (Target::Broker, Some(last)) => vec![BROKERS[1], last],
        _ => servers.iter().chain([topic, group]).map(String::as_str).chain(BROKERS).collect(),
    };
    let cause: &[&str] = match fault {
        Delay => &["timed out", "no response", "no answer"],
        Error => &[REMARK],
        _ => &["connect", "closed"],
    };
    Diagnosis::default().mentions_any(objects).mentions_any(cause)
}
