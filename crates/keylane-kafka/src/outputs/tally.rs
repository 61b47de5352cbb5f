//! Counts the delivery reports of outputs. Each output has a number, which librdkafka returns with
//! its report, so no output needs an allocation.

use std::collections::BTreeMap;
use std::sync::mpsc::Sender;

use keylane_source::SourceError;
use parking_lot::Mutex;

use super::Input;

/// The reports for the outputs that one call has enqueued.
#[derive(Debug, Default)]
pub(super) struct Reports {
    /// Whether each output is known to be stored.
    pub(super) stored: Vec<bool>,
    pub(super) first_error: Option<SourceError>,
    missing: usize,
}

/// The reports of one producer, by the number of their first output.
pub(crate) struct Tally {
    open: Mutex<BTreeMap<usize, Reports>>,
    inbox: Sender<Input>,
}

impl Tally {
    pub(super) fn new(inbox: Sender<Input>) -> Self {
        Self { open: Mutex::default(), inbox }
    }

    /// Reserves consecutive numbers for `count` outputs, at least one, and returns the first.
    pub(super) fn expect(&self, count: usize) -> usize {
        let mut open = self.open.lock();
        // Take the first gap that is large enough, so that the numbers never overflow.
        let mut first = 0;
        for (start, reports) in &*open {
            if start - first >= count {
                break;
            }
            first = start + reports.stored.len();
        }
        open.insert(
            first,
            Reports { stored: vec![false; count], first_error: None, missing: count },
        );
        first
    }

    /// Records a report. Wakes the sender for the first error and the last report of a call.
    pub(crate) fn record(&self, number: usize, error: Option<SourceError>) {
        let mut open = self.open.lock();
        let Some((first, reports)) = open.range_mut(..=number).next_back() else { return };
        let Some(stored) = reports.stored.get_mut(number - first) else { return };
        *stored = error.is_none();
        reports.missing -= 1;
        let is_first_error = error.is_some() && reports.first_error.is_none();
        if is_first_error {
            reports.first_error = error;
        }
        if is_first_error || reports.missing == 0 {
            drop(self.inbox.send(Input::Wake));
        }
    }

    /// Returns whether all reports of the call that began with this number have arrived.
    pub(super) fn is_complete(&self, first: usize) -> bool {
        self.open.lock().get(&first).is_some_and(|reports| reports.missing == 0)
    }

    /// Returns a call's reports. Unless they are complete, no further number may be reserved,
    /// because a late report would count for another output.
    pub(super) fn take(&self, first: usize) -> Reports {
        self.open.lock().remove(&first).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use super::*;

    #[test]
    fn numbers_are_reused_only_after_all_their_reports() {
        let tally = Tally::new(channel().0);
        assert_eq!([tally.expect(2), tally.expect(3)], [0, 2]);
        tally.record(1, Some(SourceError::retryable("timed out")));
        assert!(!tally.is_complete(0));
        tally.record(0, None);
        assert!(tally.is_complete(0));
        assert_eq!(tally.take(0).stored, [true, false]);
        assert_eq!([tally.expect(3), tally.expect(2)], [5, 0]);
        tally.record(3, None);
        assert_eq!(tally.take(2).stored, [false, true, false]);
    }
}
