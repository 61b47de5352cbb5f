//! Estimates the memory that a partition's next response takes once it is decompressed.

use std::collections::HashMap;

use super::slot::Claim;

/// The default limit of brokers.
const MESSAGE_MAX: usize = 1 << 20;

/// The maxima of a topic's partitions. Producers can differ, and a response ends early at the end of
/// a log segment.
#[derive(Debug, Default)]
struct Topic {
    message: Option<usize>,
    turn: usize,
    measured_turns: u32,
}

#[derive(Debug)]
pub(super) struct Weights {
    topics: HashMap<&'static str, Topic>,
    /// Assumed for a topic that has had no message yet. It halves with each topic that has.
    unknown_message: usize,
}

impl Weights {
    pub(super) fn of(claims: &[Claim]) -> Self {
        let mut topics = HashMap::<_, Topic>::new();
        for Claim { queue, slot, .. } in claims {
            let topic = topics.entry(queue.topic()).or_default();
            topic.message = topic.message.max(slot.message_weight);
            topic.turn = topic.turn.max(slot.turn_weight.unwrap_or(0));
            topic.measured_turns += u32::from(slot.turn_weight.is_some());
        }
        let known = topics.values().filter_map(|topic| topic.message);
        let assumed = known.clone().fold(MESSAGE_MAX, |assumed, _| assumed / 2);
        let unknown_message = known.fold(assumed, usize::max);
        Self { topics, unknown_message }
    }

    /// The weight of its whole lag.
    pub(super) fn lag(&self, claim: &Claim) -> usize {
        let message =
            claim.slot.message_weight.or_else(|| self.topics[claim.queue.topic()].message);
        claim
            .lag
            .map_or(usize::MAX, |lag| lag.saturating_mul(message.unwrap_or(self.unknown_message)))
    }

    /// What its turn takes of `budget`. A topic's first turn takes all of it, and each measured
    /// partition halves that assumption, as in TCP's slow start.
    pub(super) fn turn(&self, claim: &Claim, budget: usize) -> usize {
        let topic = &self.topics[claim.queue.topic()];
        topic.turn.clamp(budget.unbounded_shr(topic.measured_turns), budget).min(self.lag(claim))
    }
}
