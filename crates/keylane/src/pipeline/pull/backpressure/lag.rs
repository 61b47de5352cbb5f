//! Classifies each queue's [`Lag`], which decides whose messages go first. A state machine of the
//! source thread.
//!
//! A queue goes first only while another one is far behind it. Among similar queues, a fixed
//! threshold would make the first one that crosses it absorb the waiting time of all.

use crate::pipeline::shared::turn::{FAR_BEHIND, Lag};

/// The messages that a queue has yet to finish.
#[derive(Debug, Clone, Copy)]
pub(super) struct Remaining {
    pub(super) unread: usize,
    pub(super) in_flight: usize,
}

/// The queue with the most remaining messages, among those that have reported.
#[derive(Debug, Default)]
pub(super) struct Lags {
    longest_slot: usize,
    longest: usize,
}

impl Lags {
    /// Records what remains of the queue in `slot`, and returns its lag. `at_once` returns how many
    /// messages the workers can start together.
    pub(super) fn classify(
        &mut self,
        slot: usize,
        remaining: Remaining,
        window: usize,
        at_once: impl FnOnce() -> usize,
    ) -> Lag {
        let messages = remaining.unread.saturating_add(remaining.in_flight);
        if slot == self.longest_slot || messages > self.longest {
            *self = Self { longest_slot: slot, longest: messages };
        }
        if remaining.unread > window || messages >= self.longest / FAR_BEHIND {
            Lag::Far
        } else if messages > at_once() {
            Lag::Near
        } else {
            Lag::CaughtUp
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_queue_goes_first_only_while_another_is_far_behind_it() {
        let mut lags = Lags::default();
        let mut classify = |slot, unread, in_flight| {
            lags.classify(slot, Remaining { unread, in_flight }, 100, || 16)
        };
        assert_eq!([classify(0, 0, 20), classify(1, 0, 10)], [Lag::Far; 2], "they are similar");
        assert_eq!(classify(0, 5_000, 50), Lag::Far);
        assert_eq!(classify(1, 0, 16), Lag::CaughtUp);
        assert_eq!(classify(1, 100, 16), Lag::Near);
        assert_eq!(classify(1, 101, 16), Lag::Far, "it has a backlog of its own");
        assert_eq!([classify(0, 0, 20), classify(1, 0, 10)], [Lag::Far; 2], "the backlog is gone");
    }
}
