//! The limits of librdkafka that the source follows in its own buffers and fetches.

use super::KafkaSourceBuilder;

/// The default of `queued.max.messages.kbytes`.
const QUEUED_KBYTES: u32 = 16_384;
/// With less, turns would cost more in requests than they save in memory.
const PREFETCH_MIN: u64 = 2 << 20;
/// The aliases of a partition's limit in a response.
const FETCH_SIZE: [&str; 2] = ["fetch.message.max.bytes", "max.partition.fetch.bytes"];

impl KafkaSourceBuilder {
    /// As much as librdkafka keeps; what is no number librdkafka rejects.
    pub(super) fn prefetch(&self) -> u64 {
        let kbytes = self.number::<u32>("queued.max.messages.kbytes").unwrap_or(QUEUED_KBYTES);
        (u64::from(kbytes) * 1024).max(PREFETCH_MIN)
    }

    pub(super) fn fetch_size(&self) -> (&'static str, u64) {
        let set = FETCH_SIZE.into_iter().find(|name| self.properties.get(name).is_some());
        let name = set.unwrap_or(FETCH_SIZE[0]);
        (name, self.number(name).unwrap_or(1 << 20))
    }
}
