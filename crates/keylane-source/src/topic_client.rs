//! Direct access to topics, for tools.

use std::ops::Range;
use std::time::Duration;

use crate::{Fetch, Message, Position, QueueId, SeekTo, SourceError, Watermark};

/// Reads and writes topics without joining a consumer group.
///
/// `Log`, `KafkaTopics` and `RocketMqTopics` implement it. Every call blocks for a bounded time,
/// and none creates a topic.
pub trait TopicClient {
    /// Returns the topic's queues, and the offsets that each currently holds.
    ///
    /// # Errors
    ///
    /// The topic does not exist, or the broker is unavailable or denies access.
    fn queues(&mut self, topic: &str) -> Result<Vec<(QueueId, Range<Position>)>, SourceError>;

    /// Reads some messages at or after `from`, which must be below the queue's end.
    ///
    /// The returned position is past `from`. The fetch has no messages if all offsets up to that
    /// position were deleted.
    ///
    /// # Errors
    ///
    /// As [`queues`](Self::queues); or a message is damaged.
    fn read(&mut self, queue: QueueId, from: Position) -> Result<Fetch, SourceError>;

    /// Appends keys, payloads and headers to `topic` in order, and waits until they are stored.
    ///
    /// A message goes to its own [queue](Message::queue) if that queue belongs to `topic`, and
    /// otherwise to the queue of its key. It gets a new offset and timestamp.
    ///
    /// # Errors
    ///
    /// Some messages are not confirmed. Each queue may have stored a prefix of its messages. The
    /// error is fatal if a message will never be accepted.
    fn publish(&mut self, topic: &str, messages: &[Message]) -> Result<(), SourceError>;

    /// Returns the topic's queues without their offsets, which may take fewer requests.
    ///
    /// # Errors
    ///
    /// As [`queues`](Self::queues).
    fn queue_ids(&mut self, topic: &str) -> Result<Vec<QueueId>, SourceError> {
        Ok(self.queues(topic)?.into_iter().map(|(queue, _)| queue).collect())
    }

    /// Like [`read`](Self::read), but `from` may be the queue's end. In that case the call may
    /// block for up to the `wait` duration until a message arrives, and may return an empty fetch
    /// at position `from`. The default calls `read`.
    ///
    /// # Errors
    ///
    /// As [`read`](Self::read).
    fn follow(
        &mut self,
        queue: QueueId,
        from: Position,
        _wait: Duration,
    ) -> Result<Fetch, SourceError> {
        self.read(queue, from)
    }

    /// Returns the position at which a seek would continue. The default cannot look up a time.
    ///
    /// # Errors
    ///
    /// As [`queues`](Self::queues).
    fn locate(&mut self, queue: QueueId, to: SeekTo) -> Result<Position, SourceError> {
        let found = self.queues(queue.topic())?.into_iter().find(|(it, _)| *it == queue);
        let (_, range) =
            found.ok_or_else(|| SourceError::fatal(format!("{queue} does not exist")))?;
        match to {
            SeekTo::Position(position) => Ok(position),
            SeekTo::Earliest => Ok(range.start),
            SeekTo::Latest => Ok(range.end),
            SeekTo::TimestampMs(_) => Err(unsupported("look up a time")),
        }
    }

    /// Returns a group's committed offset in each of these queues, or `None` where it has none.
    ///
    /// # Errors
    ///
    /// The broker is unavailable or denies access, or the client does not support this operation,
    /// which is the default.
    fn committed(
        &mut self,
        _group: &str,
        _queues: &[QueueId],
    ) -> Result<Vec<Option<Watermark>>, SourceError> {
        Err(unsupported("read committed offsets"))
    }

    /// Stores a group's offsets, without metadata. Kafka refuses this while the group has members;
    /// RocketMQ does not, so on RocketMQ check the group's [`members`](Self::members) first.
    ///
    /// # Errors
    ///
    /// As [`committed`](Self::committed). Some of the offsets may have been stored.
    fn commit(
        &mut self,
        _group: &str,
        _offsets: &[(QueueId, Watermark)],
    ) -> Result<(), SourceError> {
        Err(unsupported("commit offsets"))
    }

    /// Returns the client ids of a group's members, as the queue's broker lists them. Kafka
    /// ignores the queue, and cannot list a group with `group.protocol=consumer`.
    ///
    /// # Errors
    ///
    /// As [`committed`](Self::committed).
    fn members(&mut self, _group: &str, _queue: QueueId) -> Result<Vec<String>, SourceError> {
        Err(unsupported("list a group's members"))
    }

    /// Returns the consumer groups that subscribe to the topic or have offsets in it, in any order.
    ///
    /// # Errors
    ///
    /// As [`committed`](Self::committed). It also fails if the list could be incomplete.
    fn reading_groups(&mut self, _topic: &str) -> Result<Vec<String>, SourceError> {
        Err(unsupported("list the groups of a topic"))
    }

    /// Returns one of the topic's settings, such as Kafka's `cleanup.policy`. The default returns
    /// `None`, which means that the broker has no such settings.
    ///
    /// # Errors
    ///
    /// As [`queues`](Self::queues).
    fn topic_setting(&mut self, _topic: &str, _name: &str) -> Result<Option<String>, SourceError> {
        Ok(None)
    }
}

fn unsupported(operation: &str) -> SourceError {
    SourceError::fatal(format!("this client cannot {operation}"))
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
