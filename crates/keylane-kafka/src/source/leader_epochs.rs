//! The leader epochs of a partition's messages, which seeks and commits carry so that librdkafka can
//! detect log truncation (KIP-320).
//!
//! The epoch of a position is that of the message before it. A higher one only weakens the check; a
//! lower one would report a truncation that did not happen.

use std::collections::VecDeque;

use keylane_source::Position;

/// Older epochs are forgotten; their positions get the oldest one that is left.
const EPOCHS_MAX: usize = 64;

#[derive(Debug, Default)]
pub(crate) struct LeaderEpochs {
    /// Each epoch with the highest position that it is known to reach, in ascending order.
    ends: VecDeque<(Position, i32)>,
    /// The position and the log end of a truncation that was reported once.
    unconfirmed: Option<(Position, Position)>,
}

impl LeaderEpochs {
    /// Records the epoch of the message before `position`.
    pub(crate) fn record(&mut self, position: Position, epoch: Option<i32>) {
        let Some(epoch) = epoch else { return };
        while self.ends.back().is_some_and(|&(end, known)| known >= epoch || end >= position) {
            self.ends.pop_back();
        }
        if self.ends.len() == EPOCHS_MAX {
            self.ends.pop_front();
        }
        self.ends.push_back((position, epoch));
    }

    /// `None` past the last message: a transaction marker there may belong to a later epoch.
    pub(crate) fn at(&self, position: Position) -> Option<i32> {
        self.ends.iter().find(|(end, _)| position <= *end).map(|(_, epoch)| *epoch)
    }

    /// Records a reported truncation to `to`, and returns whether to check it again before acting.
    ///
    /// librdkafka compares a late response about an old epoch with its current position, which looks
    /// like a truncation at that epoch's end. A real one is reported again after a seek. A position
    /// without an epoch cannot be validated, so there the first report counts.
    pub(crate) fn needs_revalidation(&mut self, position: Position, to: Position) -> bool {
        let report = (position, to);
        self.at(position).is_some() && self.unconfirmed.replace(report) != Some(report)
    }

    pub(crate) fn clear(&mut self) {
        *self = Self::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_truncation_counts_once_it_is_confirmed_or_cannot_be_checked() {
        let (mut epochs, at) = (LeaderEpochs::default(), |n| Position::new(n).unwrap());
        epochs.record(at(150), Some(1));
        let again = [144, 150, 150, 151].map(|n| epochs.needs_revalidation(at(n), at(128)));
        assert_eq!(again, [true, true, false, false]);
    }

    #[test]
    fn a_position_has_the_epoch_of_the_message_before_it() {
        let (mut epochs, at) = (LeaderEpochs::default(), |n| Position::new(n).unwrap());
        for (position, epoch) in [(5, 1), (10, 1), (20, 3)] {
            epochs.record(at(position), Some(epoch));
        }
        assert_eq!([10, 11, 20, 21].map(|n| epochs.at(at(n))), [Some(1), Some(3), Some(3), None]);
        epochs.record(at(7), Some(1)); // After a seek back.
        assert_eq!([7, 8].map(|n| epochs.at(at(n))), [Some(1), None]);
    }
}
