//! The adaptor and the engine under faults: the test kit's fault matrix, and chaos on a real cluster.
//!
//! | variable | effect |
//! | --- | --- |
//! | `KEYLANE_DEEP=1` | runs each kind of fault of the matrix, the slow requests and the chaos schedule, instead of a sample |
//! | `KEYLANE_FULL=1` | with `KEYLANE_DEEP=1`, runs every case and the whole schedule |
//! | `KEYLANE_FAULT_CASES` | narrows the whole matrix to names that contain one of these, comma-separated |
//! | `KEYLANE_FAULT_CONCURRENCY` | how many cases run at a time |
//! | `KEYLANE_KAFKA_CLUSTER` | absolute folder of a cluster from `cargo xtask brokers up kafka --nodes 3`; without it, only the mock cluster is tested |
//! | `KEYLANE_KAFKA` | with `KEYLANE_DEEP=1` and no cluster, a broker on which to count fetched bytes |
//! | `KEYLANE_XTASK` | absolute path of the `xtask` binary, which stops and starts the nodes |
//! | `KEYLANE_CHAOS_SEED`, `KEYLANE_CHAOS_FAULTS` | the schedule; default: a new seed, and one fault of each kind, or 100 with `KEYLANE_FULL=1` |
//!
//! `cargo xtask integration kafka` starts a cluster and runs each kind of fault; `cargo xtask search`
//! runs every case.

#![expect(clippy::unwrap_used, reason = "test helpers")]
#![expect(clippy::print_stdout, reason = "tests report progress")]

mod chaos;
mod cluster;
mod consumer;
mod fixture;
mod matrix;
mod mock;
mod racks;
mod rebootstrap;
mod recovery;
mod rejoin;
mod topics;
mod traffic;
mod wire;

fn is_full() -> bool {
    std::env::var_os("KEYLANE_FULL").is_some_and(|full| full == "1")
}

fn is_deep() -> bool {
    std::env::var_os("KEYLANE_DEEP").is_some_and(|deep| deep == "1")
}
