//! Runs the engine on in-process brokers through the test kit's fault matrix, its health property,
//! and sustained slowness.
//!
//! `KEYLANE_DEEP=1` runs each kind of fault instead of a sample. `KEYLANE_FULL=1` then runs the
//! whole matrix, and `KEYLANE_FAULT_CASES` the names that contain one of its comma-separated
//! patterns.

#![expect(clippy::unwrap_used, reason = "test helpers")]

#[expect(dead_code, reason = "shared with the `it` tests, which use the rest")]
#[path = "../it/broker.rs"]
mod broker;
mod fixture;
mod planted;
mod slowness;
mod wire;

use keylane_harness::faults::Fault::{Delay, Disconnect, Error, LostResponse};
use keylane_harness::faults::Phase::{Rebalance, Reconnect, Revoke, Start, Steady, Stop};
use keylane_harness::faults::Start::{Earliest, Latest, Timestamp};
use keylane_harness::faults::{Case, Matrix, Target};

use fixture::Brokers;
use fixture::Setup::{DeadLetters, Idle, Locks, NoLocks, Proxied, ProxiedIdle};

#[test]
#[ignore = "long: cargo xtask ci --only scenarios"]
fn faults_lose_nothing_and_show_in_health() {
    let matrix = Matrix::new(Brokers::new, 24);
    if std::env::var_os("KEYLANE_DEEP").is_some_and(|deep| deep == "1") {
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
    let next = |request: &str| Target::Next(request.to_owned());
    let every = |request: &str| Target::Every(request.to_owned());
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
