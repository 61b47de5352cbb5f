//! A message that waits in its shard, outside of a chunk or a call.

use std::sync::Arc;
use std::time::Instant;

use keylane_source::Message;

use super::settle::split::Batching;
use crate::pipeline::shared::chunk::{Entry, LaneName, Run, Tag};
use crate::pipeline::shared::epoch::Epoch;
use crate::pipeline::shared::failure::Input;
use crate::pipeline::shared::page::Page;

/// A waiting message, with its epoch and the page that has its completion bit.
#[derive(Debug)]
pub(crate) struct Held {
    pub(crate) message: Message,
    pub(crate) tag: Tag,
    pub(crate) epoch: Arc<Epoch>,
    pub(crate) page: Arc<Page>,
    pub(super) batching: Batching,
    /// How many calls of this message were interrupted in a row by newer messages of its key.
    pub(super) restarts: u8,
    /// When the message was pulled. `None` once it has been in a call.
    pub(super) pulled_at: Option<Instant>,
    memory: Memory,
}

/// Whether a message keeps the buffer of its fetch alive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Memory {
    Shared,
    /// The message still shares its fetch buffer after one periodic sweep. The next sweep copies
    /// it.
    Aged,
    Own,
}

impl Held {
    /// Copies the message out of its fetch buffer.
    pub(super) fn new(message: &Message, mut tag: Tag, run: &Run) -> Self {
        tag.detach();
        Self { memory: Memory::Own, ..Self::shared(Entry { message: message.detach(), tag }, run) }
    }

    /// Wraps a message without copying it out of its fetch buffer. [`age`](Self::age) copies it if
    /// it keeps waiting.
    pub(super) fn shared(Entry { message, tag }: Entry, run: &Run) -> Self {
        let (epoch, page) = (Arc::clone(&run.epoch), Arc::clone(&run.page));
        Self {
            message,
            tag,
            epoch,
            page,
            batching: Batching::Normal,
            restarts: 0,
            pulled_at: None,
            memory: Memory::Shared,
        }
    }

    /// Wraps a message that was already copied out of its fetch buffer.
    pub(super) fn restored(entry: Entry, run: &Run, pulled_at: Instant) -> Self {
        Self { memory: Memory::Own, pulled_at: Some(pulled_at), ..Self::shared(entry, run) }
    }

    /// Wraps a finished message without copying its data, only to identify it in an event.
    pub(super) fn peek(message: &Message, tag: &Tag, run: &Run) -> Self {
        Self::shared(Entry { message: message.clone(), tag: tag.without_extra() }, run)
    }

    pub(super) fn lane_name(&self) -> LaneName<&[u8]> {
        self.tag.lane_name(&self.message, &self.epoch)
    }

    /// Returns whether the message's call was split or interrupted, so that its lane goes first.
    pub(super) fn resumes_call(&self) -> bool {
        self.batching.is_part() || self.restarts > 0
    }

    pub(super) fn is_detached(&self) -> bool {
        self.memory == Memory::Own
    }

    /// Records that a periodic sweep has found the message waiting. The second sweep copies the
    /// message out of its fetch buffer.
    pub(super) fn age(&mut self) {
        if self.memory == Memory::Shared {
            self.memory = Memory::Aged;
        } else {
            self.tag.detach();
            (self.message, self.memory) = (self.message.detach(), Memory::Own);
        }
    }

    /// Undoes the effects of failures that were due to an outage.
    pub(super) fn refund(&mut self) {
        self.batching =
            if self.tag.failure().suspicion().is_suspect && self.batching != Batching::Normal {
                Batching::Retry
            } else {
                Batching::Normal
            };
        self.tag.apply(Input::Outage);
    }

    /// Returns when the message began to wait. This is the time of its fetch if it has not been
    /// delivered yet, and otherwise the time of its first failure or postponement.
    pub(super) fn waiting_since(&self) -> Option<Instant> {
        let blame = self.tag.failure().suspicion();
        let tag = &self.tag;
        let times = [
            self.pulled_at,
            blame.fetched_at,
            blame.first_failure,
            tag.failed_at(),
            tag.postponed_at(),
        ];
        times.into_iter().flatten().min()
    }

    /// Returns the number of failed attempts, including those that the source reports from earlier
    /// deliveries.
    pub(crate) fn attempts(&self) -> u32 {
        self.message.broker_redeliveries().saturating_add(self.tag.failed_attempts())
    }
}
