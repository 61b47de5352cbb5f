//! Parses the headers of a stored dead letter.

use std::borrow::Cow;
use std::str::FromStr;

use bytes::Bytes;

use crate::dead_letter::label;
use crate::message::RETRY_TOPIC;
use crate::origin::{ORIGIN, ROCKETMQ_REASON};
use crate::{DeadLetter, Headers, Message, Offset, QueueId};

const FAILURE: [&str; 7] = [
    DeadLetter::ROUTING_KEY,
    DeadLetter::TENANT,
    DeadLetter::REASON,
    DeadLetter::ATTEMPTS,
    DeadLetter::GIVEN_UP_AT,
    DeadLetter::PAYLOAD_LEFT_OUT,
    ROCKETMQ_REASON,
];

/// A message of a dead-letter topic. If it failed more than once, the methods describe the latest
/// failure.
#[derive(Debug, Clone)]
pub struct Letter(Message);

impl Letter {
    /// Wraps a message that was read from a dead-letter topic.
    pub fn new(message: Message) -> Self {
        Self(message)
    }

    /// The message, with its queue and offset in the dead-letter topic.
    pub fn message(&self) -> &Message {
        &self.0
    }

    /// Returns a stable identifier of the dead letter. It includes the time of dead-lettering, so
    /// ids stay unique if the topic is recreated.
    pub fn id(&self) -> String {
        let queue = self.0.queue();
        let (topic, broker, index) =
            (queue.topic(), queue.broker().unwrap_or_default(), queue.index());
        format!("{topic}:{broker}:{index}:{}:{}", self.0.offset(), self.time_ms().unwrap_or(0))
    }

    /// Returns why the message was dead-lettered.
    pub fn reason(&self) -> Option<&str> {
        self.text(DeadLetter::REASON).or_else(|| self.text(ROCKETMQ_REASON))
    }

    /// Returns the key by which the message was ordered: the first 1,024 bytes of the routing
    /// function's result, or the message's key if the dead letter records none.
    pub fn routing_key(&self) -> Option<Cow<'_, [u8]>> {
        self.label(DeadLetter::ROUTING_KEY).or_else(|| self.0.key().map(Cow::Borrowed))
    }

    /// Returns the first 1,024 bytes of the message's tenant.
    pub fn tenant(&self) -> Option<Cow<'_, [u8]>> {
        self.label(DeadLetter::TENANT)
    }

    /// Returns the number of failed attempts.
    pub fn attempts(&self) -> Option<u32> {
        self.number(DeadLetter::ATTEMPTS)
            .or(Some(self.0.broker_redeliveries()).filter(|count| *count > 0))
    }

    /// Returns when the message was dead-lettered, in milliseconds since 1970 (UTC).
    pub fn time_ms(&self) -> Option<i64> {
        self.number(DeadLetter::GIVEN_UP_AT).or(self.0.timestamp_ms())
    }

    /// Returns the topic on which the message failed.
    pub fn origin_topic(&self) -> Option<&str> {
        // On RocketMQ, prefer the broker's own property, which the Java client's dead letters have
        // too.
        self.text(RETRY_TOPIC)
            .filter(|_| self.0.queue().broker().is_some())
            .or_else(|| self.text(DeadLetter::ORIGIN_TOPIC))
    }

    /// Returns the queue and offset at which the message failed. On RocketMQ, this is where it
    /// first failed.
    pub fn origin(&self) -> Option<(QueueId, Offset)> {
        origin(|name| self.text(name))
    }

    /// The size of a payload that was too large to be stored with the dead letter.
    pub fn payload_left_out(&self) -> Option<usize> {
        self.number(DeadLetter::PAYLOAD_LEFT_OUT).filter(|_| self.0.payload() == Some(&[]))
    }

    pub(super) fn first_origin(&self) -> Option<(QueueId, Offset)> {
        origin(|name| str::from_utf8(self.0.headers().first(name)??).ok())
    }

    /// Returns the message to republish, addressed to its origin queue if that is known.
    pub(super) fn restored(&self) -> Message {
        let headers = self.0.headers();
        let is_ours = |name: &[u8]| ORIGIN.iter().chain(&FAILURE).any(|our| our.as_bytes() == name);
        let own = headers.iter().filter(|(name, _)| !is_ours(name));
        // If the `ORIGIN_TIMESTAMP` header is missing, fall back to the dead letter's own
        // timestamp. That does not work on RocketMQ, which gives the dead letter a new timestamp.
        let timestamp = self.0.timestamp_ms().filter(|_| self.0.queue().broker().is_none());
        let timestamp = timestamp.map(|ms| ms.to_string());
        let origin = ORIGIN.into_iter().filter_map(|name| {
            let fallback = timestamp.as_deref().filter(|_| name == DeadLetter::ORIGIN_TIMESTAMP);
            let value = headers.first(name).flatten().or(fallback.map(str::as_bytes))?;
            Some((name.as_bytes(), Some(value)))
        });
        let copy = Bytes::copy_from_slice;
        let headers: Headers =
            own.chain(origin).map(|(name, value)| (copy(name), value.map(copy))).collect();
        let (queue, offset) = self.origin().unwrap_or((self.0.queue(), self.0.offset()));
        let (key, payload) = (self.0.key_bytes().cloned(), self.0.payload_bytes().cloned());
        Message::from_parts(
            queue,
            offset,
            crate::MessageParts {
                key,
                payload,
                headers,
                timestamp_ms: None,
                broker_redeliveries: 0,
            },
        )
    }

    fn label(&self, name: &str) -> Option<Cow<'_, [u8]>> {
        self.0.headers().last(name)?.map(label::decode)
    }

    fn text(&self, name: &str) -> Option<&str> {
        str::from_utf8(self.0.headers().last(name)??).ok()
    }

    fn number<T: FromStr>(&self, name: &str) -> Option<T> {
        self.text(name)?.parse().ok()
    }
}

fn origin<'a>(header: impl Fn(&str) -> Option<&'a str>) -> Option<(QueueId, Offset)> {
    let topic = header(DeadLetter::ORIGIN_TOPIC)?;
    let index = header(DeadLetter::ORIGIN_PARTITION)?.parse().ok()?;
    let offset = Offset::new(header(DeadLetter::ORIGIN_OFFSET)?.parse().ok()?)?;
    let queue = match header(DeadLetter::ORIGIN_BROKER) {
        Some(broker) => QueueId::on_broker(topic, broker, index),
        None => QueueId::new(topic, index),
    };
    Some((queue, offset))
}
