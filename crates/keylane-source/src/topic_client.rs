//! Direct access to topics, for tools.

use std::ops::Range;

use crate::{Fetch, Message, Position, QueueId, SourceError};

/// Reads and writes topics without joining a consumer group or committing.
///
/// `Log`, `KafkaTopics` and `RocketMqTopics` implement it. Every call blocks for a bounded time, and
/// none creates a topic.
pub trait TopicClient {
    /// Returns the topic's queues, and the offsets that each currently holds.
    ///
    /// # Errors
    ///
    /// The topic does not exist, or the broker is unavailable or denies access.
    fn queues(&mut self, topic: &str) -> Result<Vec<(QueueId, Range<Position>)>, SourceError>;

    /// Reads some messages at or after `from`, which must be below the queue's end.
    ///
    /// The returned position is past `from`. There are no messages if the offsets up to it were deleted.
    ///
    /// # Errors
    ///
    /// As [`queues`](Self::queues); or a message is damaged.
    fn read(&mut self, queue: QueueId, from: Position) -> Result<Fetch, SourceError>;

    /// Appends keys, payloads and headers to `topic` in order, and waits until they are stored.
    ///
    /// A message goes to its own [queue](Message::queue) if that is one of this topic, and otherwise to
    /// the queue of its key. It gets a new offset and timestamp.
    ///
    /// # Errors
    ///
    /// Some messages are not confirmed. Each queue may have stored a prefix of its messages. The error
    /// is fatal if a message will never be accepted.
    fn publish(&mut self, topic: &str, messages: &[Message]) -> Result<(), SourceError>;
}

/// Iterates over the messages in an offset range of one queue. It ends after an error.
pub fn read_range(
    client: &mut dyn TopicClient,
    queue: QueueId,
    mut range: Range<Position>,
) -> impl Iterator<Item = Result<Message, SourceError>> {
    let mut buffered = Vec::<Message>::new().into_iter();
    std::iter::from_fn(move || {
        loop {
            if let Some(message) = buffered.next() {
                return (Position::from(message.offset()) < range.end).then_some(Ok(message));
            }
            if range.is_empty() {
                return None;
            }
            let from = std::mem::replace(&mut range.start, range.end);
            match client.read(queue, from) {
                Ok(fetch) if fetch.position > from => {
                    (range.start, buffered) = (fetch.position, fetch.messages.into_iter());
                }
                Ok(_) => {
                    let text =
                        format!("read {queue}: it ends at offset {from} instead of {}", range.end);
                    return Some(Err(SourceError::retryable(text)));
                }
                Err(error) => return Some(Err(error)),
            }
        }
    })
}
