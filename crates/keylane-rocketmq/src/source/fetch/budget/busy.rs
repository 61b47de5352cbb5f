//! The recent periods in which a link was *busy*: a response was between its first byte and its
//! last, on any connection.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::{Duration, Instant};

/// Four times the most pulls in flight. A pull that outlasts this many gaps has seen an idle link.
const PERIODS_MAX: usize = 256;

/// Disjoint periods, oldest first.
#[derive(Debug, Default)]
pub(super) struct BusyPeriods(VecDeque<Range<Instant>>);

impl BusyPeriods {
    /// Records a response's transfer. Responses are reported in about the order of their ends.
    pub(super) fn record(&mut self, mut start: Instant, mut end: Instant) {
        while let Some(last) = self.0.pop_back_if(|last| last.end >= start) {
            start = start.min(last.start);
            end = end.max(last.end);
        }
        if self.0.len() == PERIODS_MAX {
            self.0.pop_front();
        }
        self.0.push_back(start..end);
    }

    /// Returns the share of this time in which the link was busy. The time must not be empty.
    pub(super) fn share(&self, from: Instant, to: Instant) -> f64 {
        let recent = self.0.iter().rev().take_while(|period| period.end > from);
        let overlap = |period: &Range<Instant>| {
            period.end.min(to).saturating_duration_since(period.start.max(from))
        };
        recent.map(overlap).sum::<Duration>().div_duration_f64(to - from)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_transfers_count_once() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut busy = BusyPeriods::default();
        for (from, to) in [(0, 3), (5, 6), (7, 8), (4, 9), (9, 10)] {
            busy.record(at(from), at(to));
        }
        let shares = [(2, 10), (4, 10), (2, 4)].map(|(from, to)| busy.share(at(from), at(to)));
        assert_eq!(shares.map(|share| share.to_string()), ["0.875", "1", "0.5"]);
    }
}
