//! What the [turns](super::turns) know of one partition.

use std::time::{Duration, Instant};

use keylane_source::QueueId;

use super::precedence::Wait;

/// What librdkafka allocates for a message, beside its bytes.
pub(super) const MESSAGE_OVERHEAD: usize = 300;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum State {
    /// It is left out of requests.
    #[default]
    Held,
    /// It is in every request, because it has little lag or may bring nothing.
    Live,
    /// It is in requests until one brings its messages.
    Turn { waited: Duration },
}

/// What its fetches have brought last.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Fetched {
    #[default]
    Messages,
    /// An error, or no response.
    Nothing,
    /// The end of what is readable. Any lag is an open transaction.
    End,
}

/// What is remembered of a partition between two plans. A *weight* is memory inside librdkafka.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Slot {
    pub(super) state: State,
    pub(super) fetched: Fetched,
    pub(super) wait: Wait,
    pub(super) starving_since: Option<Instant>,
    pub(super) paused_since: Option<Instant>,
    /// The weight that was read since the last plan, if anything has arrived.
    pub(super) read: Option<usize>,
    pub(super) message_weight: Option<usize>,
}

impl Slot {
    /// Records messages, the partition's end, or with neither an error.
    pub(crate) fn on_read(&mut self, messages: usize, bytes: usize, is_at_end: bool) {
        let weight = bytes + messages * MESSAGE_OVERHEAD;
        *self.read.get_or_insert(0) += weight;
        self.message_weight = weight.checked_div(messages).or(self.message_weight);
        self.starving_since = None;
        self.fetched = match (is_at_end, messages) {
            (true, _) => Fetched::End,
            (false, 0) => Fetched::Nothing,
            (false, _) => Fetched::Messages,
        };
    }

    /// A lookup has found committed messages beyond its position.
    pub(crate) fn on_readable(&mut self) {
        if self.fetched == Fetched::End {
            self.fetched = Fetched::Messages;
        }
    }

    /// A lookup has found none, so it was not left out of responses.
    pub(crate) fn on_nothing_readable(&mut self) {
        self.wait = Wait::default();
    }

    /// The engine has taken messages.
    pub(crate) fn on_taken(&mut self) {
        self.paused_since = None;
    }

    /// The partition is held, for a seek or until one.
    pub(crate) fn on_held(&mut self) {
        (self.state, self.read, self.wait) = (State::Held, None, Wait::default());
        self.on_readable();
    }

    /// Whether other partitions fill its leader's responses, and a round is under way that serves it.
    pub(crate) fn is_left_out(&self) -> bool {
        self.wait.is_awaited()
    }

    pub(crate) fn is_open(&self) -> bool {
        self.state != State::Held
    }

    pub(super) fn has_turn(&self) -> bool {
        matches!(self.state, State::Turn { .. })
    }
}

/// A partition that could fetch. A plan updates the last two fields.
#[derive(Debug, Clone, Copy)]
pub(super) struct Claim {
    pub(super) queue: QueueId,
    pub(super) leader: Option<i32>,
    /// The offsets up to the high watermark, if that is known.
    pub(super) lag: Option<usize>,
    pub(super) is_paused: bool,
    /// The size of its buffer, if that were not compressed.
    pub(super) buffered: usize,
    /// The memory of its buffer.
    pub(super) memory: usize,
    pub(super) slot: Slot,
}

impl Claim {
    /// Whether the engine waits for its messages.
    pub(super) fn is_starving(&self) -> bool {
        !self.is_paused && self.buffered == 0
    }

    pub(super) fn has_starved(&self, time: Duration, now: Instant) -> bool {
        self.slot.starving_since.is_some_and(|since| now >= since + time)
    }

    /// Whether it has messages, here or at the broker, and the engine has taken none for so long.
    pub(super) fn is_stuck(&self, time: Duration, now: Instant) -> bool {
        (self.buffered > 0 || self.lag != Some(0))
            && self.slot.paused_since.is_some_and(|since| now >= since + time)
    }
}
