//! Compares the throughput of `listen::async_each` with a hand-written task per key.
//!
//! The baseline gives each key a tokio task behind an unbounded channel. It has no backpressure,
//! retries or commits. Both read eight in-memory queues and run on two tokio workers.
//!
//! With 100,000 keys, Keylane is limited by `open_max` (1,000). The baseline of that row has the
//! same concurrency: 1,000 tasks that only sleep in a loop.
//!
//! The last table adds one busy key to 1,000 others, and shows its throughput by number of shards.
//!
//! Arguments select rows: `sleep`, `yield`, `ready`, `many`, `busy`.
#![expect(clippy::print_stdout, reason = "a benchmark prints its figures")]

mod runner;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use benches::pull;
use bytes::Bytes;
use keylane::{Consumer, Message, Outcome, listen};
use keylane_harness::memory::MemoryTopic;
use runner::{COMPARED, TaskPerKey, async_listener, compare, consume, measured_or};
use tokio::runtime::Runtime;
use tokio::task::JoinSet;

const QUEUES: u32 = 8;
const OPEN_MAX: u64 = 1_000;
const KEY: usize = "key-01234567".len();
const RECORD: usize = KEY + 100;

#[derive(Clone, Copy)]
enum Handler {
    Sleep,
    Yield,
    Ready,
}

impl Handler {
    async fn handle<T>(self, message: T) {
        match self {
            Self::Sleep => tokio::time::sleep(Duration::from_millis(1)).await,
            Self::Yield => tokio::task::yield_now().await,
            Self::Ready => {}
        }
        std::hint::black_box(&message);
    }
}

fn main() {
    let (runtime, scale) = (runner::runtime(), measured_or(100, 1));
    let is_selected = |row| runner::is_selected(row, ["sleep", "yield", "ready", "many", "busy"]);
    println!("{COMPARED}");
    let rows = [
        ("sleep", Handler::Sleep, 1_000, 4_000 * scale),
        ("yield", Handler::Yield, 1_000, 8_000 * scale),
        ("ready", Handler::Ready, 1_000, 16_000 * scale),
        ("many", Handler::Sleep, 100_000, 4_000 * scale),
    ];
    for (name, handler, keys, messages) in rows.into_iter().filter(|row| is_selected(row.0)) {
        // Create a new topic for each run, because a topic keeps its committed offsets.
        let new_topic = || topic(messages, keys, false);
        let (topic, mut topics) = (new_topic(), [(); 5].map(|()| new_topic()).into_iter());
        let baseline = || match keys > OPEN_MAX {
            true => bare_tasks(&runtime, messages, handler),
            false => task_per_key(&runtime, &topic, messages, handler),
        };
        let listener = || async_listener(&runtime, 1_000, move |message| handler.handle(message));
        let keylane = || consume(&topics.next().expect("five rounds at most"), None, listener());
        compare(&format!("{name:5} {keys:7}"), messages, baseline, keylane);
    }
    if is_selected("busy") {
        println!("shards | msg/s: busy key  other keys");
        for shards in [1, 2, 8, 32] {
            let [others, busy] = busy_key(&runtime, shards, Duration::from_millis(10 * scale));
            println!("{shards:6} | {busy:15.0} {others:11.0}");
        }
    }
}

/// Creates a topic in which each key belongs to one queue, as with a producer's partitioner. With
/// `has_busy_key`, the first queue has a single key.
fn topic(messages: u64, keys: u64, has_busy_key: bool) -> MemoryTopic {
    let queues = u64::from(QUEUES);
    let records = |queue| -> Bytes {
        let keys = if has_busy_key && queue == 0 { 1 } else { keys / queues };
        let record = |key| format!("key-{:08}{:100}", key * queues + queue, "").into_bytes();
        (0..keys).flat_map(record).collect()
    };
    let buffers: Vec<_> = (0..queues).map(records).collect();
    MemoryTopic::generate("bench", QUEUES, messages / queues, move |queue, offset| {
        let buffer = &buffers[queue.index() as usize];
        let at = usize::try_from(offset.get()).unwrap_or_default() * RECORD % buffer.len();
        let message = Message::new(queue, offset).with_key(buffer.slice(at..at + KEY));
        message.with_payload(buffer.slice(at + KEY..at + RECORD))
    })
}

fn task_per_key(runtime: &Runtime, topic: &MemoryTopic, messages: u64, handler: Handler) {
    let _entered = runtime.enter();
    let mut tasks = TaskPerKey::new();
    let mut route = |message| tasks.send(message, Message::key, move |it| handler.handle(it));
    pull(topic.source(), messages, 512, |fetched| fetched.into_iter().for_each(&mut route));
    runtime.block_on(tasks.join());
}

fn bare_tasks(runtime: &Runtime, messages: u64, handler: Handler) {
    let task = |_| async move {
        for call in 0..messages / OPEN_MAX {
            handler.handle(call).await;
        }
    };
    runtime.block_on(async { (0..OPEN_MAX).map(task).collect::<JoinSet<_>>().join_all().await });
}

/// Returns the throughput of the ordinary keys, and that of the busy key. All keys compete for 64
/// concurrency permits.
fn busy_key(runtime: &Runtime, shards: usize, duration: Duration) -> [f64; 2] {
    let handled = Arc::<[AtomicU64; 2]>::default();
    let counts = Arc::clone(&handled);
    let listener = listen::async_each_on(runtime.handle().clone(), move |message: Message, _| {
        counts[usize::from(message.queue().index() == 0)].fetch_add(1, Ordering::Relaxed);
        async move {
            Handler::Sleep.handle(message).await;
            Ok(Outcome::Done)
        }
    });
    let builder = Consumer::builder(topic(8_000_000, 1_000, true).source()).shards(shards);
    let consumer = builder.start(listener.open_max(64)).expect("the options are valid");
    std::thread::sleep(duration);
    consumer.stop(Duration::from_secs(10)).expect("it stops");
    handled.each_ref().map(|count| count.load(Ordering::Relaxed) as f64 / duration.as_secs_f64())
}
