//! Derives a case's measures from what its members have reported.

use std::collections::HashSet;
use std::fmt;
use std::time::Duration;

use super::case::{Case, Condition, Incident};
use super::traffic::Traffic;
use crate::judge::Symptom::{Overlap, Reordered, Repeat};
use crate::judge::{Findings, between};
use crate::members::Report;
use crate::protocol::Call;

/// A period, in microseconds since 1970.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Span {
    pub(super) from_us: u64,
    pub(super) to_us: u64,
}

/// What a script has seen.
#[derive(Default)]
pub(super) struct Observed {
    /// From the condition's beginning to the case's end.
    pub(super) span: Span,
    /// The part of the span before the deploy.
    pub(super) steady: Span,
    pub(super) repaired_us: Option<u64>,
    /// The bytes per second that the bottleneck allows.
    pub(super) capacity: Option<f64>,
    /// What the link has carried at least, unless a member has bypassed it.
    pub(super) link_bytes_min: u64,
    pub(super) groups: Vec<Vec<Report>>,
    pub(super) lost: u64,
    pub(super) log_lines: usize,
    pub(super) failed_stops: usize,
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Measured {
    /// The messages that never had a successful call.
    pub(super) lost: u64,
    pub(super) faults: Findings,
    /// The repeats before the deploy, in queues whose broker is healthy and reachable.
    pub(super) early_repeats: usize,
    /// The longest stall of such a queue.
    pub(super) stall: Stall,
    /// The longest stall of any queue, counted from the repair.
    pub(super) recovery: Option<Stall>,
    /// The longest wait of a live message that was sent to such a queue before the deploy.
    pub(super) live_wait: Duration,
    /// The payload of the messages' first calls before the deploy, over the bottleneck's capacity.
    pub(super) share: Option<f64>,
    /// The longest total time for which one member was not ready. Only Keylane reports it.
    pub(super) not_ready: Option<Duration>,
    /// How often a member lost a queue or its lock. Only Keylane reports it.
    pub(super) lost_locks: Option<usize>,
    /// The warnings and errors of all members.
    pub(super) log_lines: usize,
    /// The members that exited with an error after their stop.
    pub(super) failed_stops: usize,
}

/// A time in which a queue had a waiting message, and no message of it got its first call.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Stall {
    pub(super) length: Duration,
    queue: u32,
    /// When it began, from the start of the span.
    after: Duration,
}

/// A message's first successful call.
#[derive(Debug, Clone, Copy)]
struct Handled {
    sent_us: u64,
    start_us: u64,
}

impl Span {
    fn contains(self, time_us: u64) -> bool {
        (self.from_us..self.to_us).contains(&time_us)
    }
}

impl Observed {
    pub(super) fn measure(&self, case: &Case, traffic: &Traffic<'_>) -> Measured {
        let Self { span, steady, lost, log_lines, failed_stops, .. } = *self;
        let mut measured = Measured { lost, log_lines, failed_stops, ..Measured::default() };
        let has_troubled = matches!(case.condition,
            Condition::Incident(incident) if incident.is_outage() || incident == Incident::Cut);
        let is_healthy = |queue| !(has_troubled && traffic.topics().is_troubled(queue));
        let shape = case.shape();
        let sent_us = traffic.topics().sent_us();
        let mut useful_bytes = 0;
        for reports in &self.groups {
            let mut calls: Vec<_> = reports.iter().flat_map(|it| &it.calls).copied().collect();
            let is_early = |call: &&Call| call.start_us < steady.to_us && is_healthy(call.queue);
            let early = calls.iter().filter(is_early);
            measured.early_repeats += Findings::among(early.copied().collect())[Repeat];
            measured.faults += Findings::among(calls.clone());
            if case.has_stuck_key() {
                calls.retain(|call| call.key != 0);
            }
            for (queue, handled) in (0..).zip(first_calls(calls, &sent_us)) {
                let useful = handled.iter().filter(|it| steady.contains(it.start_us));
                useful_bytes += useful.count() * shape.payload(queue);
                let after_repair = self.repaired_us.map(|from_us| Span { from_us, ..span });
                let recovery = after_repair.map(|span| longest_stall(queue, &handled, span));
                measured.recovery = measured.recovery.max(recovery);
                if !is_healthy(queue) {
                    continue;
                }
                measured.stall = measured.stall.max(longest_stall(queue, &handled, span));
                if shape.is_live(queue) {
                    measured.live_wait = measured.live_wait.max(longest_wait(&handled, steady));
                }
            }
        }
        let seconds = between(steady.from_us, steady.to_us).as_secs_f64();
        measured.share = self.capacity.map(|capacity| useful_bytes as f64 / seconds / capacity);
        if case.client.is_keylane() {
            let reports = || self.groups.iter().flatten();
            measured.not_ready = reports().map(|report| not_ready(report, span)).max();
            measured.lost_locks = Some(reports().map(|report| report.lost_locks).sum());
        }
        measured
    }
}

/// Returns each queue's messages, in the order of their first successful calls.
fn first_calls(mut calls: Vec<Call>, sent_us: &[Vec<u64>]) -> Vec<Vec<Handled>> {
    calls.sort_by_key(|call| call.start_us);
    let mut seen = HashSet::new();
    let mut by_queue = vec![Vec::new(); sent_us.len()];
    for Call { queue, offset, start_us, .. } in calls.into_iter().filter(|call| !call.has_failed())
    {
        if seen.insert((queue, offset)) {
            // A call can start before the producer has its acknowledgement.
            let sent = usize::try_from(offset).ok().and_then(|it| sent_us[queue as usize].get(it));
            let sent_us = sent.map_or(start_us, |sent_us| start_us.min(*sent_us));
            by_queue[queue as usize].push(Handled { sent_us, start_us });
        }
    }
    by_queue
}

/// Returns the longest stall within the span. One that outlasts the span counts until its end.
fn longest_stall(queue: u32, handled: &[Handled], span: Span) -> Stall {
    let mut longest = Stall::default();
    let mut oldest_waiting_us = u64::MAX;
    for (index, message) in handled.iter().enumerate().rev() {
        oldest_waiting_us = oldest_waiting_us.min(message.sent_us);
        let previous_us = index.checked_sub(1).map_or(0, |index| handled[index].start_us);
        let from_us = oldest_waiting_us.max(previous_us).max(span.from_us);
        if span.contains(from_us) {
            let length = between(from_us, message.start_us);
            longest = longest.max(Stall { length, queue, after: between(span.from_us, from_us) });
        }
    }
    longest
}

fn longest_wait(handled: &[Handled], span: Span) -> Duration {
    let sent = handled.iter().filter(|message| span.contains(message.sent_us));
    sent.map(|message| between(message.sent_us, message.start_us)).max().unwrap_or_default()
}

/// Returns the time within the span for which a member ran and was not ready.
fn not_ready(report: &Report, span: Span) -> Duration {
    let end_us = report.stopped_us.map_or(span.to_us, |stopped_us| stopped_us.min(span.to_us));
    let mut total = Duration::ZERO;
    let mut since_us = Some(report.started_us);
    for &(time_us, is_ready) in report.readiness.iter().chain(&[(end_us, true)]) {
        if !is_ready {
            since_us.get_or_insert(time_us);
        } else if let Some(since_us) = since_us.take() {
            total += between(since_us.max(span.from_us), time_us.min(end_us));
        }
    }
    total
}

impl fmt::Display for Stall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { length, queue, after } = self;
        write!(f, "{:.1} s (queue {queue}, from {} s)", length.as_secs_f64(), after.as_secs())
    }
}

impl fmt::Display for Measured {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { lost, early_repeats, stall, live_wait, log_lines, .. } = self;
        let [repeats, overlaps, reordered] = [Repeat, Overlap, Reordered].map(|it| self.faults[it]);
        write!(f, "{lost} lost, {reordered} out of order, {overlaps} overlaps, ")?;
        write!(f, "{repeats} repeats ({early_repeats} of healthy queues before the deploy); ")?;
        write!(f, "stall {stall}; live wait {live_wait:.1?}; {log_lines} log lines")?;
        if let Some(share) = self.share {
            write!(f, "; useful share {share:.2}")?;
        }
        if let Some(recovery) = self.recovery {
            write!(f, "; stall after the repair {recovery}")?;
        }
        if let Some((not_ready, lost_locks)) = self.not_ready.zip(self.lost_locks) {
            write!(f, "; not ready for {not_ready:.1?}; {lost_locks} lost locks")?;
        }
        if self.failed_stops > 0 {
            f.write_str("; the stop ended with an error")?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SPAN: Span = Span { from_us: 100, to_us: 1_000 };

    fn stall_us(calls: &[&str], sent_us: &[u64]) -> u128 {
        let calls = calls.iter().map(|line| Call::parse(line).unwrap()).collect();
        longest_stall(0, &first_calls(calls, &[sent_us.to_vec()])[0], SPAN).length.as_micros()
    }

    #[test]
    fn a_queue_stalls_only_while_a_message_waits() {
        let calls = ["0 0 110 111 7", "0 1 900 901 7"];
        assert_eq!(stall_us(&calls, &[0, 0]), 790);
        assert_eq!(stall_us(&calls, &[0, 870]), 30);
        // The first message waits since before the span.
        assert_eq!(stall_us(&calls, &[0, 899]), 10);
    }

    #[test]
    fn repeats_and_failures_do_not_end_a_stall_and_neither_does_the_span() {
        let calls = ["0 0 110 111 7", "0 0 500 501 7", "0 1 600 601 7 failed", "0 1 1500 1501 7"];
        assert_eq!(stall_us(&calls, &[0, 0]), 1_390);
    }

    #[test]
    fn a_member_is_not_ready_from_its_start_until_it_reports_so_or_stops() {
        let of = |started_us, readiness: &[(u64, bool)], stopped_us| {
            let readiness = readiness.to_vec();
            let report = Report { started_us, readiness, stopped_us, ..Report::default() };
            not_ready(&report, SPAN).as_micros()
        };
        assert_eq!(of(0, &[(50, true), (200, false), (230, false), (250, true)], None), 50);
        assert_eq!(of(400, &[], None), 600);
        assert_eq!(of(400, &[(410, true), (700, false)], Some(690)), 10);
    }
}
