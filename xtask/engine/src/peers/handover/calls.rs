//! The calls that a group's members report, and the faults among them.

use std::collections::{HashMap, HashSet};
use std::fmt;

/// A call that has returned.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Call {
    pub(super) queue: u32,
    pub(super) offset: u64,
    /// Microseconds since 1970. All members run on one machine.
    pub(super) start_us: u64,
    pub(super) end_us: u64,
    pub(super) key: String,
}

impl Call {
    pub(super) fn parse(line: &str) -> Option<Self> {
        let mut fields = line.splitn(5, ' ');
        let mut number = || fields.next()?.parse::<u64>().ok();
        let (queue, offset) = (number()?.try_into().ok()?, number()?);
        let (start_us, end_us) = (number()?, number()?);
        Some(Self { queue, offset, start_us, end_us, key: fields.next()?.to_owned() })
    }
}

impl fmt::Display for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { queue, offset, start_us, end_us, key } = self;
        write!(f, "{queue} {offset} {start_us} {end_us} {key}")
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Faults {
    /// Calls for a message that had an earlier call.
    pub(super) duplicates: usize,
    /// Calls that started while another call of their key ran.
    pub(super) overlaps: usize,
    /// Messages whose first call started after that of a later message of their key.
    pub(super) reordered: usize,
}

impl Faults {
    pub(super) fn among(mut calls: Vec<Call>) -> Self {
        calls.sort_by_key(|call| (call.start_us, call.end_us));
        let (mut faults, mut seen) = (Self::default(), HashSet::new());
        let mut keys: HashMap<&str, (u64, u64)> = HashMap::new();
        for call in &calls {
            let (busy_until_us, highest) = keys.entry(&call.key).or_default();
            let is_new = seen.insert((call.queue, call.offset));
            faults.duplicates += usize::from(!is_new);
            faults.overlaps += usize::from(call.start_us < *busy_until_us);
            faults.reordered += usize::from(is_new && call.offset < *highest);
            *busy_until_us = call.end_us.max(*busy_until_us);
            *highest = call.offset.max(*highest);
        }
        faults
    }
}

impl fmt::Display for Faults {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { duplicates, overlaps, reordered } = self;
        write!(f, "{duplicates} duplicates, {overlaps} overlaps, {reordered} out of order")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn faults(lines: &[&str]) -> (usize, usize, usize) {
        let faults = Faults::among(lines.iter().map(|line| Call::parse(line).unwrap()).collect());
        (faults.duplicates, faults.overlaps, faults.reordered)
    }

    #[test]
    fn each_fault_is_counted_by_itself() {
        assert_eq!(
            faults(&["0 2 20 30 a", "0 0 10 20 a", "0 1 10 30 b", "1 0 10 30 c"]),
            (0, 0, 0)
        );
        assert_eq!(faults(&["0 0 10 20 a", "0 1 20 30 a", "0 0 40 50 a"]), (1, 0, 0));
        assert_eq!(faults(&["0 0 10 90 a", "0 0 20 30 a", "0 1 40 50 a"]), (1, 2, 0));
        assert_eq!(faults(&["0 1 10 20 a", "0 0 20 30 a"]), (0, 0, 1));
    }
}
