//! Detects that new partitions never open. A state machine without clock or I/O.
//!
//! The engine learns of a partition when the lookup of its committed offset ends, and reports a
//! failed lookup. But a slow lookup also blocks the heartbeats on its connection, so the member can
//! repeatedly lose the partition before the lookup ends.

/// After this many ticks of waiting, an interrupted lookup is reported as a problem.
const SLOW_AFTER: u32 = 3;
/// An interrupted lookup is forgotten after this many ticks in which no lookup was in flight. By
/// then, another member may own the partition.
const REMEMBERED_FOR: u32 = 20;

/// The lookups of newly assigned partitions since the last successful lookup.
#[derive(Debug, Default)]
pub(super) struct FirstLookups {
    /// The number of ticks with a lookup in flight.
    waited: u32,
    /// The number of ticks since a lookup was last in flight.
    idle: u32,
    was_interrupted: bool,
}

impl FirstLookups {
    pub(super) fn tick(&mut self, is_waiting: bool) {
        if is_waiting {
            (self.waited, self.idle) = (self.waited.saturating_add(1), 0);
        } else if self.waited > 0 && self.idle < REMEMBERED_FOR {
            (self.was_interrupted, self.idle) = (true, self.idle + 1);
        } else {
            *self = Self::default();
        }
    }

    pub(super) fn on_success(&mut self) {
        *self = Self::default();
    }

    pub(super) fn are_failing(&self) -> bool {
        self.was_interrupted && self.waited >= SLOW_AFTER
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Replays `history`, in which `w` is a tick with a lookup in flight, `.` is a tick without a
    /// lookup, and `s` is a successful lookup.
    fn are_failing(history: &str) -> bool {
        let mut lookups = FirstLookups::default();
        for step in history.chars() {
            if step == 's' { lookups.on_success() } else { lookups.tick(step == 'w') }
        }
        lookups.are_failing()
    }

    #[test]
    fn slow_lookups_are_a_problem_once_one_has_ended_without_success() {
        for history in ["www.", "w.w.w", "www.....wwwww", &format!("www{}", ".".repeat(20))] {
            assert!(are_failing(history), "{history}");
        }
        for history in ["...", "wwwwwwww", "ww.", "www.ws", "wwws.", &format!("www{:.<21}", "")] {
            assert!(!are_failing(history), "{history}");
        }
    }
}
