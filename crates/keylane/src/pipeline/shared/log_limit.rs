//! Rate-limits repeated log lines. In each period, the first few events of each kind are logged
//! normally, and the rest are logged at debug level and summarised.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use log::Level;

use crate::observer::Event;

const PERIOD: Duration = Duration::from_secs(10);
const LINES_MAX: u64 = 10;
/// The label of failed requests. One outage fails every request of every queue with the same cause,
/// so they share a label and get fewer lines.
const BROKER_ERRORS: &str = "failed requests to the broker";
const BROKER_LINES_MAX: u64 = 4;

/// The events of the current period, by kind.
#[derive(Debug, Default)]
pub(super) struct LogLimit {
    kinds: BTreeMap<(&'static str, Level), Repeats>,
    since: Option<Instant>,
    /// Summaries, and other lines without an event, that have not been logged yet.
    pub(super) summaries: Vec<(Level, String)>,
}

#[derive(Debug, Default)]
struct Repeats {
    events: u64,
    last_suppressed: Option<Event>,
}

impl LogLimit {
    /// Counts an event, and returns the level to log it at.
    pub(super) fn level(&mut self, event: &Event) -> Level {
        let level = event.level();
        let Some(kind) = kind(event) else { return level };
        let repeats = self.kinds.entry((kind, level)).or_default();
        repeats.events += 1;
        if repeats.events <= lines_max(kind) {
            return level;
        }
        repeats.last_suppressed = Some(event.clone());
        Level::Debug
    }

    pub(super) fn tick(&mut self, now: Instant) {
        if now >= *self.since.get_or_insert(now) + PERIOD {
            self.since = Some(now);
            self.end_period();
        }
    }

    pub(super) fn end_period(&mut self) {
        for ((kind, level), repeats) in std::mem::take(&mut self.kinds) {
            let Some(last) = repeats.last_suppressed else { continue };
            let more = repeats.events - lines_max(kind);
            let line = format!("{kind}: {more} more, logged at debug level; the last one: {last}");
            self.summaries.push((level, line));
        }
    }
}

fn lines_max(kind: &str) -> u64 {
    if kind == BROKER_ERRORS { BROKER_LINES_MAX } else { LINES_MAX }
}

/// Returns the label of an event that is rate-limited because it can occur for every message, call
/// or queue. Returns `None` for other events.
fn kind(event: &Event) -> Option<&'static str> {
    Some(match event {
        Event::Failed { panicked: true, .. }
        | Event::BatchFailed { panicked: true, .. }
        | Event::Excused { panicked: true, .. }
        | Event::Cancelled { panicked: true, .. } => "listener panics",
        Event::Failed { .. } | Event::Excused { .. } => "failed attempts",
        Event::OverBudget { .. } => "retries over the dead-letter budget",
        Event::BatchFailed { .. } => "failed batches",
        Event::Skipped { .. } => "skipped messages",
        Event::DeadLettered { .. } => "dead letters",
        Event::DeadLetterFailed { .. } => "dead-letter sink errors",
        Event::Stalled { .. } => "stalled calls",
        Event::BreakerOpened { .. } => "circuit breaker openings",
        Event::BreakerClosed { .. } => "circuit breaker recoveries",
        Event::TenantFailing { .. } => "failing tenants",
        Event::TenantRecovered { .. } => "recovered tenants",
        Event::LockRefused { error: Some(_), .. }
        | Event::LookUpFailed { .. }
        | Event::QueueTrouble { .. }
        | Event::CommitFailed { .. } => BROKER_ERRORS,
        Event::LockLost { .. } => "queues that are no longer held",
        Event::NotRead { .. } => "queues that are not consumed",
        Event::HoldStarted { .. } => "holds",
        Event::Reset { .. } => "offset resets",
        Event::NoListener { .. } => "failures of the listener's factory",
        Event::HookPanicked { .. } => "panics outside the listener's calls",
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use keylane_source::{QueueId, SourceError, Watermark};

    use super::*;
    use crate::time::Clock;

    #[test]
    fn an_outage_of_many_queues_gets_a_few_lines() {
        let mut limit = LogLimit::default();
        let errors = (0..32).flat_map(|index| {
            let queue = QueueId::new("t", index);
            let error = SourceError::retryable("connection refused");
            let watermark = Watermark::ZERO;
            [
                Event::CommitFailed { queue, watermark, error: error.clone(), failures: 1 },
                Event::QueueTrouble { queue, error },
            ]
        });
        assert_eq!(errors.filter(|event| limit.level(event) == Level::Warn).count(), 4);
        limit.end_period();
        assert!(limit.summaries[0].1.starts_with("failed requests to the broker: 60 more"));
    }

    #[test]
    fn each_period_has_ten_lines_and_a_summary() {
        let (mut limit, start) = (LogLimit::default(), Clock.now());
        limit.tick(start);
        for period in 1..=2 {
            let events = (1..=25).map(|n| Event::BreakerOpened { error: format!("error {n}") });
            assert_eq!(events.filter(|event| limit.level(event) == Level::Warn).count(), 10);
            assert!((0..25).all(|_| limit.level(&Event::Ready) == Level::Info));
            limit.tick(start + PERIOD * period);
            let line = "circuit breaker openings: 15 more, logged at debug level; the last one: \
                        circuit breaker opened: \"error 25\"";
            assert_eq!(std::mem::take(&mut limit.summaries), [(Level::Warn, line.to_owned())]);
        }
    }
}
