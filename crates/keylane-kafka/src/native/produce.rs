//! Enqueues outputs in bulk.
//!
//! For each message, `rdkafka`'s `send` allocates the topic's name, and librdkafka looks that name up
//! under the client's lock and reads two clocks. Here, a run of outputs shares all of that.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::ffi::{CString, c_int, c_void};
use std::ptr;
use std::time::{Duration, Instant};

use keylane_source::{Headers, Output};
use rdkafka::IntoOpaque;
use rdkafka::producer::{BaseProducer, Producer, ProducerContext};
use rdkafka::types::RDKafkaRespErr;
use rdkafka_sys as sys;
use sys::rd_kafka_vtype_t as Field;

use super::Code;
use super::event::code_at;
use super::topics::TopicHandle;

/// The most outputs in one call, during which librdkafka cannot update the topic's metadata.
const RUN_MAX: usize = 256;
/// Lets the key select the partition.
const ANY_PARTITION: i32 = -1;
/// Lets librdkafka set the timestamp.
const NOW: i64 = 0;
/// How long to wait before a full queue is tried again.
const PAUSE: Duration = Duration::from_millis(1);

/// A value that librdkafka carries from a send to its delivery report.
pub(crate) enum Opaque<T> {
    /// An output's number, below half of `usize::MAX`. It is stored in the pointer, with the lowest
    /// bit set.
    Number(usize),
    Boxed(Box<T>),
}

fn number_as_pointer(number: usize) -> *mut c_void {
    ptr::without_provenance_mut(number << 1 | 1)
}

impl<T: Send + Sync> IntoOpaque for Opaque<T> {
    fn into_ptr(self) -> *mut c_void {
        const { assert!(align_of::<T>() > 1, "the lowest bit must be free") };
        match self {
            Self::Number(number) => number_as_pointer(number),
            Self::Boxed(value) => Box::into_raw(value).cast(),
        }
    }

    unsafe fn from_ptr(pointer: *mut c_void) -> Self {
        if pointer.addr() & 1 == 1 {
            return Self::Number(pointer.addr() >> 1);
        }
        // SAFETY: an even address comes from `into_ptr`, and is converted back once.
        Self::Boxed(unsafe { Box::from_raw(pointer.cast()) })
    }
}

/// Enqueues copies of the outputs, in order and [numbered](Opaque::Number) from `first_number`.
/// While the producer's queue is full, each waits for up to `timeout`. The error has the index of
/// the first that was refused.
pub(crate) fn enqueue<T: Send + Sync, C: ProducerContext<DeliveryOpaque = Opaque<T>>>(
    producer: &BaseProducer<C>,
    outputs: &[Output],
    first_number: usize,
    timeout: Duration,
) -> Result<(), (usize, Code)> {
    let client = producer.client().native_ptr();
    let mut topics = BTreeMap::new();
    let mut messages = Vec::new();
    let mut next = 0;
    let mut full_since = None;
    while let Some(first) = outputs.get(next) {
        let topic = match topics.entry(first.topic()) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                entry.insert(open(producer, first.topic()).map_err(|code| (next, code))?)
            }
        };
        let joins_run = |output: &&Output| is_plain(output) && output.topic() == first.topic();
        messages.clear();
        let run = outputs[next..].iter().take(RUN_MAX).take_while(joins_run);
        let number = first_number + next;
        messages.extend(run.zip(number..).map(|(output, number)| message(output, number)));
        let sent = match messages.is_empty() {
            // SAFETY: the client is alive, and the topic is one of its own.
            true => unsafe { send_one(client, topic, first, number) },
            // SAFETY: the client is alive, and the messages point into `outputs`.
            false => unsafe { send_run(topic, &mut messages) },
        };
        let (count, code) = match sent {
            Ok(count) => (count, None),
            Err((count, code)) => (count, Some(code)),
        };
        next += count;
        if count > 0 {
            full_since = None;
        }
        if let Some(code) = code {
            let waited = full_since.get_or_insert_with(Instant::now).elapsed();
            if code != Code::QUEUE_FULL || waited >= timeout {
                return Err((next, code));
            }
            std::thread::sleep(PAUSE);
        }
    }
    Ok(())
}

/// The number of enqueued messages. An error also has the code of the next one.
type Sent = Result<usize, (usize, Code)>;

/// Whether librdkafka's batched call can send the output. That call has no headers and no
/// timestamp, and it adds a named partition to the transaction even before the topic's metadata is
/// known.
fn is_plain(output: &Output) -> bool {
    output.partition().is_none() && output.headers().is_empty() && output.timestamp_ms().is_none()
}

fn open<C: ProducerContext>(producer: &BaseProducer<C>, name: &str) -> Result<TopicHandle, Code> {
    let name = CString::new(name).map_err(|_| Code::INVALID_TOPIC)?;
    let client = producer.client().native_ptr();
    // SAFETY: the client is alive, and the name is copied. NULL selects the default configuration.
    let topic = unsafe { sys::rd_kafka_topic_new(client, name.as_ptr(), ptr::null_mut()) };
    if topic.is_null() { Err(Code::INVALID_TOPIC) } else { Ok(TopicHandle(topic)) }
}

/// Returns the address and length of the bytes. Absent bytes have a null address, unlike empty ones.
fn raw_parts(bytes: Option<&[u8]>) -> (*mut c_void, usize) {
    bytes.map_or((ptr::null_mut(), 0), |bytes| (bytes.as_ptr().cast_mut().cast(), bytes.len()))
}

fn message(output: &Output, number: usize) -> sys::rd_kafka_message_t {
    let (key, key_len) = raw_parts(output.key());
    let (payload, len) = raw_parts(output.payload());
    sys::rd_kafka_message_t {
        err: RDKafkaRespErr::RD_KAFKA_RESP_ERR_NO_ERROR,
        rkt: ptr::null_mut(),
        partition: ANY_PARTITION,
        payload,
        len,
        key,
        key_len,
        offset: 0,
        _private: number_as_pointer(number),
    }
}

/// Enqueues at most [`RUN_MAX`] messages. If the queue is full for one, librdkafka also refuses the
/// rest, so a retry keeps their order.
///
/// # Safety
///
/// The topic's client must be alive, and so must the bytes that the messages point to.
unsafe fn send_run(topic: &TopicHandle, messages: &mut [sys::rd_kafka_message_t]) -> Sent {
    let count = c_int::try_from(messages.len()).expect("a run is short");
    let flags = sys::RD_KAFKA_MSG_F_COPY;
    // SAFETY: the array has `count` messages, whose bytes are only read and copied.
    unsafe {
        sys::rd_kafka_produce_batch(topic.0, ANY_PARTITION, flags, messages.as_mut_ptr(), count)
    };
    for (index, message) in messages.iter().enumerate() {
        // SAFETY: `err` is a field of a live message.
        unsafe { code_at(&raw const message.err) }.accepted().map_err(|code| (index, code))?;
    }
    Ok(messages.len())
}

/// # Safety
///
/// The client must be alive, and own the topic.
unsafe fn send_one(
    client: *mut sys::rd_kafka_t,
    topic: &TopicHandle,
    output: &Output,
    number: usize,
) -> Sent {
    let (key, key_len) = raw_parts(output.key());
    let (payload, len) = raw_parts(output.payload());
    let partition = output.partition().map(|index| i32::try_from(index).unwrap_or(i32::MAX));
    let headers = copy_headers(output.headers());
    // SAFETY: each field is followed by the arguments that librdkafka's header lists for it. The
    // bytes are only read and copied.
    let code = unsafe {
        rd_kafka_producev(
            client,
            Field::RD_KAFKA_VTYPE_RKT,
            topic.0,
            Field::RD_KAFKA_VTYPE_PARTITION,
            partition.unwrap_or(ANY_PARTITION),
            Field::RD_KAFKA_VTYPE_MSGFLAGS,
            sys::RD_KAFKA_MSG_F_COPY,
            Field::RD_KAFKA_VTYPE_KEY,
            key,
            key_len,
            Field::RD_KAFKA_VTYPE_VALUE,
            payload,
            len,
            Field::RD_KAFKA_VTYPE_HEADERS,
            headers,
            Field::RD_KAFKA_VTYPE_TIMESTAMP,
            output.timestamp_ms().unwrap_or(NOW),
            Field::RD_KAFKA_VTYPE_OPAQUE,
            number_as_pointer(number),
            Field::RD_KAFKA_VTYPE_END,
        )
    };
    let Err(code) = code.accepted() else { return Ok(1) };
    if !headers.is_null() {
        // SAFETY: librdkafka takes over the headers only if it accepts the message.
        unsafe { sys::rd_kafka_headers_destroy(headers) }
    }
    Err((0, code))
}

/// Returns a list that the caller owns, or null if there are no headers. A name that is not UTF-8
/// gets replacement characters.
fn copy_headers(headers: &Headers) -> *mut sys::rd_kafka_headers_t {
    if headers.is_empty() {
        return ptr::null_mut();
    }
    // SAFETY: the call has no preconditions.
    let list = unsafe { sys::rd_kafka_headers_new(headers.len()) };
    for (name, value) in headers.iter() {
        let name = String::from_utf8_lossy(name);
        let name_len = name.len().cast_signed();
        let (value, len) = raw_parts(value);
        // SAFETY: the list is alive, and copies this many bytes of the name and the value.
        unsafe {
            sys::rd_kafka_header_add(list, name.as_ptr().cast(), name_len, value, len.cast_signed())
        };
    }
    list
}

unsafe extern "C" {
    /// Redeclared for the same reason as the functions in [`raw`](super::event::raw).
    fn rd_kafka_producev(client: *mut sys::rd_kafka_t, ...) -> Code;
}

#[cfg(test)]
mod tests;
