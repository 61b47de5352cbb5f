//! Detects partitions that make no progress.
//!
//! librdkafka retries most fetch failures silently, so a quiet partition may be idle or stalled.
//! The source looks up the end offset at the partition's leader: the partition is healthy if it has
//! been read to that offset. A paused partition is probed too, so that its reported lag includes
//! newly produced messages. Time is counted in ticks, so a freeze of this process is not reported
//! as a broker's stall.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use keylane_source::{Position, QueueId, SourceError, SourceEvent};

use crate::source::cluster::Cluster;
use crate::source::context::Context;
use crate::source::queues::Phase;

pub(crate) const TICK: Duration = Duration::from_secs(1);
/// Ticks between two probes of a quiet partition.
const PROBE_EVERY: u64 = 3;
/// A partition counts as stalled after this many ticks without progress. An unanswered probe is
/// also repeated after this many ticks.
pub(crate) const STALLED_AFTER: u64 = 10;
/// The suffix of a stall's description while a broker throttles this client.
const QUOTA: &str = "; a quota throttles this client, and a broker sends no batch that exceeds \
                     about ten seconds of it: raise the client's consumer_byte_rate";

/// The progress of one partition. A state machine without clock or I/O.
#[derive(Debug, Default)]
pub(crate) struct Progress {
    position: Option<Position>,
    /// Ticks since the partition was last known to be healthy.
    quiet: u64,
    /// The value of `quiet` at the last probe.
    probed_at: u64,
    is_probing: bool,
    /// The last fetch error. It is the root cause, so it is reported in preference to
    /// `probe_error`.
    fetch_error: Option<String>,
    probe_error: Option<String>,
    reported: Option<String>,
    /// Ticks that the partition has waited for the engine since its end was last probed.
    paused: u64,
    /// Whether the broker has denied the last fetch. A probe needs no permission to read, so it
    /// would find such a partition healthy for as long as it is at its end.
    is_denied: bool,
}

impl Progress {
    pub(crate) fn on_fetch_error(&mut self, text: &str) {
        self.fetch_error = Some(text.to_owned());
    }

    /// Records that the broker has denied a fetch. Returns whether the previous one was allowed.
    pub(crate) fn on_denied(&mut self) -> bool {
        !std::mem::replace(&mut self.is_denied, true)
    }

    /// Records that a fetch has returned messages, or has reached the end.
    pub(crate) fn on_fetched(&mut self) {
        self.is_denied = false;
    }

    /// Records the result of a probe: whether the partition has been read to its end.
    pub(crate) fn on_probe(&mut self, is_at_end: Result<bool, String>) {
        self.is_probing = false;
        self.probe_error = Some(match is_at_end {
            Ok(true) if self.is_denied => return,
            Ok(true) => return self.set_healthy(self.position),
            Ok(false) => "timed out waiting for messages that the broker has".to_owned(),
            Err(error) => error,
        });
    }

    fn set_healthy(&mut self, position: Option<Position>) {
        let Self { reported, paused, is_denied, .. } = std::mem::take(self);
        *self = Self { position, reported, paused, is_denied, ..Self::default() };
    }

    /// Counts a tick, and returns whether to send a probe.
    fn tick(&mut self, wants_messages: bool, position: Option<Position>) -> bool {
        if !wants_messages {
            return self.tick_paused(position);
        }
        if position != self.position {
            self.set_healthy(position);
            return false;
        }
        self.quiet += 1;
        let interval = if self.is_probing { STALLED_AFTER } else { PROBE_EVERY };
        let is_due = self.quiet >= self.probed_at + interval;
        if is_due {
            (self.probed_at, self.is_probing) = (self.quiet, true);
        }
        is_due
    }

    /// Counts a tick for a partition that waits for the engine. Such a partition is healthy, and is
    /// probed only to update its end offset. Returns whether to send a probe.
    fn tick_paused(&mut self, position: Option<Position>) -> bool {
        let (ticks, is_probing) = (self.paused + 1, self.is_probing);
        let is_due = ticks >= if is_probing { STALLED_AFTER } else { PROBE_EVERY };
        self.set_healthy(position);
        (self.paused, self.is_probing) = (if is_due { 0 } else { ticks }, is_due || is_probing);
        is_due
    }

    /// Updates `reported`, and returns whether it has changed.
    fn update_report(&mut self, stalled_after: u64) -> bool {
        let cause = self.fetch_error.as_deref().or(self.probe_error.as_deref());
        let cause = (self.quiet >= stalled_after).then(|| cause.unwrap_or("requests timed out"));
        let has_changed = cause != self.reported.as_deref();
        self.reported = cause.map(str::to_owned);
        has_changed
    }
}

/// Counts a tick for each partition, and reports those whose stall or problem has changed.
/// Returns the partitions to probe.
pub(crate) fn check_stalls(
    cx: &mut Context<'_>,
    cluster: &mut Cluster,
    problems: &HashMap<QueueId, String>,
    is_revoking: bool,
    now: Instant,
) -> Vec<QueueId> {
    // A probe waits behind the fetch on its connection.
    let throttle = cluster.throttle_delay(now);
    let stalled_after = STALLED_AFTER + 2 * cx.options.fetch_wait.as_secs() + throttle.as_secs();
    let mut probes = Vec::new();
    for (queue, state) in cx.queues.iter_mut() {
        // librdkafka fetches nothing during a revoke. Only a partition that is in fetch
        // requests can stall.
        let is_held = is_revoking || (state.is_fetching() && !state.slot.is_open());
        let wants_messages = state.wants_messages() && !is_held;
        // Do not report a stall for a partition that other partitions have crowded out of the
        // responses. On a slow connection or machine, that partition's next messages can take
        // longer than the stall timeout.
        let is_left_out = wants_messages && state.is_fetching() && state.slot.is_left_out();
        if !is_left_out && state.progress.tick(wants_messages, state.read) && state.is_open() {
            probes.push(queue);
        }
        if !matches!(state.phase, Phase::Open | Phase::Revoking) {
            continue; // The engine gets the problem once it has the partition.
        }
        let has_changed = state.problem.as_ref() != problems.get(&queue);
        state.problem = problems.get(&queue).cloned();
        if state.progress.update_report(stalled_after) || has_changed {
            let cause = state.progress.reported.as_deref();
            if cause.is_some() {
                cluster.on_stall(queue);
            }
            let is_throttled = !throttle.is_zero() && state.progress.fetch_error.is_none();
            let quota = if is_throttled { QUOTA } else { "" };
            let text =
                cause.map(|cause| cluster.leaders().describe_stall(queue, cause, now) + quota);
            let problem = text.or_else(|| state.problem.clone()).map(SourceError::retryable);
            cx.outbox.push(SourceEvent::queue_status(queue, problem));
        }
    }
    probes
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs 30 ticks, and returns those at which the report changed.
    fn changes(progress: &mut Progress, wanted: bool, is_at_end: Option<bool>) -> Vec<u64> {
        let tick = |_: &u64| {
            if let (true, Some(is_at_end)) = (progress.tick(wanted, None), is_at_end) {
                progress.on_probe(Ok(is_at_end));
            }
            progress.update_report(STALLED_AFTER)
        };
        (1..=30).filter(tick).collect()
    }

    #[test]
    fn idle_and_paused_partitions_are_healthy() {
        assert!(changes(&mut Progress::default(), true, Some(true)).is_empty());
        assert!(changes(&mut Progress::default(), false, None).is_empty());
    }

    #[test]
    fn a_stall_is_reported_once_with_its_root_cause_and_clears() {
        for probe in [None, Some(false)] {
            let mut progress = Progress::default();
            progress.on_fetch_error("corrupt");
            assert_eq!(changes(&mut progress, true, probe), [10]);
            assert_eq!(progress.reported.as_deref(), Some("corrupt"));
            assert_eq!(changes(&mut progress, true, Some(true)), [3]);
            assert_eq!(progress.reported, None);
        }
    }
}
