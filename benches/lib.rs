//! Helpers that the benchmarks share: test topics, a reader without an engine, interleaved runs,
//! and CPU time measurement.
#![forbid(unsafe_code)]

mod by_hand;
mod traffic;
mod usage;

use std::cell::RefCell;
use std::time::{Duration, Instant};

use bytes::Bytes;
use keylane_harness::memory::MemoryTopic;
use keylane_source::{
    FetchLimits, HeadersBuilder, Message, MessageParts, Offset, QueueId, SeekTo, Source,
    SourceEvent,
};
// Only a benchmark uses it, but a development dependency cannot be optional.
#[cfg(feature = "kafka")]
use keylane_lab as _;

pub use by_hand::by_hand;
pub use traffic::TrafficTap;
pub use usage::{Usage, load_average};

/// The default number of distinct keys.
pub const KEYS: u64 = 10_000;

/// The number of messages that share one buffer, called a block.
const BLOCK: usize = 256;
const KEY: usize = "key-01234567".len();
const PAYLOAD: usize = 100;

/// Creates a topic with the given total number of messages and number of queues. Each payload has
/// 100 bytes and starts with the key.
///
/// Keys and payloads are slices of shared buffers of 256 messages each, as in a broker's fetch
/// response. The buffers are prepared in advance, so their creation is not measured. The contents
/// repeat after 10,240 messages.
pub fn topic(queues: u32, messages: u64) -> MemoryTopic {
    topic_of(queues, messages, KEYS)
}

/// Like [`topic`], but with the given number of distinct keys.
pub fn topic_of(queues: u32, messages: u64, keys: u64) -> MemoryTopic {
    let blocks = blocks(keys);
    MemoryTopic::generate("bench", queues, messages / u64::from(queues), move |queue, offset| {
        make(&blocks, queue, offset)
    })
}

/// Like [`topic`], but each message has six headers of 18 bytes. They are copied when the message
/// is read, as a broker's source does.
pub fn topic_with_headers(queues: u32, messages: u64) -> MemoryTopic {
    const NAMES: [&[u8]; 6] =
        [b"trace-id", b"event-id", b"producer", b"category", b"revision", b"encoding"];
    thread_local!(static BUILDER: RefCell<HeadersBuilder> = RefCell::default());
    let blocks = blocks(KEYS);
    MemoryTopic::generate("bench", queues, messages / u64::from(queues), move |queue, offset| {
        let headers = BUILDER.with_borrow_mut(|builder| {
            for name in NAMES {
                builder.push(name, Some(b"0123456789"));
            }
            builder.finish()
        });
        make(&blocks, queue, offset).with_headers(headers)
    })
}

/// Like [`topic`], but `encode` turns each key's number into the key.
pub fn topic_with_keys(queues: u32, messages: u64, encode: fn(u64) -> Vec<u8>) -> MemoryTopic {
    let blocks = blocks(KEYS);
    let keys: Vec<Bytes> = (0..KEYS).map(|n| encode(n * 7_919 % KEYS).into()).collect();
    MemoryTopic::generate("bench", queues, messages / u64::from(queues), move |queue, offset| {
        let place = usize::try_from(offset.get() % KEYS).unwrap_or_default();
        make(&blocks, queue, offset).with_key(keys[place].clone())
    })
}

/// Returns the key that Debezium writes by default for a row with this id.
pub fn debezium_key(id: u64) -> Vec<u8> {
    let fields = r#"[{"type":"int32","optional":false,"default":0,"field":"id"}]"#;
    let schema = format!(
        r#"{{"type":"struct","fields":{fields},"optional":false,"name":"shop.public.orders.Key"}}"#
    );
    format!(r#"{{"schema":{schema},"payload":{{"id":{id}}}}}"#).into()
}

fn blocks(keys: u64) -> Vec<Bytes> {
    let mut places = 0..keys.max(KEYS).next_multiple_of(BLOCK as u64);
    let mut block = || -> Option<Bytes> {
        let mut block = Vec::with_capacity(BLOCK * (KEY + PAYLOAD));
        for place in places.by_ref().take(BLOCK) {
            // Multiply by a prime, so that the keys are equally frequent but not in ascending
            // order.
            let key = format!("key-{:08}", place * 7_919 % keys);
            block.extend_from_slice(key.as_bytes());
            block.extend_from_slice(key.as_bytes());
            // Padding with `format!` takes minutes for millions of keys in valgrind.
            block.resize(block.len() + PAYLOAD - KEY, b'x');
        }
        (!block.is_empty()).then(|| block.into())
    };
    std::iter::from_fn(&mut block).collect()
}

#[inline(always)] // A call would add 19 instructions to each counted message.
fn make(blocks: &[Bytes], queue: QueueId, offset: Offset) -> Message {
    let place = usize::try_from(offset.get()).unwrap_or_default();
    // Start each queue at a different block.
    let block = &blocks[(place / BLOCK + queue.index() as usize * 7) % blocks.len()];
    let at = place % BLOCK * (KEY + PAYLOAD);
    Message::from_parts(
        queue,
        offset,
        MessageParts::new(
            Some(block.slice(at..at + KEY)),
            Some(block.slice(at + KEY..at + KEY + PAYLOAD)),
            Default::default(),
            None,
        ),
    )
}

/// Reads this many messages without an engine, and passes each fetch to the `each` callback. A
/// fetch has at most `fetch_max` messages.
///
/// # Panics
///
/// If the source fails.
pub fn pull(
    mut source: impl Source,
    messages: u64,
    fetch_max: usize,
    mut each: impl FnMut(Vec<Message>),
) {
    let (mut events, mut left) = (Vec::new(), messages);
    let limits = FetchLimits::new(fetch_max, usize::MAX);
    while left > 0 {
        source.poll(limits, Duration::from_secs(1), &mut events).expect("it is in memory");
        for event in events.drain(..) {
            match event {
                SourceEvent::Assigned { queue, .. } => source.seek(queue, SeekTo::Earliest),
                SourceEvent::Fetched(fetch) => {
                    left -= fetch.messages.len() as u64;
                    each(fetch.messages);
                }
                _ => {}
            }
        }
    }
}

/// Returns the throughput of a run, and its CPU time per message in microseconds.
pub fn measure(messages: u64, run: impl FnOnce()) -> [f64; 2] {
    let (started, before) = (Instant::now(), cpu_time().unwrap_or_default());
    run();
    let (took, cpu) = (started.elapsed(), cpu_time().unwrap_or_default() - before);
    [messages as f64 / took.as_secs_f64(), cpu.as_micros() as f64 / messages as f64]
}

/// Calls `round` the given number of times, and returns the median of each value that it reports.
/// Each round should run every contender once, so that changes in machine load affect all alike.
pub fn interleave<const N: usize>(rounds: usize, mut round: impl FnMut() -> [f64; N]) -> [f64; N] {
    let rounds: Vec<_> = (0..rounds).map(|_| round()).collect();
    std::array::from_fn(|at| median(&mut rounds.iter().map(|it| it[at]).collect::<Vec<_>>()))
}

/// Sorts the values and returns their median. The number of values should be odd.
pub fn median(values: &mut [f64]) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

/// Returns the CPU time that this process has used so far, with a resolution of 10 ms. Returns
/// `None` if the system does not report it.
pub fn cpu_time() -> Option<Duration> {
    Usage::own().cpu_time()
}

/// Like [`cpu_time`], but for the running thread with this name.
pub fn thread_cpu_time(name: &str) -> Option<Duration> {
    Usage::threads().find(|thread| thread.0 == name)?.1.cpu_time()
}
