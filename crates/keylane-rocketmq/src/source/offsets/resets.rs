//! Follows an operator's reset of the group's offsets.

use std::time::Instant;

use keylane_source::{Position, QueueId, ResetCause, SourceEvent};

use crate::source::Member;
use crate::wire::{reply, request};

impl Member {
    /// Reports a reset to the engine. The offset of an operator's reset is also stored at the
    /// broker, after any commit in flight.
    pub(crate) fn reset(&mut self, event: SourceEvent) {
        if let SourceEvent::Reset { queue, .. } = &event {
            self.fetcher.witnesses.forget(*queue, Instant::now());
        }
        if let SourceEvent::Reset { queue, cause: ResetCause::Moved { to, .. }, .. } = &event {
            self.offsets.acknowledged.forget(*queue);
            self.offsets.acknowledged.looked_up(*queue, *to);
            if self.offsets.committing.contains_key(queue) {
                self.offsets.raced_resets.insert(*queue, *to);
            } else {
                self.store_offset(*queue, *to);
            }
        }
        self.events.push_back(event);
    }

    fn store_offset(&self, queue: QueueId, to: Position) {
        let Some(address) = self.group.master_of(queue) else { return };
        let request = request::update_offset(&self.config.group, queue, to.to_i64());
        self.client.ask(address, request, reply::done, move |answer| {
            if let Err(error) = answer {
                log::warn!("store the moved offset {to} of {queue}: {error}");
            }
        });
    }

    /// Follows a reset that a pull has reported, even if the pull was superseded: the broker
    /// reports a reset only once.
    pub(crate) fn follow_reset(&mut self, id: QueueId, to: Position) {
        if !self.queues.contains_key(&id) {
            log::warn!("{id}: reset to {to} during a rebalance; its new owner may miss the reset");
        }
        self.offsets_moved(vec![(id, to)]);
        self.check_siblings(id);
    }

    /// Follows resets of these queues' offsets. Brokers before 5.2 only notify the members, which
    /// must store the new offsets themselves.
    pub(crate) fn offsets_moved(&mut self, offsets: Vec<(QueueId, Position)>) {
        for (id, to) in offsets {
            let generation = self.next_generation();
            let event = self.queues.get_mut(&id).and_then(|queue| queue.moved(generation, to));
            event.into_iter().for_each(|event| self.reset(event));
        }
    }
}
