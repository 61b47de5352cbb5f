//! The bank on real PostgreSQL, Kafka and RocketMQ: `cargo xtask ci --only bank`.
//!
//! Each test starts its own database. `KEYLANE_KAFKA` and `KEYLANE_ROCKETMQ` name the brokers.
//! `KEYLANE_PGBOUNCER` is a folder with PgBouncer's unpacked package, and `KEYLANE_PRODUCTION` the
//! program of `docs/guide/start.md`.
#![expect(clippy::unwrap_used, reason = "a failed step fails the test")]

mod adapted;
mod batches;
mod database;
mod deployed;
mod faults;
mod group;
mod pooler;
mod recipes;
mod server;
mod support;

use std::time::{Duration, Instant};

/// The timeout of each wait. RocketMQ takes over two minutes to remove a frozen member.
const TIMEOUT: Duration = Duration::from_secs(300);

#[track_caller]
fn until(what: &str, mut condition: impl FnMut() -> bool) {
    let start = Instant::now();
    while !condition() {
        assert!(start.elapsed() < TIMEOUT, "timed out waiting until {what}");
        std::thread::sleep((start.elapsed() / 10).min(Duration::from_secs(1)));
    }
}
