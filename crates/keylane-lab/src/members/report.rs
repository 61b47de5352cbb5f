//! What a member has printed, and what the lab has done to it.

use std::collections::BTreeMap;
use std::io::BufRead;

use parking_lot::Mutex;

use crate::protocol::{
    CALLED, Call, Health, LOST, NOT_READY, READY, RESET, REVOKING, STARTED, now_us,
};

#[derive(Default)]
pub(crate) struct Report {
    /// When the member started its client, which excludes a JVM's start-up.
    pub(crate) started_us: u64,
    /// When the member was told to stop.
    pub(crate) stopped_us: Option<u64>,
    pub(crate) frozen_us: Vec<u64>,
    pub(crate) was_killed: bool,
    /// When the member became ready, or not ready.
    pub(crate) readiness: Vec<(u64, bool)>,
    pub(crate) lost_locks: usize,
    pub(crate) resets: usize,
    pub(crate) has_called: bool,
    pub(crate) has_held_a_revocation: bool,
    pub(crate) calls: Vec<Call>,
    /// The start times of the member's first and last call in each queue.
    pub(crate) queues: BTreeMap<u32, (u64, u64)>,
    /// The latest health. Java's member counts as ready, and as the owner of the queues of its calls.
    pub(crate) health: Health,
}

/// Reads a member's output into its report. Ignores unknown lines, which a client library may
/// print.
pub(super) fn read(
    output: impl BufRead,
    is_java: bool,
    keyed_queues: Option<u32>,
    report: &Mutex<Report>,
) {
    for line in output.lines().map_while(Result::ok) {
        let mut report = report.lock();
        if let Some(mut call) = Call::parse(&line) {
            if let Some(queues) = keyed_queues {
                call.queue = u32::try_from(call.key % u64::from(queues)).expect("below a u32");
            }
            if is_java {
                call.epoch = Some(0);
                if !report.queues.contains_key(&call.queue) {
                    report.health.is_ready = true;
                    report.health.queues.push((call.queue, 0));
                }
            }
            let (first, last) = report.queues.entry(call.queue).or_insert((u64::MAX, 0));
            (*first, *last) = (call.start_us.min(*first), call.start_us.max(*last));
            report.calls.push(call);
            continue;
        }
        match &*line {
            STARTED => report.started_us = now_us(),
            CALLED => report.has_called = true,
            READY | NOT_READY => report.readiness.push((now_us(), line == READY)),
            LOST => report.lost_locks += 1,
            RESET => report.resets += 1,
            REVOKING => report.has_held_a_revocation = true,
            _ => _ = serde_json::from_str(&line).map(|health| report.health = health),
        }
    }
}
