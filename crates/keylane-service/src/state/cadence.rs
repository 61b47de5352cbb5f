//! How often and how much a member writes. Every member reads every record, so without these bounds
//! the traffic would grow with the square of the group's size.

use std::time::Duration;

use super::roster::{Roster, SILENT_MS};

/// The maximum number of pulses (heartbeats) that a whole group writes per second.
const PULSES_PER_SECOND: u32 = 50;
/// The budget for reading reports, in bytes per second summed over all members.
const READ_BYTES_PER_SECOND: u32 = 900_000;
/// The rate, in bytes per second, at which a group may always write reports, even if reading them
/// exceeds `READ_BYTES_PER_SECOND`. Otherwise a large group would hardly report at all.
const WRITE_BYTES_PER_SECOND_MIN: u32 = 18_000;
pub(crate) const REPORT_BYTES_MAX: usize = 256 << 10;
const REPORT_MIN: Duration = Duration::from_secs(2);
/// The longest interval between reports, unless a report cannot be shortened to fit the budget.
pub(crate) const REPORT_MAX: Duration = Duration::from_secs(10);
const REPORT_PER_MEMBER: Duration = Duration::from_millis(200);

#[derive(Debug, Clone, Copy)]
pub(crate) struct Cadence {
    members: u32,
}

impl Cadence {
    pub(crate) fn of(roster: &Roster, now_ms: i64) -> Self {
        let live =
            roster.members().map(|it| it.1).filter(|it| it.was_seen_since(now_ms - SILENT_MS));
        Self { members: u32::try_from(live.count().max(1)).unwrap_or(u32::MAX) }
    }

    pub(crate) fn pulse_interval(self) -> Duration {
        Duration::from_secs(self.members.div_ceil(PULSES_PER_SECOND).into())
    }

    /// Returns the size in bytes to which a report is shortened.
    pub(crate) fn report_bytes(self) -> usize {
        let bytes = (self.usual_interval() * self.bytes_per_second()).as_secs();
        usize::try_from(bytes).unwrap_or(usize::MAX).min(REPORT_BYTES_MAX)
    }

    /// Returns how long to wait after writing a report of this size.
    pub(crate) fn report_interval(self, bytes: usize) -> Duration {
        self.usual_interval().max(Duration::from_secs(bytes as u64) / self.bytes_per_second())
    }

    fn usual_interval(self) -> Duration {
        (REPORT_PER_MEMBER * self.members).clamp(REPORT_MIN, REPORT_MAX)
    }

    fn bytes_per_second(self) -> u32 {
        ((READ_BYTES_PER_SECOND / self.members).max(WRITE_BYTES_PER_SECOND_MIN) / self.members)
            .max(1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::record::Pulse;

    fn roster(members: u32, next_ms: Option<u32>) -> Roster {
        let mut roster = Roster::default();
        (0..members).for_each(|n| {
            roster.pulse(Pulse { member: n.to_string(), next_ms, ..Pulse::default() }, 0)
        });
        roster
    }

    #[test]
    fn what_a_group_reads_is_bounded_whatever_the_size_of_its_reports() {
        // The size of a pulse, plus its amortized share of the snapshots.
        const PULSE_BYTES: f64 = 380.0 + 15.0;
        for (members, bound) in [(3, 2e6), (50, 2e6), (500, 20e6)] {
            for bytes in [2_000, 7_000, 54_000] {
                let cadence = Cadence::of(&roster(members, Some(1_000)), 0);
                let reports = (bytes + 200) as f64 / cadence.report_interval(bytes).as_secs_f64();
                let read = (reports + PULSE_BYTES / cadence.pulse_interval().as_secs_f64())
                    * f64::from(members * members);
                assert!(read < bound, "{members} members read {read} B/s with reports of {bytes}");
            }
        }
    }

    #[test]
    fn pulses_become_rarer_while_many_members_are_alive() {
        let roster = roster(500, Some(10_000));
        let seconds = |now_ms| Cadence::of(&roster, now_ms).pulse_interval().as_secs();
        assert_eq!([25_000, 30_000].map(seconds), [10, 1]);
    }
}
