//! What the workspace's own tests and benchmarks share, beyond the published `keylane-testkit`.
//!
//! | module | provides | use it to |
//! | --- | --- | --- |
//! | [`members`] | group members as child processes | kill some of them |
//! | [`process`] | a child process that ends with its test | stop, signal or kill a program |
//! | [`workload`] | seeded keys, sizes, work and faults | generate load |
//! | [`memory`] | a fast in-memory source | measure throughput |
//! | [`arrivals`] | a source with scheduled arrivals | measure latency |
//! | [`faults`] | a fault-injecting proxy, a fault matrix, a health property | test an adaptor under network and broker faults |
#![forbid(unsafe_code)]

pub mod arrivals;
pub mod faults;
#[doc(hidden)]
pub mod logs;
pub mod members;
pub mod memory;
pub mod process;
#[doc(hidden)]
pub mod skip;
pub mod workload;

pub use skip::required;
