//! Looks up the group's committed offset of a queue.

use keylane_source::{Committed, Position, QueueId, Watermark};

use crate::Error;
use crate::source::Member;
use crate::source::inbox::{Incoming, LookUp};
use crate::wire::{reply, request};

impl Member {
    pub(crate) fn look_up_committed(&mut self, id: QueueId) {
        let generation = self.next_generation();
        if let Some(queue) = self.queues.get_mut(&id) {
            queue.start_lookup(generation);
        }
        self.request_committed(id, LookUp::Again(generation));
    }

    /// Requests the group's committed offset of the queue.
    pub(crate) fn request_committed(&mut self, queue: QueueId, look_up: LookUp) {
        let outbox = self.outbox.clone();
        let group = self.config.group.clone();
        let report = move |answer: Result<_, Error>| {
            let doing = |error: Error| {
                error.context(format_args!("look up group {group}'s committed offset of {queue}"))
            };
            let answer = answer.map_err(doing);
            let _ = outbox.send(Incoming::LookedUp { queue, look_up, answer });
        };
        let request = request::query_offset(&self.config.group, queue);
        match self.master_of(queue) {
            Ok(address) => self.client.ask(&address, request, reply::committed, report),
            Err(error) => report(Err(error)),
        }
    }

    pub(crate) fn handle_lookup(
        &mut self,
        queue: QueueId,
        look_up: LookUp,
        answer: Result<Option<Position>, Error>,
    ) {
        let position = answer.as_ref().ok().copied().flatten();
        let committed = match answer {
            Ok(Some(position)) => Committed::at(Watermark::from(position)),
            Ok(None) => Committed::None,
            Err(error) => Committed::Failed(error.into()),
        };
        let Some(known) = self.queues.get_mut(&queue) else { return };
        let previous = known.committed;
        known.committed = position.or(previous);
        let event = match look_up {
            LookUp::First(generation) => known.assigned(generation, committed),
            LookUp::Again(generation) => known.looked_up(generation, committed),
        };
        let Some(event) = event else { return };
        if let Some(position) = position {
            self.offsets.acknowledged.looked_up(queue, position);
            // Do not resume at the previous offset instead: a new master may have reused it.
            // A step of one is no loss, because the handover can hold an offset back.
            if let Some(previous) = previous.filter(|it| position.distance_to(*it) > 1) {
                log::warn!(
                    "{queue}: the committed offset has gone back from {previous} to {position}, so \
                     messages repeat; a new master has older offsets, or an operator has reset them"
                );
            }
        }
        self.events.push_back(event);
    }
}
