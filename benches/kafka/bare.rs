//! The baseline: a minimal read loop over librdkafka, written only for speed.
#![expect(unsafe_code, reason = "no safe wrapper has the batched read")]

use std::ffi::CString;
use std::hint::black_box;
use std::ptr;
use std::time::{Duration, Instant};

use rdkafka::consumer::{BaseConsumer, Consumer as _};
use rdkafka::{Offset, TopicPartitionList};
use rdkafka_sys as sys;

use super::topic::PATIENCE;
use super::{BATCH, Result};

/// How long a read waits for its batch to fill, in milliseconds.
const WAIT_MS: i32 = 5;

pub(super) fn read(
    consumer: &BaseConsumer,
    topic: &str,
    partitions: u32,
    messages: u64,
    bytes: usize,
) -> Result<Duration> {
    let rk = consumer.client().native_ptr();
    // SAFETY: the client is alive. The returned queue is destroyed below.
    let queue = unsafe { sys::rd_kafka_queue_new(rk) };
    let name = CString::new(topic)?;
    let mut all = TopicPartitionList::new();
    for index in 0..i32::try_from(partitions)? {
        all.add_partition_offset(topic, index, Offset::Beginning)?;
        // SAFETY: the client and the name are alive. The returned reference is released below.
        let partition = unsafe { sys::rd_kafka_queue_get_partition(rk, name.as_ptr(), index) };
        assert!(!partition.is_null(), "{topic}/{index} has no queue");
        // SAFETY: both queues are alive.
        unsafe { sys::rd_kafka_queue_forward(partition, queue) };
        // SAFETY: this function owns the reference, and releases it only once.
        unsafe { sys::rd_kafka_queue_destroy(partition) };
    }
    consumer.assign(&all)?;
    drop(all);
    let took = drain(queue, messages, bytes);
    consumer.unassign()?;
    // SAFETY: this function owns the queue, and destroys it only once, while the client is
    // alive.
    unsafe { sys::rd_kafka_queue_destroy(queue) };
    Ok(took)
}

/// Reads the given number of messages, and returns the time from the first message to the last.
fn drain(queue: *mut sys::rd_kafka_queue_t, messages: u64, bytes: usize) -> Duration {
    let mut batch = vec![ptr::null_mut(); BATCH];
    let (mut start, mut seen, mut offsets) = (None, 0, 0_u64);
    let deadline = Instant::now() + PATIENCE;
    while seen < messages {
        assert!(Instant::now() < deadline, "{seen} of {messages}");
        let at = batch.as_mut_ptr();
        // SAFETY: the queue is alive, `at` has room for a batch, and no other thread reads the
        // queue.
        let read = unsafe { sys::rd_kafka_consume_batch_queue(queue, WAIT_MS, at, BATCH) };
        let read = usize::try_from(read).unwrap_or(0);
        if read > 0 {
            start.get_or_insert_with(Instant::now);
        }
        for message in &batch[..read] {
            // SAFETY: the read above returned this message, and it is not destroyed yet.
            let fields = unsafe { &**message };
            assert!(fields.len == bytes, "an error among the messages");
            offsets = offsets.wrapping_add(fields.offset.cast_unsigned());
            black_box(fields.payload);
            // SAFETY: this function owns the message, and destroys it only once.
            unsafe { sys::rd_kafka_message_destroy(*message) };
        }
        seen += read as u64;
    }
    black_box(offsets);
    assert_eq!(seen, messages);
    start.map_or(Duration::ZERO, |start| start.elapsed())
}
