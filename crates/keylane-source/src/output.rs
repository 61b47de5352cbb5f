//! Messages that a listener produces, and the trait that stores them atomically with offsets.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;

use crate::origin::without_foreign_origin;
use crate::{Commit, Headers, Message};

mod topic_name;

use topic_name::TopicName;

/// A message to be stored in a topic.
///
/// ```
/// use keylane_source::Output;
///
/// let invoice = Output::to("invoices").with_key("account-9").with_payload("5.00");
/// assert_eq!((invoice.topic(), invoice.key()), ("invoices", Some(&b"account-9"[..])));
/// ```
#[derive(Clone, PartialEq, Eq)]
pub struct Output {
    topic: TopicName,
    partition: Option<u32>,
    key: Option<Bytes>,
    payload: Option<Bytes>,
    headers: Headers,
    timestamp_ms: Option<i64>,
}

impl Output {
    /// Creates a message for this topic, without key, payload or headers.
    pub fn to(topic: impl AsRef<str>) -> Self {
        Self {
            topic: TopicName::new(topic.as_ref()),
            partition: None,
            key: None,
            payload: None,
            headers: Headers::default(),
            timestamp_ms: None,
        }
    }

    /// Creates a message for this topic with the key, payload, [headers](Self::with_headers) and
    /// [timestamp](Self::with_timestamp_ms) of `message`. An absent key stays absent, and a
    /// tombstone stays a tombstone.
    ///
    /// ```
    /// use keylane_source::{Message, Offset, Output, QueueId};
    ///
    /// let order = Message::new(QueueId::new("orders", 0), Offset::ZERO).with_timestamp_ms(7);
    /// let copy = Output::copy_of("archive", &order);
    /// assert_eq!((copy.key(), copy.payload(), copy.timestamp_ms()), (None, None, Some(7)));
    /// ```
    pub fn copy_of(topic: impl AsRef<str>, message: &Message) -> Self {
        let copy = Self {
            key: message.key_bytes().cloned(),
            payload: message.payload_bytes().cloned(),
            timestamp_ms: message.timestamp_ms(),
            ..Self::to(topic)
        };
        copy.with_headers(message.headers().clone())
    }

    /// Sets the partition. By default, the partition is derived from the key, and outputs without a
    /// key keep the order of their input's partition.
    #[must_use]
    pub fn with_partition(mut self, partition: u32) -> Self {
        self.partition = Some(partition);
        self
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
    ///
    /// It omits the headers that name a redriven message's origin, such as `keylane-origin-offset`,
    /// because readers would take the output for that message. They stay if the output goes back to
    /// the origin's topic, or is a dead letter with a `keylane-reason`.
    #[must_use]
    pub fn with_headers(mut self, headers: Headers) -> Self {
        self.headers = without_foreign_origin(headers, self.topic());
        self
    }

    /// Sets the timestamp, in milliseconds since 1970 (UTC). By default, it is the time at which the
    /// output is sent. RocketMQ always uses that time, because a batch has only one timestamp.
    #[must_use]
    pub fn with_timestamp_ms(mut self, timestamp_ms: i64) -> Self {
        self.timestamp_ms = Some(timestamp_ms);
        self
    }

    /// The topic.
    #[inline]
    pub fn topic(&self) -> &str {
        self.topic.as_str()
    }

    /// Returns the partition, if one was set.
    #[inline]
    pub fn partition(&self) -> Option<u32> {
        self.partition
    }

    /// Returns the key, if one was set.
    #[inline]
    pub fn key(&self) -> Option<&[u8]> {
        self.key.as_deref()
    }

    /// Returns the payload, if one was set.
    #[inline]
    pub fn payload(&self) -> Option<&[u8]> {
        self.payload.as_deref()
    }

    /// The headers.
    #[inline]
    pub fn headers(&self) -> &Headers {
        &self.headers
    }

    /// Returns the timestamp, if one was set.
    #[inline]
    pub fn timestamp_ms(&self) -> Option<i64> {
        self.timestamp_ms
    }

    /// Returns the total size of key, payload and headers in bytes.
    #[inline]
    pub fn size(&self) -> usize {
        let length = |bytes: &Option<Bytes>| bytes.as_ref().map_or(0, Bytes::len);
        length(&self.key) + length(&self.payload) + self.headers.size()
    }
}

impl fmt::Debug for Output {
    /// Prints the payload's length, but never its content.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Output")
            .field("topic", &self.topic())
            .field("key", &self.key)
            .field("payload_len", &self.payload.as_ref().map(Bytes::len))
            .finish_non_exhaustive()
    }
}

/// Stores outputs and offsets atomically.
///
/// Every such commit must get a result, however late. Until then the engine sends no other commit
/// of the queue, because that could store the same outputs twice.
#[doc(alias("exactly_once", "eos"))]
pub trait Transactions {
    /// The size of the largest output that can be stored, in bytes of key, payload and headers. If
    /// a message produces a larger output, that attempt of the message fails.
    fn output_max(&self) -> usize;

    /// Returns the maximum number of output bytes per commit. The engine splits larger commits, but
    /// never the outputs of one message. It calls this before each commit. Default: no limit.
    fn commit_bytes_max(&mut self) -> usize {
        usize::MAX
    }

    /// Returns a check for outputs. If it rejects an output, the attempt of the message that
    /// produced the output fails. Default: no check.
    ///
    /// If a commit fails and the check now rejects one of its outputs, the engine redelivers the
    /// queue's uncommitted messages, so that only the message with that output fails.
    fn output_check(&mut self) -> Option<Arc<dyn OutputCheck>> {
        None
    }

    /// Like [`Source::commit`](crate::Source::commit), but stores `outputs` atomically with the
    /// offset. The outputs are in the order of the messages that produced them.
    ///
    /// The result is an error only if nothing was stored, including the offset. The outputs are
    /// then sent again with a later commit.
    fn commit(&mut self, commit: Commit, outputs: Vec<Output>);
}

/// Rejects outputs that the source is known to be unable to store, such as those for a missing
/// topic.
pub trait OutputCheck: fmt::Debug + Send + Sync {
    /// Checks one output. It is called on any thread and must not block.
    ///
    /// # Errors
    ///
    /// The reason why the output cannot be stored now.
    fn check(&self, output: &Output) -> Result<(), String>;

    /// Returns a delay if it is not known yet whether the output can be stored. The message that
    /// produced the output is then redelivered after that delay, and the try does not count as an
    /// attempt. This method must not block. Default: `None`.
    fn retry_after(&self, _output: &Output) -> Option<std::time::Duration> {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::DeadLetter;
    use crate::origin::FIRST_PLACE;

    const REDRIVEN: [(&str, &str); 5] = [
        (DeadLetter::ORIGIN_TOPIC, "orders"),
        (DeadLetter::ORIGIN_PARTITION, "0"),
        ("traceparent", "00-1"),
        (DeadLetter::ORIGIN_OFFSET, "7"),
        (FIRST_PLACE, "orders 0 7 -1 "),
    ];

    fn headers(all: &[(&'static str, &'static str)]) -> Headers {
        all.iter().map(|&(name, value)| (name, Some(value))).collect()
    }

    #[test]
    fn an_output_does_not_inherit_the_origin_of_a_redriven_message() {
        let output = Output::to("invoices").with_headers(headers(&REDRIVEN));
        assert_eq!(output.headers(), &headers(&[("traceparent", "00-1")]));
    }

    #[test]
    fn a_dead_letter_and_its_redrive_keep_their_origin() {
        let letter = [&REDRIVEN[..], &[(DeadLetter::REASON, "invalid")]].concat();
        for (topic, all) in [("orders", &REDRIVEN[..]), ("orders-dead", &letter)] {
            assert_eq!(Output::to(topic).with_headers(headers(all)).headers(), &headers(all));
        }
    }
}
