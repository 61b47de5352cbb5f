//! Runs the README's program behind a bad network, and with one broker of a cluster in trouble.

use std::panic::resume_unwind;
use std::thread;
use std::time::Duration;

use xtask::brokers::Broker;

use super::built::Built;
use super::handover::{build, report_file};
use super::shell::{must_pass_within, program};
use super::{Depth, Done};
use crate::integration::with_java;
use crate::outcome::Ended;
use crate::report::Report;

/// Leaves room for the first download of the brokers.
const LIMIT: Duration = Duration::from_secs(35 * 60);

/// Runs every case, on both clusters at once.
pub(super) fn run(_: Depth) -> Ended<Done> {
    with_java(|| {
        let folder = build()?;
        let compare = |broker: Broker| {
            let arguments = ["peers", broker.name(), "--what", "degraded"];
            let peers = program(&folder.path().join("release/xtask-engine"), &arguments);
            let shown = "cargo xtask ci --only degraded".to_owned();
            Report::capture(peers, shown, LIMIT)?.save(&report_file("degraded", broker))
        };
        thread::scope(|scope| {
            let kafka = scope.spawn(|| compare(Broker::Kafka));
            compare(Broker::Rocketmq).and(kafka.join().unwrap_or_else(|panic| resume_unwind(panic)))
        })
    })
}

/// Runs one short case on one broker. The link is the limit, so an unoptimized build suffices.
pub(super) fn narrow_link(_: Depth) -> Ended<Done> {
    with_java(|| {
        let mut peers = Built::engine_with("rocketmq")?.command();
        peers.args(["peers", "rocketmq", "--what", "degraded", "--quick"]);
        must_pass_within(peers, LIMIT)
    })
}
