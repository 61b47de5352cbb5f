//! The source, the sink and the producer against librdkafka's mock cluster, in this process.
//!
//! What the mock cannot do (aborted transactions, compaction, added partitions) is tested in
//! `real_broker.rs`, and with the engine in `engine.rs`. Both need a broker, so `cargo test`
//! ignores them, and also `tls.rs` and `login.rs`, which need the feature `tls`.
//! `cargo xtask integration kafka` starts a broker and runs everything.

#![expect(clippy::unwrap_used, reason = "helpers of tests")]
#![expect(clippy::print_stdout, reason = "tests and their child processes report progress")]

mod acls;
mod broker_restart;
mod cluster;
mod commit;
mod conformance;
mod dead_letters;
mod engine;
mod far_broker;
mod fetch;
mod groups;
mod idle_rebalance;
mod isolation;
#[cfg(not(feature = "dynamic-linking"))]
mod log_texts;
#[cfg(feature = "tls")]
mod login;
mod lookups;
mod member;
#[cfg(target_os = "linux")]
mod memory;
mod mirror;
mod observed;
mod producer;
mod protocols;
mod real_broker;
mod recovery;
mod secrets;
mod slow_link;
mod starts;
mod status;
#[cfg(feature = "tls")]
mod tls;
mod topic_client;
mod truncation;
