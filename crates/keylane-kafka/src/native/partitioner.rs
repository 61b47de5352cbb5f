//! Predicts the partition that librdkafka selects for a key.

use std::ptr;

use rdkafka_sys as sys;

/// The hash of a value of librdkafka's property `partitioner`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Partitioner {
    Murmur2,
    Crc32,
    Fnv1a,
}

impl Partitioner {
    pub(crate) fn named(name: &str) -> Self {
        match name.split('_').next() {
            Some("consistent") => Self::Crc32,
            Some("fnv1a") => Self::Fnv1a,
            _ => Self::Murmur2,
        }
    }

    pub(crate) fn select(self, key: Option<&[u8]>, partitions: u32) -> u32 {
        let function = match self {
            Self::Murmur2 => sys::rd_kafka_msg_partitioner_murmur2,
            Self::Crc32 => sys::rd_kafka_msg_partitioner_consistent,
            Self::Fnv1a => sys::rd_kafka_msg_partitioner_fnv1a,
        };
        let key = key.unwrap_or_default();
        let count = i32::try_from(partitions.max(1)).unwrap_or(i32::MAX);
        let unused = ptr::null_mut();
        // SAFETY: these three functions read only the key, and the count is positive.
        let partition =
            unsafe { function(ptr::null(), key.as_ptr().cast(), key.len(), count, unused, unused) };
        partition.cast_unsigned()
    }
}
