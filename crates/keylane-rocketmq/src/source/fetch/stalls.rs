//! Detects a lagging queue that delivers nothing and reports no error. A state machine without
//! clock or I/O.
//!
//! It compares only delivered positions, so it does not share the assumptions of the code that
//! schedules pulls. A filter causes no alarm, because the position also passes excluded messages.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use keylane_source::{Position, QueueId};

/// Longer than a lost long poll takes to time out and report its own error.
const STALLED_AFTER: Duration = Duration::from_secs(30);

/// An unpaused queue with messages that the engine has not received.
#[derive(Debug, Clone, Copy)]
pub(super) struct Lagging {
    pub(super) queue: QueueId,
    pub(super) delivered: Position,
    /// When the line last moved, if the queue is waiting for its broker's budget.
    pub(super) line_moved_at: Option<Instant>,
}

#[derive(Debug, Default)]
pub(super) struct Stalls {
    /// Each lagging queue's position, and the time of its last progress.
    progress: HashMap<QueueId, (Position, Instant)>,
    problem: Option<String>,
}

impl Stalls {
    /// Records the queues that are lagging now.
    pub(super) fn update(&mut self, lagging: impl Iterator<Item = Lagging>, now: Instant) {
        let previous = std::mem::take(&mut self.progress);
        for Lagging { queue, delivered, line_moved_at } in lagging {
            let unchanged = previous.get(&queue).filter(|(position, _)| *position == delivered);
            let since = unchanged.map_or(now, |(_, since)| *since);
            self.progress.insert(queue, (delivered, since.max(line_moved_at.unwrap_or(since))));
        }
        let stalled = self.progress.iter().filter(|(_, (_, since))| now >= *since + STALLED_AFTER);
        self.problem = stalled.min_by_key(|(queue, _)| **queue).map(|(queue, (position, _))| {
            format!(
                "{queue} has unread messages from offset {position}, but has received none for \
                 over {STALLED_AFTER:?}"
            )
        });
    }

    pub(super) fn problem(&self) -> Option<&str> {
        self.problem.as_deref()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the seconds at which a problem begins, given the queue's state at each second.
    fn alarms(state: impl Fn(u64) -> Option<(u64, Option<u64>)>) -> Vec<u64> {
        let mut stalls = Stalls::default();
        let start = Instant::now();
        let at = |second| start + Duration::from_secs(second);
        let mut alarms = Vec::new();
        for second in 0..200 {
            let lagging = state(second).map(|(delivered, line_moved_at)| Lagging {
                queue: QueueId::on_broker("t", "a", 0),
                delivered: Position::new(delivered).unwrap(),
                line_moved_at: line_moved_at.map(at),
            });
            let had_problem = stalls.problem().is_some();
            stalls.update(lagging.into_iter(), at(second));
            if stalls.problem().is_some() && !had_problem {
                alarms.push(second);
            }
        }
        alarms
    }

    #[test]
    fn a_stall_begins_30_seconds_after_the_last_progress() {
        assert_eq!(alarms(|second| Some((62 + second / 100, None))), [30, 130]);
    }

    #[test]
    fn slow_progress_and_pauses_are_no_stall() {
        assert_eq!(alarms(|second| Some((second / 25, None))), [0; 0]);
        assert_eq!(alarms(|second| (second % 20 != 0).then_some((62, None))), [0; 0]);
    }

    #[test]
    fn waiting_in_line_is_a_stall_only_once_the_line_stops() {
        assert_eq!(alarms(|second| Some((62, Some(second.min(100))))), [130]);
    }
}
