//! Keeps a queue's newest message, to test whether the topic's messages can be decoded again.
//!
//! The test uses the `decodable` function and not the listener, because the newest message may be
//! waiting behind a malformed one.

use keylane_source::Message;

use super::Reading;
use crate::config::IsDecodable;
use crate::pipeline::pull::context::StepContext;
use crate::pipeline::shared::readable::{Readable, can_decode};

/// The last fetched message with a payload, until it is inspected or no longer needed.
#[derive(Debug, Default)]
pub(super) struct Newest {
    message: Option<Message>,
    /// Whether no fetch has arrived since the last check.
    is_old: bool,
    is_detached: bool,
}

impl Newest {
    pub(super) fn note_fetch(&mut self, messages: &[Message]) {
        if let Some(last) = messages.iter().rfind(|message| message.payload().is_some()) {
            *self = Self { message: Some(last.clone()), ..Self::default() };
        }
    }

    /// Tests whether the kept message is decodable, if a shard is waiting for that result. Drops
    /// the message if `is_idle` is set, which means that the queue has no unfinished message.
    fn check(&mut self, readable: &Readable, is_decodable: &IsDecodable, is_idle: bool) {
        let Some(message) = self.message.take().filter(|_| !is_idle) else { return };
        if readable.take_awaited() {
            if can_decode(is_decodable, &message) {
                readable.record_decodable(&message);
            }
            return;
        }
        // Copy a message that is kept for long, so that it does not pin its fetch buffer.
        let is_due = self.is_old && !self.is_detached;
        self.message = Some(if is_due { message.detach() } else { message });
        (self.is_detached, self.is_old) = (self.is_old, true);
    }
}

impl Reading {
    /// Checks whether the queue's newest message is decodable. Must be called about once a second.
    pub(in crate::pipeline) fn watch_newest(&mut self, cx: &StepContext<'_>) {
        let Some(is_decodable) = &cx.config.decodable else { return };
        let is_idle = self.first_unfinished().is_none() && self.backlog.len() == 0;
        self.newest.check(&self.epoch.readable, is_decodable, is_idle);
    }
}
