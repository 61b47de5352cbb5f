//! Runs consumer groups as processes on real or mock brokers, and judges their calls.
//!
//! | part | job |
//! | --- | --- |
//! | `brokers` | starts or finds a cluster, and creates, fills and reads its topics |
//! | `members` | starts, stops and kills the processes of a group: this tree's, a release's or a stock client's |
//! | [`links`] | delays, narrows or cuts a member's connections, or fails its requests |
//! | `judge` | finds loss, disorder, overlaps, repeats and waits in the calls and the stored outputs |
//! | `driver` | runs a scenario, which is a list of steps over traffic and a listener |
//!
//! `suites` has what `cargo xtask lab` runs, and `tests/it` the scenarios that are tests.
#![deny(unsafe_code)]
#![cfg_attr(not(feature = "suites"), expect(dead_code, reason = "the benchmarks need few parts"))]

#[cfg(feature = "suites")]
pub mod brokers;
pub mod cluster;
#[cfg(feature = "suites")]
pub mod driver;
#[cfg(feature = "suites")]
pub mod judge;
pub mod links;
#[cfg(feature = "suites")]
mod members;
#[cfg(feature = "suites")]
#[path = "../member/protocol.rs"]
pub mod protocol;
#[cfg(feature = "suites")]
pub mod suites;
