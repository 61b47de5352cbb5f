//! Reads many messages with one call, and groups them into *runs*. A run is a sequence of
//! consecutive messages of one partition.
//!
//! # Who owns the bytes
//!
//! A librdkafka message keeps its whole fetch response alive: up to a megabyte for each partition
//! of the broker. So every message is copied, and the original is destroyed with the batch. A
//! payload of at least [`SEPARATE_FROM`] bytes gets its own allocation; smaller ones and keys share
//! blocks of [`BLOCK`] bytes.

use std::ffi::CStr;
use std::io;
use std::ptr::{self, NonNull};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use keylane_source::{Emptied, Headers, HeadersBuilder, Message, MessageParts, Offset, QueueId};
use rdkafka_sys as sys;

use super::Queue;
use super::destroyer::Destroyer;
use super::event::{Code, code_at, text_at};

/// A payload of at least this many bytes gets its own allocation.
const SEPARATE_FROM: usize = 1024;
/// How many bytes of small messages share one allocation.
const BLOCK: usize = 64 * 1024;
/// The maximum number of messages per read.
const READ_MAX: usize = 4096;
/// The target size of one read in bytes. It is limited because a read holds both the originals and
/// the copies.
const READ_BYTES: usize = 4 << 20;

/// Reads the queue that the partitions are forwarded to. A read must not run concurrently with a
/// seek, pause or rebalance, which the source ensures through `&mut`.
pub(crate) struct Reader {
    queue: Arc<Queue>,
    /// The raw messages of the current read; empty between reads. The vector is never reallocated,
    /// because librdkafka writes into its spare capacity.
    batch: Vec<Option<Raw>>,
    block: BytesMut,
    /// Packs the headers of each message. `None` if headers are not read.
    headers: Option<HeadersBuilder>,
    /// The mean payload size of the last read.
    payload_size: usize,
    /// Empty vectors that the engine has returned for reuse.
    pub(crate) emptied: Emptied,
    destroyer: Destroyer,
}

/// Consecutive messages of one partition, optionally followed by an end-of-partition event or an
/// error.
#[derive(Debug)]
pub(crate) struct Run {
    pub(crate) queue: QueueId,
    pub(crate) messages: Vec<Message>,
    /// The leader epoch, which is the same for all of these messages.
    pub(crate) leader_epoch: Option<i32>,
    pub(crate) tail: Option<Tail>,
}

/// The end-of-partition event or error that follows the messages of a [`Run`].
#[derive(Debug)]
pub(crate) enum Tail {
    /// The partition ends at this offset, and all earlier messages have been delivered.
    End(i64),
    Error(FetchError),
}

/// An error of one partition.
#[derive(Debug)]
pub(crate) struct FetchError {
    pub(crate) code: Code,
    /// The offset at which the error occurred.
    pub(crate) offset: i64,
    pub(crate) text: String,
}

impl Reader {
    pub(super) fn new(queue: Arc<Queue>, headers: bool) -> io::Result<Self> {
        let destroyer = Destroyer::new()?;
        let (batch, block, emptied) =
            (Vec::with_capacity(READ_MAX), BytesMut::new(), Emptied::default());
        let headers = headers.then(HeadersBuilder::default);
        Ok(Self { queue, batch, block, headers, payload_size: 0, emptied, destroyer })
    }

    /// Reads up to `max` queued messages, and at most [`READ_MAX`]. Never blocks.
    pub(crate) fn read(&mut self, max: usize, runs: &mut Vec<Run>) {
        let max = max.min(READ_BYTES / self.payload_size.max(1)).clamp(1, READ_MAX);
        self.batch.clear();
        let queue = self.queue.raw.as_ptr();
        // `Option<Raw>` has the layout of a nullable pointer.
        let at = self.batch.spare_capacity_mut().as_mut_ptr().cast();
        // SAFETY: `at` has room for `max` pointers. The timeout is zero, because the call would
        // otherwise wait until the batch is full.
        let read = unsafe { sys::rd_kafka_consume_batch_queue(queue, 0, at, max) };
        let read = usize::try_from(read).unwrap_or(0);
        // SAFETY: `read` pointers were written, and we must destroy them. Later slots may point to
        // outdated messages, which librdkafka has destroyed itself.
        unsafe { self.batch.set_len(read) };
        let messages = self.batch.iter().flatten().filter(|raw| raw.code().accepted().is_ok());
        let (count, bytes) =
            messages.fold((0, 0), |sum, raw| (sum.0 + 1, sum.1 + raw.fields().len));
        self.payload_size = bytes.checked_div(count).unwrap_or(self.payload_size);
        let mut rest = 0..read;
        while let Some(first) = rest.next() {
            let mut end = first + 1;
            let Some(origin) = self.origin(first) else {
                self.warn(first);
                continue;
            };
            while end < read && self.is_message(end - 1) && self.origin(end) == Some(origin) {
                end += 1;
            }
            end = self.end_of_leader_epoch(first, end);
            rest = end..read;
            runs.extend(self.run(first, end));
        }
        self.destroyer.destroy(&mut self.batch, &self.queue.client);
    }

    /// Returns the topic handle and partition of a raw message. All messages of a batch, and thus
    /// their topics, stay alive until the read ends.
    fn origin(&self, index: usize) -> Option<(*mut sys::rd_kafka_topic_t, i32)> {
        let fields = self.batch[index].as_ref()?.fields();
        (!fields.rkt.is_null()).then_some((fields.rkt, fields.partition))
    }

    /// Shortens the index range `first..end` so that all of its messages have the same leader
    /// epoch, and returns the new end. Epochs never decrease, so the range stays whole if its first
    /// and last messages have the same epoch.
    fn end_of_leader_epoch(&self, first: usize, end: usize) -> usize {
        let epoch = |index: usize| self.batch[index].as_ref().and_then(Raw::leader_epoch);
        let last = (first..end).rfind(|index| self.is_message(*index));
        match last {
            Some(last) if epoch(last) != epoch(first) => {
                (first..end).find(|index| epoch(*index) != epoch(first)).unwrap_or(end)
            }
            _ => end,
        }
    }

    /// Logs an error that has no partition. Such errors normally arrive as events.
    fn warn(&self, index: usize) {
        if let Some(raw) = &self.batch[index] {
            log::warn!("kafka: {} among the messages", raw.code());
        }
    }

    fn is_message(&self, index: usize) -> bool {
        self.batch[index].as_ref().is_some_and(|raw| raw.code().accepted().is_ok())
    }

    fn run(&mut self, first: usize, end: usize) -> Option<Run> {
        // SAFETY: the message, and with it its topic, is alive.
        let queue = unsafe { queue_of(self.batch[first].as_ref()?.fields()) };
        let mut messages = self.emptied.take();
        messages.reserve(end - first);
        let mut run = Run { queue, messages, leader_epoch: None, tail: None };
        for index in first..end {
            let Some(raw) = self.batch[index].take() else { continue };
            match raw.code().accepted() {
                Ok(()) => {
                    run.messages.extend(self.message(&raw, queue));
                    self.batch[index] = Some(raw);
                }
                Err(code) => run.tail = Some(raw.tail(code)),
            }
        }
        run.leader_epoch =
            self.batch[first..end].iter().flatten().next_back().and_then(Raw::leader_epoch);
        Some(run)
    }

    /// Copies a message. `None` for a negative offset, which librdkafka does not deliver.
    fn message(&mut self, raw: &Raw, queue: QueueId) -> Option<Message> {
        let offset = Offset::from_i64(raw.fields().offset)?;
        let timestamp_ms = raw.timestamp_ms();
        let headers = self.headers.as_mut().and_then(|it| raw.headers(it)).unwrap_or_default();
        let (key, payload) = (raw.key(), raw.payload());
        let (has_key, has_payload) = (key.is_some(), payload.is_some());
        let large = payload.filter(|payload| payload.len() >= SEPARATE_FROM);
        let small = if large.is_some() { None } else { payload };
        let (key, small) = self.copy(key.unwrap_or_default(), small.unwrap_or_default());
        let payload = large.map(Bytes::copy_from_slice).or(has_payload.then_some(small));
        let key = has_key.then_some(key);
        let parts = MessageParts::new(key, payload, headers, timestamp_ms);
        Some(Message::from_parts(queue, offset, parts))
    }

    /// Copies both slices into the shared block, with a single capacity check.
    fn copy(&mut self, first: &[u8], second: &[u8]) -> (Bytes, Bytes) {
        let length = first.len() + second.len();
        if length == 0 {
            return (Bytes::new(), Bytes::new());
        }
        if self.block.capacity() < length {
            // Allocate a new block rather than reuse the old one, which messages may still
            // reference.
            self.block = BytesMut::with_capacity(length.max(BLOCK));
        }
        self.block.extend_from_slice(first);
        self.block.extend_from_slice(second);
        let mut both = self.block.split().freeze();
        (both.split_to(first.len()), both)
    }
}

/// An owned librdkafka message, destroyed on drop.
#[repr(transparent)]
pub(super) struct Raw(NonNull<sys::rd_kafka_message_t>);

// SAFETY: a message may be read and destroyed on any thread; nothing else points to it.
unsafe impl Send for Raw {}

impl Drop for Raw {
    fn drop(&mut self) {
        // SAFETY: we own the message, and destroy it once, before the client (invariant 1).
        unsafe { sys::rd_kafka_message_destroy(self.0.as_ptr()) }
    }
}

impl Raw {
    fn fields(&self) -> &sys::rd_kafka_message_t {
        // SAFETY: the message is alive until `Drop`.
        unsafe { self.0.as_ref() }
    }

    fn code(&self) -> Code {
        // SAFETY: `err` is a field of a live message, and is not read as an enum.
        unsafe { code_at(&raw const self.fields().err) }
    }

    fn key(&self) -> Option<&[u8]> {
        let fields = self.fields();
        // SAFETY: the key has `key_len` bytes, and lives as long as the message.
        unsafe { bytes_at(fields.key.cast(), fields.key_len) }
    }

    fn payload(&self) -> Option<&[u8]> {
        let fields = self.fields();
        // SAFETY: the payload has `len` bytes, and lives as long as the message.
        unsafe { bytes_at(fields.payload.cast(), fields.len) }
    }

    fn leader_epoch(&self) -> Option<i32> {
        // SAFETY: the message is alive.
        let epoch = unsafe { sys::rd_kafka_message_leader_epoch(self.0.as_ptr()) };
        (epoch >= 0).then_some(epoch)
    }

    fn timestamp_ms(&self) -> Option<i64> {
        use sys::rd_kafka_timestamp_type_t as Kind;
        let mut kind = Kind::RD_KAFKA_TIMESTAMP_NOT_AVAILABLE;
        // SAFETY: the message is alive, and the call only writes `kind`.
        let time = unsafe { sys::rd_kafka_message_timestamp(self.0.as_ptr(), &raw mut kind) };
        (kind != Kind::RD_KAFKA_TIMESTAMP_NOT_AVAILABLE).then_some(time)
    }

    /// Copies the headers. librdkafka allocates each one as it parses them. They are freed at once,
    /// and not with the batch, so that the next message reuses the allocations.
    fn headers(&self, builder: &mut HeadersBuilder) -> Option<Headers> {
        let mut list = ptr::null_mut();
        // SAFETY: the message is alive, and no other thread uses it. On success, we own the list.
        let found = unsafe { sys::rd_kafka_message_detach_headers(self.0.as_ptr(), &raw mut list) };
        Code::from(found).accepted().ok()?;
        // SAFETY: the list is alive.
        let count = unsafe { sys::rd_kafka_header_cnt(list) };
        for index in 0..count {
            // SAFETY: the list is alive, and `index` is below its length.
            unsafe { push_header(list, index, builder) };
        }
        // SAFETY: we own the list, and the builder has copied its contents.
        unsafe { sys::rd_kafka_headers_destroy(list) };
        Some(builder.finish())
    }

    fn tail(&self, code: Code) -> Tail {
        let offset = self.fields().offset;
        if code == Code::END_OF_PARTITION {
            return Tail::End(offset);
        }
        // SAFETY: the message is alive, and the returned text lives as long as the message.
        let text = unsafe { sys::rd_kafka_message_errstr(self.0.as_ptr()) };
        // SAFETY: the text is NULL, or lives as long as the message.
        let text = unsafe { text_at(text) };
        Tail::Error(FetchError { code, offset, text })
    }
}

/// # Safety
///
/// The message, and thus its topic, must be alive.
unsafe fn queue_of(message: &sys::rd_kafka_message_t) -> QueueId {
    // SAFETY: the message holds its topic.
    let name = unsafe { sys::rd_kafka_topic_name(message.rkt) };
    // SAFETY: the name lives as long as the topic.
    let name = unsafe { text_at(name) };
    QueueId::new(&name, message.partition.cast_unsigned())
}

/// # Safety
///
/// `at` must be NULL, or point to `length` bytes that live for `'a`.
unsafe fn bytes_at<'a>(at: *const u8, length: usize) -> Option<&'a [u8]> {
    if at.is_null() {
        return None;
    }
    // SAFETY: `at` is not NULL, and the caller guarantees its length and lifetime.
    Some(unsafe { std::slice::from_raw_parts(at, length) })
}

/// # Safety
///
/// `list` must be alive, and have a header at `index`.
unsafe fn push_header(
    list: *mut sys::rd_kafka_headers_t,
    index: usize,
    builder: &mut HeadersBuilder,
) {
    let (mut name, mut value, mut size) = (ptr::null(), ptr::null(), 0);
    let (n, v, s) = (&raw mut name, &raw mut value, &raw mut size);
    // SAFETY: the caller guarantees the list and the index. The call writes two pointers into the
    // list, and a size.
    unsafe { sys::rd_kafka_header_get_all(list, index, n, v, s) };
    // SAFETY: the name is part of the header, so it is not NULL. It is zero-terminated, and lives as
    // long as the list.
    let name = unsafe { CStr::from_ptr(name) };
    // SAFETY: the value has `size` bytes, and lives as long as the list.
    let value = unsafe { bytes_at(value.cast(), size) };
    // A name is always text. Checking for ASCII first is much cheaper than validating UTF-8.
    if name.to_bytes().is_ascii() {
        builder.push(name.to_bytes(), value);
    } else {
        builder.push(name.to_string_lossy().as_bytes(), value);
    }
}

#[cfg(test)]
mod tests;
