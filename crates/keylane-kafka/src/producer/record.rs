//! A message to send, and its conversion to librdkafka's form.

use keylane_source::Headers;
use rdkafka::message::{Header, OwnedHeaders};
use rdkafka::producer::BaseRecord;

use super::client::{Delivery, Raw};

/// A message to send. It borrows its data, which [`KafkaProducer`](crate::KafkaProducer) copies.
#[derive(Debug, Clone, Copy)]
pub struct Record<'a> {
    pub(super) topic: &'a str,
    partition: Option<u32>,
    key: Option<&'a [u8]>,
    payload: Option<&'a [u8]>,
    headers: Option<&'a Headers>,
    timestamp_ms: Option<i64>,
}

impl<'a> Record<'a> {
    /// Creates a message for `topic` with no key, no headers and no payload (a tombstone).
    pub fn to(topic: &'a str) -> Self {
        let (partition, key, payload, headers, timestamp_ms) = (None, None, None, None, None);
        Self { topic, partition, key, payload, headers, timestamp_ms }
    }

    /// Sets the key, which determines the partition. An empty key differs from no key.
    #[must_use]
    pub fn key(mut self, key: &'a [u8]) -> Self {
        self.key = Some(key);
        self
    }

    /// Sets the payload. An empty payload is not a tombstone.
    #[must_use]
    pub fn payload(mut self, payload: &'a [u8]) -> Self {
        self.payload = Some(payload);
        self
    }

    /// Sets the headers. A name that is not UTF-8 is sent with replacement characters.
    #[must_use]
    pub fn headers(mut self, headers: &'a Headers) -> Self {
        self.headers = Some(headers);
        self
    }

    /// Sets the timestamp, in milliseconds since 1970 (UTC). Default: when it is sent.
    #[must_use]
    pub fn timestamp_ms(mut self, timestamp_ms: i64) -> Self {
        self.timestamp_ms = Some(timestamp_ms);
        self
    }

    /// Sets the partition. By default, the key determines it.
    #[must_use]
    pub fn partition(mut self, partition: u32) -> Self {
        self.partition = Some(partition);
        self
    }

    /// Returns the message's approximate size in a request, without compression.
    pub(super) fn size(&self) -> usize {
        const FRAMING: usize = 16;
        let headers = self.headers.into_iter().flat_map(Headers::iter);
        let headers = headers.map(|(name, value)| name.len() + value.map_or(0, <[u8]>::len));
        let data = [self.key, self.payload].into_iter().flatten().map(<[u8]>::len);
        FRAMING + data.chain(headers).sum::<usize>()
    }
}

pub(super) fn raw_record(record: Record<'_>, delivery: Delivery) -> Raw<'_> {
    let mut raw = BaseRecord::with_opaque_to(record.topic, delivery);
    raw.key = record.key;
    raw.payload = record.payload;
    raw.timestamp = record.timestamp_ms;
    raw.partition = record.partition.map(|index| i32::try_from(index).unwrap_or(i32::MAX));
    raw.headers = record.headers.filter(|headers| !headers.is_empty()).map(raw_headers);
    raw
}

fn raw_headers(headers: &Headers) -> OwnedHeaders {
    let all = OwnedHeaders::new_with_capacity(headers.len());
    headers.iter().fold(all, |all, (name, value)| {
        let key = &*String::from_utf8_lossy(name);
        all.insert(Header { key, value })
    })
}
