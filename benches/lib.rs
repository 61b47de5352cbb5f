//! What the benchmarks share: messages, a bare reader, interleaved runs, CPU time.
#![forbid(unsafe_code)]

mod by_hand;
mod traffic;
mod usage;

use std::time::{Duration, Instant};

use bytes::Bytes;
use keylane_source::{
    FetchLimits, Message, MessageParts, Offset, QueueId, SeekTo, Source, SourceEvent,
};
use keylane_testkit::memory::MemoryTopic;

pub use by_hand::by_hand;
pub use traffic::TrafficTap;
pub use usage::{Usage, load_average};

/// How many keys there are, where a benchmark does not say otherwise.
pub const KEYS: u64 = 10_000;

/// Messages in a block.
const BLOCK: usize = 256;
const KEY: usize = "key-01234567".len();
const PAYLOAD: usize = 100;

/// `messages` messages in `queues` queues, with payloads of 100 bytes that start with the key. Keys and
/// payloads are slices of blocks of 256 messages, as in a broker's response to a fetch. The blocks are
/// prepared in advance and repeat after 10,240 messages, so making them is not measured.
pub fn topic(queues: u32, messages: u64) -> MemoryTopic {
    topic_of(queues, messages, KEYS)
}

/// The same, of so many keys.
pub fn topic_of(queues: u32, messages: u64, keys: u64) -> MemoryTopic {
    let mut places = 0..keys.max(KEYS).next_multiple_of(BLOCK as u64);
    let mut block = || -> Option<Bytes> {
        let mut block = Vec::with_capacity(BLOCK * (KEY + PAYLOAD));
        for place in places.by_ref().take(BLOCK) {
            // A step that is prime to the number of keys: each comes about as often as any other,
            // not one after another.
            let key = format!("key-{:08}", place * 7_919 % keys);
            block.extend_from_slice(key.as_bytes());
            block.extend_from_slice(key.as_bytes());
            // Padding with `format!` takes minutes for millions of keys in valgrind.
            block.resize(block.len() + PAYLOAD - KEY, b'x');
        }
        (!block.is_empty()).then(|| block.into())
    };
    let blocks: Vec<Bytes> = std::iter::from_fn(&mut block).collect();
    MemoryTopic::generate("bench", queues, messages / u64::from(queues), move |queue, offset| {
        make(&blocks, queue, offset)
    })
}

fn make(blocks: &[Bytes], queue: QueueId, offset: Offset) -> Message {
    let place = usize::try_from(offset.get()).unwrap_or_default();
    // Each queue begins at a block of its own.
    let block = &blocks[(place / BLOCK + queue.index() as usize * 7) % blocks.len()];
    let at = place % BLOCK * (KEY + PAYLOAD);
    Message::from_parts(
        queue,
        offset,
        MessageParts {
            key: Some(block.slice(at..at + KEY)),
            payload: Some(block.slice(at + KEY..at + KEY + PAYLOAD)),
            ..MessageParts::default()
        },
    )
}

/// Reads this many messages without an engine, and passes on each fetch of at most `fetch_max`.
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
    let limits = FetchLimits { messages: fetch_max, bytes: usize::MAX };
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

/// Runs a round of all contenders several times, and returns the median of each of its figures.
pub fn interleave<const N: usize>(rounds: usize, mut round: impl FnMut() -> [f64; N]) -> [f64; N] {
    let rounds: Vec<_> = (0..rounds).map(|_| round()).collect();
    std::array::from_fn(|at| median(&mut rounds.iter().map(|it| it[at]).collect::<Vec<_>>()))
}

/// The middle one of an odd number of values.
pub fn median(values: &mut [f64]) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

/// The CPU time that this process has used so far, to a hundredth of a second; `None` where the
/// system does not say.
pub fn cpu_time() -> Option<Duration> {
    Usage::own().cpu_time()
}

/// The same for the running thread of this name.
pub fn thread_cpu_time(name: &str) -> Option<Duration> {
    Usage::threads().find(|thread| thread.0 == name)?.1.cpu_time()
}
