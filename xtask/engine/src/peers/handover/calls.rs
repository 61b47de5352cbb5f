//! The calls that a group's members report, and the repeats, overlaps and reorderings among them.

use std::fmt;
use std::ops::AddAssign;

/// A call that has returned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Call {
    pub(crate) queue: u32,
    pub(crate) offset: u64,
    /// Microseconds since 1970. All members run on one machine.
    pub(crate) start_us: u64,
    pub(crate) end_us: u64,
    pub(crate) key: u64,
    pub(crate) has_failed: bool,
}

impl Call {
    pub(crate) fn parse(line: &str) -> Option<Self> {
        let mut fields = line.split_ascii_whitespace();
        let mut number = || fields.next()?.parse::<u64>().ok();
        let (queue, offset) = (number()?.try_into().ok()?, number()?);
        let (start_us, end_us, key) = (number()?, number()?, number()?);
        let has_failed = fields.next() == Some("failed");
        Some(Self { queue, offset, start_us, end_us, key, has_failed })
    }
}

impl fmt::Display for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { queue, offset, start_us, end_us, key, has_failed } = self;
        let result = if *has_failed { " failed" } else { "" };
        write!(f, "{queue} {offset} {start_us} {end_us} {key}{result}")
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Faults {
    /// Successful calls for a message that had succeeded before.
    pub(crate) repeats: usize,
    /// Calls that started while another call of their key ran.
    pub(crate) overlaps: usize,
    /// Calls that overtook an earlier message of their key. A key may go back, but must then
    /// continue in order.
    pub(crate) reordered: usize,
}

impl AddAssign for Faults {
    fn add_assign(&mut self, other: Self) {
        self.repeats += other.repeats;
        self.overlaps += other.overlaps;
        self.reordered += other.reordered;
    }
}

impl Faults {
    pub(crate) fn among(mut calls: Vec<Call>) -> Self {
        calls.sort_by_key(|call| (call.key, call.start_us, call.end_us));
        let mut faults = Self::default();
        for calls in calls.chunk_by(|a, b| a.key == b.key) {
            faults.add_key(calls);
        }
        faults
    }

    fn add_key(&mut self, calls: &[Call]) {
        let mut offsets: Vec<_> = calls.iter().map(|call| call.offset).collect();
        offsets.sort_unstable();
        offsets.dedup();
        let mut has_succeeded = vec![false; offsets.len()];
        let (mut next, mut busy_until_us) = (0, 0);
        for call in calls {
            let index = offsets.partition_point(|offset| *offset < call.offset);
            self.overlaps += usize::from(call.start_us < busy_until_us);
            self.reordered += usize::from(index > next);
            busy_until_us = call.end_us.max(busy_until_us);
            if !call.has_failed {
                self.repeats += usize::from(has_succeeded[index]);
                has_succeeded[index] = true;
                next = index + 1;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn faults(lines: &[&str]) -> (usize, usize, usize) {
        let faults = Faults::among(lines.iter().map(|line| Call::parse(line).unwrap()).collect());
        (faults.repeats, faults.overlaps, faults.reordered)
    }

    #[test]
    fn each_fault_is_counted_by_itself() {
        assert_eq!(
            faults(&["0 2 20 30 7", "0 0 10 20 7", "0 1 10 30 8", "1 0 10 30 9"]),
            (0, 0, 0)
        );
        assert_eq!(faults(&["0 0 10 20 7", "0 1 20 30 7", "0 0 40 50 7"]), (1, 0, 0));
        assert_eq!(faults(&["0 0 10 90 7", "0 0 20 30 7", "0 1 40 50 7"]), (1, 2, 0));
        assert_eq!(faults(&["0 1 10 20 7", "0 0 20 30 7"]), (0, 0, 1));
    }

    #[test]
    fn a_retry_is_no_repeat_and_must_not_be_passed() {
        assert_eq!(faults(&["0 0 10 20 7 failed", "0 0 20 30 7"]), (0, 0, 0));
        assert_eq!(faults(&["0 0 10 20 7 failed", "0 1 20 30 7"]), (0, 0, 1));
    }

    #[test]
    fn a_replay_must_not_skip_a_message() {
        assert_eq!(faults(&["0 0 1 2 7", "0 1 2 3 7", "0 0 3 4 7", "0 2 4 5 7"]), (1, 0, 1));
    }
}
