//! Estimates how much memory a topic's messages and responses take. No clock or I/O.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use super::responses::Wire;

/// What librdkafka allocates for a message, beside its bytes.
const MESSAGE_OVERHEAD: u64 = 300;
/// Assumed until a topic's first message is read: the default limit of brokers.
const MESSAGE_MAX: u64 = 1 << 20;
/// Producers can change their codec, so a topic's responses are forgotten this long after the last one.
pub(super) const REMEMBERED_FOR: Duration = Duration::from_secs(60);

/// The memory that messages with this total size take.
pub(crate) fn weight(messages: usize, bytes: usize) -> u64 {
    bytes as u64 + messages as u64 * MESSAGE_OVERHEAD
}

/// The worst case among a topic's recent responses, each of one partition.
#[derive(Debug, Clone, Copy)]
pub(super) struct Density {
    /// Bytes of memory per byte of the response.
    pub(super) expansion: f64,
    /// The weight of the largest batch that exceeded the fetch size, and so arrived alone.
    pub(super) large_batch: u64,
    pub(super) is_compressed: bool,
    at: Instant,
}

#[derive(Debug, Default)]
struct Topic {
    /// Decaying sums over the messages that were read.
    messages: u64,
    weight: u64,
    density: Option<Density>,
}

#[derive(Debug, Default)]
pub(super) struct Sizes(HashMap<&'static str, Topic>);

impl Sizes {
    pub(super) fn on_read(&mut self, topic: &'static str, messages: usize, bytes: usize) {
        let topic = self.0.entry(topic).or_default();
        if topic.messages >= 1_024 {
            (topic.messages, topic.weight) = (topic.messages / 2, topic.weight / 2);
        }
        topic.messages += messages as u64;
        topic.weight += weight(messages, bytes);
    }

    pub(super) fn on_response(
        &mut self,
        topic: &'static str,
        weight: u64,
        wire: Wire,
        fetch_size: u64,
        now: Instant,
    ) {
        let mut density = Density {
            expansion: weight as f64 / wire.bytes.max(1) as f64,
            large_batch: if wire.bytes > fetch_size { weight } else { 0 },
            is_compressed: wire.is_compressed,
            at: now,
        };
        if let Some(known) = self.density(topic, now) {
            density.expansion = density.expansion.max(known.expansion);
            density.large_batch = density.large_batch.max(known.large_batch);
            density.is_compressed |= known.is_compressed;
        }
        self.0.entry(topic).or_default().density = Some(density);
    }

    pub(super) fn density(&self, topic: &str, now: Instant) -> Option<Density> {
        self.0.get(topic)?.density.filter(|density| now < density.at + REMEMBERED_FOR)
    }

    /// The mean weight of a message. `None` until one is read.
    pub(super) fn message(&self, topic: &str) -> Option<u64> {
        self.0.get(topic).and_then(|topic| topic.weight.checked_div(topic.messages))
    }

    /// The weight of so many messages.
    pub(super) fn volume(&self, topic: &str, messages: u64) -> u64 {
        messages.saturating_mul(self.message(topic).unwrap_or(MESSAGE_MAX))
    }

    /// The mean size of a message, as the engine counts it.
    pub(super) fn message_bytes(&self, topic: &str) -> u64 {
        self.message(topic).map_or(0, |weight| weight.saturating_sub(MESSAGE_OVERHEAD))
    }
}
