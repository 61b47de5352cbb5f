//! The per-partition state for scheduling fetch [turns](super::turns).

use std::time::{Duration, Instant};

use keylane_source::QueueId;

use super::precedence::Wait;

/// The bytes that librdkafka allocates for each message in addition to its content.
pub(super) const MESSAGE_OVERHEAD: usize = 300;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum State {
    /// The partition is left out of fetch requests.
    #[default]
    Held,
    /// The partition is in every fetch request, either because it has little lag, or because its
    /// fetches may return nothing.
    Live,
    /// The partition has a backlog, and may fetch once: it is in fetch requests until a response
    /// contains its messages.
    Turn { waited: Duration },
}

/// The result of a partition's latest fetch.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Fetched {
    #[default]
    Messages,
    /// An error, or no response.
    Nothing,
    /// The end of the readable messages. Any remaining lag is due to an open transaction.
    End,
}

/// A partition's state for deciding when it fetches. A *weight* is the memory that messages use
/// inside librdkafka.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Slot {
    pub(super) state: State,
    pub(super) fetched: Fetched,
    pub(super) wait: Wait,
    pub(super) starving_since: Option<Instant>,
    pub(super) paused_since: Option<Instant>,
    /// The librdkafka memory of the messages read since the fetches were last planned. `None` if
    /// nothing has arrived.
    pub(super) read: Option<usize>,
    pub(super) message_weight: Option<usize>,
}

impl Slot {
    /// Records a fetch result. A result with neither messages nor an end-of-partition event counts
    /// as a failed fetch.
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

    /// Records that a lookup has found committed messages beyond the partition's position.
    pub(crate) fn on_readable(&mut self) {
        if self.fetched == Fetched::End {
            self.fetched = Fetched::Messages;
        }
    }

    /// Records that a lookup has found no readable messages, so the partition is not being starved.
    pub(crate) fn on_nothing_readable(&mut self) {
        self.wait = Wait::default();
    }

    /// Records that the engine has taken messages.
    pub(crate) fn on_taken(&mut self) {
        self.paused_since = None;
    }

    /// Records that the partition is left out of fetch requests because it is seeking or halted.
    pub(crate) fn on_held(&mut self) {
        (self.state, self.read, self.wait) = (State::Held, None, Wait::default());
        self.on_readable();
    }

    /// Whether other partitions fill the leader's responses, and are currently being held back so
    /// that this partition gets messages.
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

/// A partition that is a candidate for fetching. `Turns::plan` updates `memory` and `slot`.
#[derive(Debug, Clone, Copy)]
pub(super) struct Claim {
    pub(super) queue: QueueId,
    pub(super) leader: Option<i32>,
    /// The number of offsets up to the high watermark. `None` if the high watermark is unknown.
    pub(super) lag: Option<usize>,
    pub(super) is_paused: bool,
    /// The uncompressed size of the partition's buffer.
    pub(super) buffered: usize,
    /// The memory that the partition's buffer uses.
    pub(super) memory: usize,
    pub(super) slot: Slot,
}

impl Claim {
    /// Whether the engine is waiting for messages from this partition.
    pub(super) fn is_starving(&self) -> bool {
        !self.is_paused && self.buffered == 0
    }

    pub(super) fn has_starved(&self, time: Duration, now: Instant) -> bool {
        self.slot.starving_since.is_some_and(|since| now >= since + time)
    }

    /// Whether the partition has buffered messages or lag, and the engine has taken no message from
    /// it for the given duration.
    pub(super) fn is_stuck(&self, time: Duration, now: Instant) -> bool {
        (self.buffered > 0 || self.lag != Some(0))
            && self.slot.paused_since.is_some_and(|since| now >= since + time)
    }
}
