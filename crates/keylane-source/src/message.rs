//! The message type. It is cheap to move and to clone, because key and payload are shared slices of
//! the fetch buffer, and the headers are shared too.

use std::fmt;

use bytes::Bytes;

use crate::text_error::{Part, TextError};
use crate::{Headers, Offset, QueueId};

/// The value of `Message::timestamp_ms` for a message without a timestamp.
const NO_TIMESTAMP: i64 = i64::MIN;

/// The prefix of a RocketMQ group's retry topic.
pub(crate) const RETRY_PREFIX: &str = "%RETRY%";
/// The RocketMQ property that names the topic of a retried or dead-lettered message.
pub(crate) const RETRY_TOPIC: &str = "RETRY_TOPIC";

/// A message as it was read from its queue.
///
/// Key and payload can each be absent or empty, and the two differ: a Kafka tombstone has a payload
/// of `None`.
///
/// ```
/// use keylane_source::{Message, Offset, QueueId};
///
/// let message = Message::new(QueueId::new("orders", 0), Offset::new(7).unwrap())
///     .with_key("account-9")
///     .with_payload("withdraw 5");
/// assert_eq!(message.key(), Some(&b"account-9"[..]));
/// assert_eq!(message.payload(), Some(&b"withdraw 5"[..]));
/// assert_eq!(message.timestamp_ms(), None);
/// ```
#[doc(alias("record"))]
#[derive(Clone)]
pub struct Message {
    key: Option<Bytes>,
    payload: Option<Bytes>,
    headers: Headers,
    queue: QueueId,
    offset: Offset,
    timestamp_ms: i64,
    broker_redeliveries: u32,
}

/// The contents of a message, for [`Message::from_parts`]. The default is empty.
#[derive(Clone, Default)]
#[non_exhaustive]
pub struct MessageParts {
    /// The key, or `None` if the message has none. An empty key is `Some`.
    pub key: Option<Bytes>,
    /// The payload, or `None` for a tombstone. An empty payload is `Some`.
    pub payload: Option<Bytes>,
    /// The headers, in the order in which the producer set them.
    pub headers: Headers,
    /// The timestamp in milliseconds since 1970 (UTC), if the broker provides one.
    pub timestamp_ms: Option<i64>,
    /// The number of [the broker's redeliveries](Message::broker_redeliveries).
    pub broker_redeliveries: u32,
}

impl MessageParts {
    /// Creates the contents of a message that the broker has not redelivered.
    #[inline]
    pub fn new(
        key: Option<Bytes>,
        payload: Option<Bytes>,
        headers: Headers,
        timestamp_ms: Option<i64>,
    ) -> Self {
        Self { key, payload, headers, timestamp_ms, broker_redeliveries: 0 }
    }
}

impl Message {
    /// Creates a message without key, payload, headers, timestamp or redeliveries.
    pub fn new(queue: QueueId, offset: Offset) -> Self {
        Self {
            key: None,
            payload: None,
            headers: Headers::default(),
            queue,
            offset,
            timestamp_ms: NO_TIMESTAMP,
            broker_redeliveries: 0,
        }
    }

    /// Creates a message from all its parts. This is cheaper than a chain of `with_` calls, each of
    /// which moves the message.
    ///
    /// ```
    /// use keylane_source::{Message, MessageParts, Offset, QueueId};
    ///
    /// let parts = MessageParts::new(Some("account-9".into()), None, Default::default(), None);
    /// let message = Message::from_parts(QueueId::new("orders", 0), Offset::new(7).unwrap(), parts);
    /// assert_eq!(message.key(), Some(&b"account-9"[..]));
    /// assert_eq!(message.payload(), None);
    /// ```
    #[inline]
    pub fn from_parts(queue: QueueId, offset: Offset, parts: MessageParts) -> Self {
        let MessageParts { key, payload, headers, timestamp_ms, broker_redeliveries } = parts;
        let timestamp_ms = timestamp_ms.unwrap_or(NO_TIMESTAMP);
        Self { key, payload, headers, queue, offset, timestamp_ms, broker_redeliveries }
    }

    /// Sets the key. An empty key differs from no key.
    #[must_use]
    pub fn with_key(mut self, key: impl Into<Bytes>) -> Self {
        self.key = Some(key.into());
        self
    }

    /// Sets the payload. An empty payload differs from no payload.
    #[must_use]
    pub fn with_payload(mut self, payload: impl Into<Bytes>) -> Self {
        self.payload = Some(payload.into());
        self
    }

    /// Sets the headers.
    #[must_use]
    pub fn with_headers(mut self, headers: Headers) -> Self {
        self.headers = headers;
        self
    }

    /// Sets the timestamp, in milliseconds since 1970 (UTC).
    #[must_use]
    pub fn with_timestamp_ms(mut self, timestamp_ms: i64) -> Self {
        self.timestamp_ms = timestamp_ms;
        self
    }

    /// Sets the number of [the broker's redeliveries](Self::broker_redeliveries). Default 0.
    #[must_use]
    pub fn with_broker_redeliveries(mut self, count: u32) -> Self {
        self.broker_redeliveries = count;
        self
    }

    /// The queue that the message was read from.
    #[doc(alias("partition"))]
    pub fn queue(&self) -> QueueId {
        self.queue
    }

    /// The topic that the producer sent the message to.
    ///
    /// This is the topic of its [`queue`](Self::queue), except for a message that RocketMQ
    /// redelivers through a group's retry topic (`%RETRY%group`). Use it to decide how to handle a
    /// message, and the queue to say where it is stored.
    ///
    /// ```
    /// use keylane_source::{Message, Offset, QueueId};
    ///
    /// let queue = QueueId::on_broker("%RETRY%billing", "broker-a", 0);
    /// let headers = [("RETRY_TOPIC", Some("orders"))].into_iter().collect();
    /// let message = Message::new(queue, Offset::ZERO).with_headers(headers);
    /// assert_eq!(message.topic(), "orders");
    /// ```
    #[doc(alias("getTopic"))]
    #[inline]
    pub fn topic(&self) -> &str {
        let topic = self.queue.topic();
        if !topic.starts_with(RETRY_PREFIX) {
            return topic;
        }
        let named = self.headers.first(RETRY_TOPIC).flatten().filter(|name| !name.is_empty());
        named.and_then(|name| str::from_utf8(name).ok()).unwrap_or(topic)
    }

    /// The message's offset in its queue.
    pub fn offset(&self) -> Offset {
        self.offset
    }

    /// Returns the key, or `None` if the message has none. An empty key is `Some`.
    pub fn key(&self) -> Option<&[u8]> {
        self.key.as_deref()
    }

    /// Returns the key as text.
    ///
    /// # Errors
    ///
    /// The message has no key, or the key is not UTF-8.
    #[doc(alias("key_str"))]
    pub fn key_text(&self) -> Result<&str, TextError> {
        Part::Key.text(self.key())
    }

    /// The key as shared bytes, to keep it without a copy.
    pub fn key_bytes(&self) -> Option<&Bytes> {
        self.key.as_ref()
    }

    /// Returns the payload, or `None` for a tombstone. An empty payload is `Some`.
    #[doc(alias("body", "value"))]
    pub fn payload(&self) -> Option<&[u8]> {
        self.payload.as_deref()
    }

    /// Returns the payload as text.
    ///
    /// # Errors
    ///
    /// The message is a tombstone, or the payload is not UTF-8.
    #[doc(alias("payload_str", "text"))]
    pub fn payload_text(&self) -> Result<&str, TextError> {
        Part::Payload.text(self.payload())
    }

    /// The payload as shared bytes, to keep it without a copy.
    pub fn payload_bytes(&self) -> Option<&Bytes> {
        self.payload.as_ref()
    }

    /// The headers, in the order in which the producer set them.
    #[doc(alias("header", "properties"))]
    pub fn headers(&self) -> &Headers {
        &self.headers
    }

    /// Returns the timestamp in milliseconds since 1970 (UTC), if the broker provides one.
    #[doc(alias("timestamp"))]
    pub fn timestamp_ms(&self) -> Option<i64> {
        (self.timestamp_ms != NO_TIMESTAMP).then_some(self.timestamp_ms)
    }

    /// Returns how often the broker has redelivered the message: RocketMQ's `reconsumeTimes`.
    ///
    /// Keylane's own retries do not change it. A listener's context has the number of the current
    /// `attempt`.
    #[doc(alias("getReconsumeTimes", "reconsume_times"))]
    pub fn broker_redeliveries(&self) -> u32 {
        self.broker_redeliveries
    }

    /// Returns the total size of key, payload and headers in bytes, which counts against the memory
    /// budget.
    pub fn size(&self) -> usize {
        let length = |bytes: &Option<Bytes>| bytes.as_ref().map_or(0, Bytes::len);
        length(&self.key) + length(&self.payload) + self.headers.size()
    }

    /// Copies the message out of its fetch buffer.
    ///
    /// Key and payload are slices of a whole fetch's buffer, and keep it alive. Detach a
    /// message that you keep for long, so that it retains only its own bytes.
    #[must_use]
    pub fn detach(&self) -> Self {
        let copy = |bytes: &Option<Bytes>| bytes.as_deref().map(Bytes::copy_from_slice);
        Self {
            key: copy(&self.key),
            payload: copy(&self.payload),
            headers: self.headers.clone(),
            ..*self
        }
    }

    /// [Detaches](Self::detach) a message whose headers are a large part of it.
    ///
    /// This is for a source whose fetch buffer also contains the encoded headers. The key and the
    /// payload would keep that second copy alive, which [`size`](Self::size) does not count.
    #[doc(hidden)]
    #[must_use]
    #[inline]
    pub fn detach_if_headers_are_large(self) -> Self {
        /// Typical headers are smaller. They are not worth two more allocations for each message.
        const LARGE_FROM: usize = 512;
        let headers = self.headers.size();
        if headers >= LARGE_FROM && headers > self.size() / 8 { self.detach() } else { self }
    }
}

impl fmt::Debug for Message {
    /// Prints the payload's length, but never its content.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Message")
            .field("queue", &self.queue)
            .field("offset", &self.offset)
            .field("key", &self.key)
            .field("payload_len", &self.payload.as_ref().map(Bytes::len))
            .finish_non_exhaustive()
    }
}

impl fmt::Debug for MessageParts {
    /// Prints the payload's length, but never its content.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MessageParts")
            .field("key", &self.key)
            .field("payload_len", &self.payload.as_ref().map(Bytes::len))
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message() -> Message {
        Message::new(QueueId::new("t", 0), Offset::ZERO)
    }

    #[test]
    fn absent_empty_and_present_are_three_things() {
        let (absent, empty, present) = (message(), message().with_key(""), message().with_key("a"));
        assert_eq!(absent.key(), None);
        assert_eq!(empty.key(), Some(&b""[..]));
        assert_eq!(present.key(), Some(&b"a"[..]));
        assert_eq!(message().with_payload("").payload(), Some(&b""[..]));
        assert_eq!(message().payload(), None);
    }

    #[test]
    fn a_text_error_names_the_part_and_its_fault() {
        let valid = message().with_key("").with_payload("é");
        assert_eq!([valid.key_text(), valid.payload_text()], [Ok(""), Ok("é")]);
        let errors = |message: Message| {
            [message.key_text(), message.payload_text()].map(|text| text.unwrap_err().to_string())
        };
        let absent = ["the message has no key", "the message has no payload: it is a tombstone"];
        assert_eq!(errors(message()), absent);
        let binary = message().with_key(&b"\xff"[..]).with_payload(&b"ab\xff"[..]);
        let invalid = ["the key is not UTF-8 at byte 0", "the payload is not UTF-8 at byte 2"];
        assert_eq!(errors(binary), invalid);
    }

    #[test]
    fn only_a_retry_topic_has_messages_of_another_topic() {
        let original = |topic, named: Option<&'static [u8]>| {
            let headers = [(RETRY_TOPIC, named)].into_iter().collect();
            let message = Message::new(QueueId::on_broker(topic, "a", 0), Offset::ZERO);
            message.with_headers(headers).topic().to_owned()
        };
        assert_eq!(original("%RETRY%g", Some(b"orders")), "orders");
        // Dead letters also have `RETRY_TOPIC`, and keep it when an application republishes them.
        // It must be ignored outside of a retry topic.
        assert_eq!(original("%DLQ%g", Some(b"orders")), "%DLQ%g");
        assert_eq!(original("payments", Some(b"orders")), "payments");
        for unusable in [None, Some(&b""[..]), Some(b"\xff")] {
            assert_eq!(original("%RETRY%g", unusable), "%RETRY%g");
        }
    }

    #[test]
    fn detach_leaves_the_shared_buffer() {
        let buffer = Bytes::from(vec![b'x'; 1024]);
        let message = message()
            .with_key(buffer.slice(0..2))
            .with_payload(buffer.slice(2..5))
            .with_headers([(buffer.slice(5..6), Some(buffer.slice(6..8)))].into_iter().collect())
            .with_timestamp_ms(3)
            .with_broker_redeliveries(2);
        let detached = message.detach();
        drop(message);
        assert!(buffer.is_unique(), "a detached message still points into the fetch buffer");
        assert_eq!(detached.key(), Some(&b"xx"[..]));
        assert_eq!(detached.payload(), Some(&b"xxx"[..]));
        assert_eq!(detached.headers().get("x"), Some(Some(&b"xx"[..])));
        assert_eq!((detached.timestamp_ms(), detached.broker_redeliveries()), (Some(3), 2));
    }

    #[test]
    fn headers_are_visited_in_order() {
        let headers: Headers = [("b", Some("1")), ("a", None)].into_iter().collect();
        let mut seen = Vec::new();
        for (name, value) in message().with_headers(headers).headers() {
            seen.push((name.to_vec(), value.map(<[u8]>::to_vec)));
        }
        assert_eq!(seen, [(b"b".to_vec(), Some(b"1".to_vec())), (b"a".to_vec(), None)]);
        assert_eq!(Headers::default().into_iter().count(), 0);
    }

    #[test]
    fn size_counts_key_payload_and_headers() {
        let headers = [("name", Some("value")), ("n", None)].into_iter().collect();
        let message = message().with_key("key").with_payload("payload").with_headers(headers);
        assert_eq!(message.size(), 3 + 7 + 4 + 5 + 1);
    }

    #[test]
    fn payloads_and_header_values_are_not_printed() {
        let headers = [("name", Some("secret"))].into_iter().collect();
        let shown = format!("{:?}", message().with_payload("secret").with_headers(headers));
        assert!(!shown.contains("secret"), "{shown}");
    }

    #[test]
    fn a_message_stays_small() {
        // The size matters, because a shard's channel uses this many bytes for each message that it
        // holds.
        assert_eq!(size_of::<Message>(), 112);
    }
}
