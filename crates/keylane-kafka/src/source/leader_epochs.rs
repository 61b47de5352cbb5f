//! The leader epochs of a partition's messages, which seeks and commits carry so that librdkafka can
//! detect log truncation (KIP-320).
//!
//! The epoch of a position is that of the message before it. A higher one only weakens the check; a
//! lower one would report a truncation that did not happen.

use std::collections::VecDeque;

use keylane_source::Position;

/// Older epochs are forgotten; their positions get the oldest one that is left.
const EPOCHS_MAX: usize = 64;

/// Each epoch with the highest position that it is known to reach, in ascending order.
#[derive(Debug, Default)]
pub(crate) struct LeaderEpochs(VecDeque<(Position, i32)>);

impl LeaderEpochs {
    /// Records the epoch of the message before `position`.
    pub(crate) fn record(&mut self, position: Position, epoch: Option<i32>) {
        let Some(epoch) = epoch else { return };
        while self.0.back().is_some_and(|&(end, known)| known >= epoch || end >= position) {
            self.0.pop_back();
        }
        if self.0.len() == EPOCHS_MAX {
            self.0.pop_front();
        }
        self.0.push_back((position, epoch));
    }

    /// `None` past the last message: a transaction marker there may belong to a later epoch.
    pub(crate) fn at(&self, position: Position) -> Option<i32> {
        self.0.iter().find(|(end, _)| position <= *end).map(|(_, epoch)| *epoch)
    }

    pub(crate) fn clear(&mut self) {
        self.0.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
