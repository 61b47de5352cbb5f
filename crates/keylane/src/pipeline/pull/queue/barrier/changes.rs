//! Holds admission where a queue changes between messages in the queue's lane and messages in other
//! lanes, if the source [mixes lanes](keylane_source::DefaultOrder::mixes_lanes).
//!
//! All unfinished messages of the epoch are therefore of one kind. No commit lists a message behind
//! a change while one before it is unfinished, so the next epoch needs no state from this one.

use std::panic::{AssertUnwindSafe, catch_unwind};

use keylane_source::{DefaultOrder, Lane, Message, QueueId};

use crate::config::{Config, NoKey};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Kind {
    QueueLane,
    OtherLane,
}

/// Tracks the next change of one epoch.
#[derive(Debug, Default)]
pub(in crate::pipeline::pull::queue) struct LaneChanges {
    /// The offset below which messages have been classified.
    checked_to: u64,
    /// The kind of the messages since the last change.
    kind: Option<Kind>,
    /// The offset of the first message of the other kind.
    next: Option<u64>,
}

impl LaneChanges {
    /// Returns the offset below which messages of the backlog may be admitted. `is_drained` returns
    /// whether the listener has handled all admitted messages.
    pub(in crate::pipeline::pull::queue) fn limit(
        &mut self,
        backlog: &[Message],
        config: &Config,
        is_drained: impl FnOnce() -> bool,
    ) -> u64 {
        let Some(first) = backlog.first() else { return u64::MAX };
        let Some(order) = mixed_order(config, first.queue()) else { return u64::MAX };
        if self.holds(first) && is_drained() {
            *self = Self::default();
        }
        if self.next.is_none() {
            self.next = self.find(backlog, |message| kind_of(message, order, config));
        }
        self.next.unwrap_or(u64::MAX)
    }

    /// Returns whether `first`, the message at the front of the backlog, waits at a change.
    pub(in crate::pipeline::pull::queue) fn holds(&self, first: &Message) -> bool {
        self.next.is_some_and(|next| first.offset().get() >= next)
    }

    fn find(
        &mut self,
        backlog: &[Message],
        kind_of: impl Fn(&Message) -> Option<Kind>,
    ) -> Option<u64> {
        let checked = backlog.partition_point(|message| message.offset().get() < self.checked_to);
        for message in &backlog[checked..] {
            let offset = message.offset().get();
            self.checked_to = offset + 1;
            let Some(kind) = kind_of(message) else { continue };
            if *self.kind.get_or_insert(kind) != kind {
                return Some(offset);
            }
        }
        None
    }
}

/// Returns the source's order, if it decides this queue's lanes and mixes them.
fn mixed_order(config: &Config, queue: QueueId) -> Option<&dyn DefaultOrder> {
    let order = config.default_order.as_deref().filter(|order| order.mixes_lanes(queue))?;
    let mut routed = config.routed_topics.iter().flat_map(|topics| topics.iter());
    let is_routed = config.route_by.is_some() && routed.any(|topic| topic == queue.topic());
    (!is_routed).then_some(order)
}

/// Returns `None` for a message that keeps no order. If the source's order panics, routing fails
/// the message.
fn kind_of(message: &Message, order: &dyn DefaultOrder, config: &Config) -> Option<Kind> {
    if config.no_key == Some(NoKey::Spread) && message.key().is_none() {
        return None;
    }
    let is_of_queue = catch_unwind(AssertUnwindSafe(|| matches!(order.lane(message), Lane::Queue)));
    Some(if is_of_queue.ok()? { Kind::QueueLane } else { Kind::OtherLane })
}
