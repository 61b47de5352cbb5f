//! The buffer of a wrapper that passes a queue's messages on later than its source fetched them.
//!
//! The source has read further than the engine knows. So no reported position may pass the first held
//! message, and a reset has to be translated to the engine's position.

use std::collections::VecDeque;

use crate::{EndOffset, Fetch, Message, Position, QueueId, ResetCause};

/// One queue's held messages in order of offset, each with a note of the wrapper.
#[derive(Debug)]
pub struct HoldBack<T = ()> {
    held: VecDeque<(T, Message)>,
    bytes: usize,
    /// Behind the held messages.
    position: Position,
    end: EndOffset,
}

impl<T> Default for HoldBack<T> {
    fn default() -> Self {
        Self { held: VecDeque::new(), bytes: 0, position: Position::ZERO, end: EndOffset::Unknown }
    }
}

impl<T> HoldBack<T> {
    /// Takes the messages after the first `passing` out of a fetch.
    pub fn hold(&mut self, fetch: &mut Fetch, passing: usize, note: impl Fn(&Message) -> T) {
        assert!(passing == 0 || self.is_empty(), "a message would overtake the held ones");
        for message in fetch.messages.drain(passing..) {
            self.bytes += message.size();
            self.held.push_back((note(&message), message));
        }
        (self.position, self.end) = (self.position.max(fetch.position), fetch.end);
        fetch.position = self.first_position().unwrap_or(fetch.position);
    }

    pub fn first(&self) -> Option<&(T, Message)> {
        self.held.front()
    }

    pub fn first_position(&self) -> Option<Position> {
        self.first().map(|(_, message)| message.offset().into())
    }

    pub fn messages(&self) -> impl DoubleEndedIterator<Item = &Message> + ExactSizeIterator {
        self.held.iter().map(|(_, message)| message)
    }

    pub fn is_empty(&self) -> bool {
        self.held.is_empty()
    }

    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn set_end(&mut self, end: EndOffset) {
        self.end = end;
    }

    /// Takes the first message, for [`fetch`](Self::fetch).
    pub fn pop(&mut self) -> Option<Message> {
        let (_, message) = self.held.pop_front()?;
        self.bytes -= message.size();
        Some(message)
    }

    /// Makes a fetch of the messages that were popped, if there are any.
    pub fn fetch(&self, queue: QueueId, messages: Vec<Message>) -> Option<Fetch> {
        let position = self.first_position().unwrap_or(self.position);
        debug_assert!(messages.iter().all(|message| message.offset().next() <= position));
        (!messages.is_empty()).then_some(Fetch { queue, messages, position, end: self.end })
    }

    /// Drops the messages, for a seek or a reset.
    pub fn clear(&mut self) {
        *self = Self { end: self.end, ..Self::default() };
    }
}

/// Adapts a reset that arrives while the messages from `first_held` on are held, and returns whether
/// the engine gets it. If not, the wrapper seeks to `first_held`. It drops the messages in both cases.
pub fn translate_reset(cause: &mut ResetCause, first_held: Position) -> bool {
    match cause {
        ResetCause::Truncated { to: intact } | ResetCause::PastEnd { resume: intact, .. } => {
            return *intact < first_held;
        }
        ResetCause::OutOfRange { asked, begin, .. } if *asked < *begin => *asked = first_held,
        _ => {}
    }
    true
}
