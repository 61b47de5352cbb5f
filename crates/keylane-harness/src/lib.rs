//! What the workspace's own tests and benchmarks share, beyond the published `keylane-testkit`.
//!
//! | module | provides | use it to |
//! | --- | --- | --- |
//! | [`process`] | a child process that ends with its test | stop, signal or kill a program |
//! | [`frames`] | the frames of both brokers' protocols | send a raw request |
//! | [`workload`] | seeded keys, sizes, work and faults | generate load |
//! | [`memory`] | a fast in-memory source | measure throughput |
//! | [`arrivals`] | a source with scheduled arrivals | measure latency |
//! | `mock_rocketmq` | a name server and brokers in the test's process | test a client without Java |
#![forbid(unsafe_code)]

pub mod arrivals;
pub mod frames;
#[doc(hidden)]
pub mod logs;
pub mod memory;
#[cfg(feature = "mock-rocketmq")]
#[doc(hidden)]
pub mod mock_rocketmq;
pub mod process;
#[doc(hidden)]
pub mod skip;
pub mod workload;

pub use skip::required;
