//! Code shared by the tasks in this package and in `xtask/engine`: paths, local brokers, and task
//! results.
#![forbid(unsafe_code)]

pub mod brokers;
pub mod engine;
pub mod folders;
pub mod help;
pub mod lab_flags;
pub mod outcome;
pub mod system;
pub mod text;

/// The fields that `cargo xtask load --json` always prints. Other tools read them, so fields may be
/// added but never removed.
pub const LOAD_FIELDS: [&str; 20] = [
    "mode",
    "source",
    "shards",
    "queues",
    "keys",
    "messages",
    "delivered",
    "elapsed_s",
    "messages_per_s",
    "latency_us",
    "order_violations",
    "overlap_violations",
    "lost",
    "duplicates",
    "committed",
    "commit_violations",
    "in_flight_max",
    "cpu_s",
    "rss_peak_bytes",
    "seed",
];

/// Returns a seed derived from the clock, for a task that was started without one.
pub fn random_seed() -> u64 {
    let since = std::time::UNIX_EPOCH.elapsed();
    since.map_or(1, |time| u64::from(time.subsec_nanos()) ^ time.as_secs() << 20)
}
