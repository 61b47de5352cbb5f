//! The leader epochs of a partition's messages, which seeks and commits carry so that librdkafka can
//! detect log truncation (KIP-320).
//!
//! The epoch of a position is that of the message before it. An epoch that is too high only weakens
//! the check; an epoch that is too low would report a truncation that did not happen.

use std::collections::VecDeque;

use keylane_source::Position;

/// The number of leader epochs to keep. Positions in older epochs use the oldest epoch that is
/// kept.
const EPOCHS_MAX: usize = 64;

/// librdkafka's report of a truncated log. It exists only as the text of an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Truncation {
    /// The position that librdkafka validated. `epoch` is its leader epoch.
    at: Position,
    epoch: i32,
    /// Where the broker's log diverges.
    pub(crate) to: Position,
}

impl Truncation {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let number = |label| text.split_once(label)?.1.split([' ', ')']).next()?.parse().ok();
        Some(Self {
            at: Position::from_i64(number("log truncation detected at offset ")?)?,
            epoch: number("(leader epoch ")?.try_into().ok()?,
            to: Position::from_i64(number("broker end offset is ")?)?,
        })
    }
}

#[derive(Debug, Clone, Default)]
pub(crate) struct LeaderEpochs {
    /// Pairs of a position and a leader epoch, in ascending order. The position is the highest one
    /// that is known to belong to the epoch.
    ends: VecDeque<(Position, i32)>,
    /// A truncation that librdkafka has reported only once so far: the validated position, and the
    /// end of the log.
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

    /// Returns the leader epoch of `position`. Returns `None` past the last message, because a
    /// transaction marker there may belong to a later epoch.
    pub(crate) fn at(&self, position: Position) -> Option<i32> {
        self.ends.iter().find(|(end, _)| position <= *end).map(|(_, epoch)| *epoch)
    }

    /// Returns the position after the last message.
    pub(crate) fn end(&self) -> Option<Position> {
        self.ends.back().map(|(end, _)| *end)
    }

    /// Records a truncation report, and returns whether to validate `position` again before acting
    /// on it.
    ///
    /// librdkafka reports false truncations in two ways. During a revoke it mistakes an
    /// end-of-partition event for a message of epoch 0, and it can compare a late response about an
    /// old epoch with its current position. So a report is trusted only if librdkafka repeats it
    /// after a seek. The repeated report must name the position and the epoch of that seek.
    ///
    /// For a position after a transaction marker, the report is the only source of the epoch.
    pub(super) fn needs_revalidation(
        &mut self,
        position: Position,
        report: Truncation,
        is_revoking: bool,
    ) -> bool {
        let latest = self.ends.back().map_or(0, |(_, epoch)| *epoch);
        let covers = report.at == position || (report.at > position && !is_revoking);
        if self.at(position).is_none() && covers && report.epoch >= latest {
            self.record(position, Some(report.epoch));
        }
        let finding = (position, report.to);
        let is_repeated = self.unconfirmed.replace(finding) == Some(finding);
        !(is_repeated && report.at == position && self.at(position) == Some(report.epoch))
    }

    pub(crate) fn clear(&mut self) {
        *self = Self::default();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Replays `reports`, each an offset and a leader epoch, on a partition whose messages end at
    /// 150 in epoch 1. Returns whether each report causes a reset, and the epoch for the next seek.
    fn resets(position: u64, reports: [(u64, i32); 2]) -> ([bool; 2], Option<i32>) {
        let (mut epochs, position) = (LeaderEpochs::default(), Position::new(position).unwrap());
        epochs.record(Position::new(150).unwrap(), Some(1));
        let resets = reports.map(|(at, epoch)| {
            let text = format!(
                "Partition log truncation detected at offset {at} (leader epoch {epoch}): broker \
                 end offset is 128 (offset leader epoch 0). Reset to INVALID."
            );
            let report = Truncation::parse(&text).unwrap();
            assert_eq!(report.to.get(), 128);
            !epochs.needs_revalidation(position, report, false)
        });
        (resets, epochs.at(position))
    }

    #[test]
    fn a_truncation_counts_once_it_is_confirmed() {
        assert_eq!(resets(150, [(144, 1), (150, 1)]), ([false, true], Some(1)));
        assert_eq!(Truncation::parse("Broker: Offset out of range (broker 1)"), None);
    }

    #[test]
    fn a_position_after_a_transaction_marker_is_validated_with_the_reported_epoch() {
        assert_eq!(resets(151, [(151, 2), (151, 2)]), ([false, true], Some(2)));
        assert_eq!(resets(151, [(152, 2), (151, 2)]), ([false, true], Some(2)));
    }

    #[test]
    fn a_report_about_another_position_or_epoch_confirms_nothing() {
        assert_eq!(resets(150, [(151, 0); 2]), ([false; 2], Some(1)));
        assert_eq!(resets(151, [(152, 0); 2]), ([false; 2], None));
        assert_eq!(resets(151, [(151, -1); 2]), ([false; 2], None));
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
