//! The thread that applies the state topic to a running consumer, and writes this member's
//! heartbeats (pulses), reports and snapshots to that topic.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use keylane::QueueId;
use keylane::source::SourceError;

use super::group::{self, Group};
use super::pulse::Meter;
use super::{Node, report};
use crate::state::cadence::{Cadence, REPORT_MAX};
use crate::state::record::Record;
use crate::state::{now_ms, spawn};

const TICK: Duration = Duration::from_millis(250);
/// The minimum time between steps, so that a burst of changes is applied together.
const TICK_MIN: Duration = Duration::from_millis(20);
const ROUND: Duration = Duration::from_secs(1);
/// If loading the state topic at startup takes longer than this, its error is reported.
const SLOW_START: Duration = Duration::from_secs(3);

/// Building a report holds the consumer's locks, so reports are spaced out: the pause after a
/// report is at least its build time multiplied by this factor.
const REPORT_PAUSE_FACTOR: u32 = 200;

struct Agent {
    started_at: Instant,
    meter: Meter,
    round_at: Instant,
    pulse_at: Instant,
    report_at: Instant,
    /// What the latest status report described: the generation of the applied rules and limits, and
    /// each partition with whether it is paused.
    reported: (u64, Vec<(QueueId, bool)>),
}

pub(super) fn start(node: &Arc<Node>) -> std::io::Result<()> {
    let (weak, link, now) =
        (Arc::downgrade(node), Arc::clone(group::of(node).link()), Instant::now());
    let mut agent = Agent {
        started_at: now,
        meter: Meter::new(&node.member.call_limits, now),
        round_at: now,
        pulse_at: now,
        report_at: now,
        reported: Default::default(),
    };
    spawn("keylane-group", move || {
        while let Some(node) = weak.upgrade() {
            agent.step(&node, group::of(&node), Instant::now());
            drop(node);
            let stepped_at = Instant::now();
            link.wait_for_change(TICK);
            std::thread::sleep(TICK_MIN.saturating_sub(stepped_at.elapsed()));
        }
    })
}

impl Agent {
    fn step(&mut self, node: &Node, group: &Group, now: Instant) {
        let gate = &group.gate;
        if !gate.is_open() && !self.may_start(group, now) {
            return;
        }
        let generation = group.enforce(node);
        self.meter.collect(node, group);
        if now >= self.round_at {
            self.round_at = now + ROUND;
            self.finish_round(node, group, generation, now);
        }
        // Let the source join its group only now, after the rules and this member's initial shares
        // of the rate limits are applied.
        gate.open();
    }

    fn may_start(&self, group: &Group, now: Instant) -> bool {
        let (link, waited) = (group.link(), now - self.started_at);
        if link.is_loaded() {
            // A refused member must write no snapshot, which would supersede the group's last
            // reports.
            let verdict = group.membership.offset_check.wait_until(now + TICK);
            if let Some(Err(refusal)) = &verdict {
                group.gate.set_blocking_error(refusal.clone());
            }
            let is_late = group.membership.settings.wait_max.is_some_and(|most| waited >= most);
            return verdict.map_or(is_late, |verdict| verdict.is_ok());
        }
        let Some(error) = link.current_error() else { return false };
        let blocking_error = match group.membership.settings.wait_max {
            Some(wait_max) if waited >= wait_max => {
                log::error!("starting without the group's rules, after state_wait_max: {error}");
                return true;
            }
            // On RocketMQ, never treat the error as fatal: it reports a topic as missing while the
            // topic's broker is down.
            None if link.location().system != "rocketmq" => error,
            _ => SourceError::retryable(error.to_string()),
        };
        if blocking_error.is_fatal() || waited >= SLOW_START {
            group.gate.set_blocking_error(blocking_error);
        }
        false
    }

    fn finish_round(&mut self, node: &Node, group: &Group, generation: u64, now: Instant) {
        let (link, metrics) = (group.link(), node.consumer.metrics());
        let cadence = Cadence::of(&link.view().roster, now_ms());
        let partitions = metrics.queues.iter().map(|it| (it.queue, it.paused_by_request));
        let seen = (generation, partitions.collect());
        let has_changed = seen != self.reported;
        let pulse = (has_changed || now >= self.pulse_at).then(|| {
            self.pulse_at = now + cadence.pulse_interval();
            self.meter.finish_round(node, group, &metrics, now..self.pulse_at)
        });
        if !link.is_loaded() {
            return;
        }
        if has_changed || now >= self.report_at {
            self.report_at = now + send_report(node, group, cadence) - TICK;
            self.reported = seen;
        }
        pulse.into_iter().for_each(|pulse| link.send(&Record::Pulse(pulse)));
        // Write a snapshot only from an up-to-date view. Otherwise readers that start at the
        // snapshot would miss records.
        if link.is_current() {
            let snapshot = link.view().due_snapshot(link.id(), now_ms());
            snapshot.into_iter().for_each(|snapshot| link.send(&Record::Snapshot(snapshot)));
        }
    }
}

/// Sends this member's report, and returns the delay until the next report.
fn send_report(node: &Node, group: &Group, cadence: Cadence) -> Duration {
    let start = Instant::now();
    let report = report::encode(report::now(node), cadence.report_bytes());
    let interval = cadence.report_interval(report.status.get().len());
    // Check for a stop only after building the report. If a stop began meanwhile, the report may be
    // empty, and must not replace the previous report.
    if !group.is_stopping.load(Ordering::SeqCst) {
        group.link().send(&Record::Report(report));
    }
    interval.max((start.elapsed() * REPORT_PAUSE_FACTOR).min(REPORT_MAX))
}
