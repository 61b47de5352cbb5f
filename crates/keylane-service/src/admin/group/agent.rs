//! The thread that applies the state topic to a running consumer, and writes its pulses, reports and
//! snapshots.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use keylane::QueueId;
use keylane::source::SourceError;

use super::meter::Meter;
use super::{Group, Inner, report};
use crate::state::record::Record;
use crate::state::roster::SILENT_MS;
use crate::state::{now_ms, spawn};

const TICK: Duration = Duration::from_millis(250);
/// Many changes in a row are applied together.
const TICK_MIN: Duration = Duration::from_millis(20);
const ROUND: Duration = Duration::from_secs(1);
/// A start that has read the topic for longer is in trouble.
const SLOW_START: Duration = Duration::from_secs(3);
/// The interval between reports grows with the group, because every member reads them all.
const REPORT_MIN: Duration = Duration::from_secs(2);
const REPORT_MAX: Duration = Duration::from_secs(10);
const REPORT_PER_MEMBER: Duration = Duration::from_millis(200);
/// A report holds the consumer's locks, so the next one waits this many times as long as it took.
const REPORT_PAUSE_FACTOR: u32 = 200;

struct Agent {
    started_at: Instant,
    meter: Meter,
    round_at: Instant,
    report_at: Instant,
    /// What the latest report has seen: the enforced generation, and the partitions with their pauses.
    reported: (u64, Vec<(QueueId, bool)>),
    had_problem: bool,
}

pub(super) fn start(inner: &Arc<Inner>) -> std::io::Result<()> {
    let (weak, link, now) =
        (Arc::downgrade(inner), Arc::clone(super::of(inner).link()), Instant::now());
    let mut agent = Agent {
        started_at: now,
        meter: Meter::new(now),
        round_at: now,
        report_at: now,
        reported: Default::default(),
        had_problem: false,
    };
    spawn("keylane-group", move || {
        while let Some(inner) = weak.upgrade() {
            agent.step(&inner, super::of(&inner));
            drop(inner);
            std::thread::sleep(TICK_MIN);
            link.wait_for_change(TICK - TICK_MIN);
        }
    })
}

impl Agent {
    fn step(&mut self, inner: &Inner, group: &Group) {
        let gate = &group.membership.gate;
        if !gate.is_open() && !self.may_start(group) {
            return;
        }
        let generation = group.enforce(inner);
        self.meter.collect(inner, group);
        let now = Instant::now();
        if now >= self.round_at {
            self.round_at = now + ROUND;
            self.finish_round(inner, group, generation);
        }
        // Only now are the rules and this member's first shares in force.
        gate.open();
    }

    fn may_start(&self, group: &Group) -> bool {
        let (link, waited) = (group.link(), self.started_at.elapsed());
        if link.is_loaded() {
            return true;
        }
        let Some(error) = link.trouble() else { return false };
        let obstacle = match group.membership.settings.wait_max {
            Some(wait_max) if waited >= wait_max => {
                log::warn!("starting without the group's rules, after state_wait_max: {error}");
                return true;
            }
            // RocketMQ reports a topic as missing while its broker is down.
            None if link.location().system != "rocketmq" => error,
            _ => SourceError::retryable(error.to_string()),
        };
        if obstacle.is_fatal() || waited >= SLOW_START {
            group.membership.gate.set_obstacle(obstacle);
        }
        false
    }

    fn finish_round(&mut self, inner: &Inner, group: &Group, generation: u64) {
        let (link, metrics) = (group.link(), inner.consumer.metrics());
        let pulse = self.meter.finish_round(inner, group, &metrics);
        self.log_outage(group);
        if !link.is_loaded() {
            return;
        }
        let partitions = metrics.queues.iter().map(|it| (it.queue, it.paused_by_request));
        let seen = (generation, partitions.collect());
        let is_due = seen != self.reported || Instant::now() >= self.report_at;
        if is_due {
            self.report(inner, group);
            self.reported = seen;
        }
        link.send(&Record::Pulse(pulse));
        // A view that may be behind would let readers start after records that it lacks.
        if link.is_current() {
            let snapshot = link.view().due_snapshot(link.id(), now_ms());
            snapshot.into_iter().for_each(|snapshot| link.send(&Record::Snapshot(snapshot)));
        }
    }

    fn report(&mut self, inner: &Inner, group: &Group) {
        let start = Instant::now();
        let record = report::record(inner, group);
        // Checked afterwards, because a stop that has begun meanwhile may have emptied it.
        if !group.is_stopping.load(Ordering::SeqCst) {
            group.link().send(&record);
        }
        let since_ms = now_ms() - SILENT_MS;
        let members = {
            let view = group.link().view();
            view.roster.members().filter(|(_, it)| it.was_seen_since(since_ms)).count()
        };
        let for_group = REPORT_PER_MEMBER * u32::try_from(members).unwrap_or(u32::MAX);
        let pause = for_group.max(start.elapsed() * REPORT_PAUSE_FACTOR);
        self.report_at = start + pause.clamp(REPORT_MIN, REPORT_MAX) - TICK;
    }

    fn log_outage(&mut self, group: &Group) {
        let problem = group.link().problem();
        match (std::mem::replace(&mut self.had_problem, problem.is_some()), problem) {
            (false, Some(error)) => log::warn!("keeping the last known rules and limits: {error}"),
            (true, None) => log::info!("the state topic is available again"),
            _ => {}
        }
    }
}
