//! **How close does a listener that waits come to the best schedule that order per key allows?**
//!
//! Each message takes 1 ms of sleep, in 4 queues. Their keys come equally often, by Zipf's law, or as
//! the aircraft of the flights that left New York in 2013.
//!
//! No schedule is over before N threads have waited for every message, nor before one thread has waited
//! for every message of the busiest key. How long a message takes is measured on N bare threads that
//! only sleep: a sleep takes longer than it should, the more so the more threads there are.
//!
//! The column *one channel* says what the machine has to give: as many bare threads take the same
//! messages from one channel and keep no order. Where that is below the best schedule, processors are
//! missing.
//!
//! Measured from the consumer's start until the last message is handled. The three take turns; medians.
//! Every run of Keylane checks that a key's messages came in order, and that all were committed.
//!
//! `-- 64 256`: only these numbers of threads.
#![expect(clippy::print_stdout, reason = "a benchmark prints its figures")]

mod runner;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use benches::interleave;
use bytes::Bytes;
use flate2::read::GzDecoder;
use keylane::{Consumer, Message, Offset, Outcome, QueueId, listen};
use keylane_testkit::memory::MemoryTopic;
use keylane_testkit::workload::{Keys, Prng};
use runner::{finish, is_selected, measured_or, share, wait_until};

const QUEUES: u32 = 4;
const THREADS: [usize; 4] = [16, 64, 128, 256];
const WORK: Duration = Duration::from_millis(1);
const FLIGHTS: &[u8] = include_bytes!("../xtask/engine/data/flights-2013.csv.gz");

fn main() {
    let (millis, repetitions) = measured_or((3_000, 3), (50, 1));
    println!("medians of {repetitions} interleaved runs of about {millis} ms");
    println!("              throughput in msg/s");
    println!("   N  keys     | best schedule  one channel   keylane | keylane/best");
    let flights = flights();
    for threads in THREADS.into_iter().filter(|threads| is_selected(*threads, THREADS)) {
        let messages = threads * millis;
        let drawn = |keys: &Keys| {
            let mut draws = Prng::new(1);
            (0..messages).map(|_| Keys::name(keys.pick(draws.next_u64()))).collect()
        };
        for (name, keys) in [
            ("uniform", drawn(&Keys::uniform(10_000))),
            ("Zipf", drawn(&Keys::zipf(10_000, 1.0))),
            ("flights", flights.iter().take(messages).cloned().collect::<Vec<_>>()),
        ] {
            let busiest = Numbered::new(&keys).busiest();
            let keys = Arc::new(Numbered::new(&keys[..keys.len() * millis / busiest.max(millis)]));
            let [best, channel, reached, share] = interleave(repetitions, || {
                let all_threads = bare(threads, Duration::from_millis(millis as u64 / 3));
                let share = keys.busiest() as f64 / keys.messages.len() as f64;
                let best = all_threads / (share * threads as f64).max(1.0);
                let (channel, reached) = (one_channel(threads, &keys), keylane(threads, &keys));
                [best, channel, reached, reached / best * 100.0]
            });
            println!(
                "{threads:4}  {name:8} | {best:13.0} {channel:12.0} {reached:9.0} | {share:10.0} %"
            );
        }
    }
}

/// The keys of messages, one after the other, and a number for each.
struct Numbered {
    names: Vec<Bytes>,
    /// For each message, the place of its key in `names`.
    messages: Vec<usize>,
}

impl Numbered {
    fn new(keys: &[Bytes]) -> Self {
        let (mut numbers, mut names) = (HashMap::new(), Vec::new());
        let number = |key: &Bytes| {
            *numbers.entry(key.clone()).or_insert_with(|| {
                names.push(key.clone());
                names.len() - 1
            })
        };
        let messages = keys.iter().map(number).collect();
        Self { names, messages }
    }

    /// How many messages the busiest key has.
    fn busiest(&self) -> usize {
        let mut counts = vec![0; self.names.len()];
        self.messages.iter().for_each(|key| counts[*key] += 1);
        counts.into_iter().max().unwrap_or_default()
    }
}

/// The aircraft of each flight, in order. A flight that was cancelled early has none.
fn flights() -> Vec<Bytes> {
    let mut rows = csv::Reader::from_reader(GzDecoder::new(FLIGHTS));
    let column = rows.headers().expect("it has a header").iter().position(|name| name == "tailnum");
    let column = column.expect("it has that column");
    let aircraft = |row: csv::Result<csv::ByteRecord>| {
        Bytes::copy_from_slice(&row.expect("the file is right")[column])
    };
    rows.byte_records().map(aircraft).collect()
}

/// Messages a second of threads that only sleep.
fn bare(threads: usize, window: Duration) -> f64 {
    let over = AtomicBool::new(false);
    let began = Instant::now();
    let done: u64 = thread::scope(|scope| {
        let sleeps = || {
            let times = std::iter::repeat_with(|| thread::sleep(WORK));
            times.take_while(|()| !over.load(Ordering::Relaxed)).count() as u64
        };
        let threads: Vec<_> = (0..threads).map(|_| scope.spawn(sleeps)).collect();
        thread::sleep(window);
        over.store(true, Ordering::Relaxed);
        threads.into_iter().map(|thread| thread.join().expect("it only sleeps")).sum()
    });
    done as f64 / began.elapsed().as_secs_f64()
}

/// The messages of a queue: each has its key's number as its payload. As in what a broker answers, those
/// that stand together share their memory.
fn messages_of(index: u32, keys: &Numbered) -> (QueueId, Vec<Message>) {
    let queue = QueueId::new("bench", index);
    let all: Vec<_> = keys.messages.iter().skip(index as usize).step_by(QUEUES as usize).collect();
    let mut messages = Vec::with_capacity(all.len());
    for numbers in all.chunks(256) {
        let block = numbers
            .iter()
            .flat_map(|number| [&keys.names[**number][..], &number.to_le_bytes()].concat());
        let mut block: Bytes = block.collect();
        for number in numbers {
            let offset = Offset::new(messages.len() as u64).expect("few messages");
            let (name, payload) =
                (block.split_to(keys.names[**number].len()), block.split_to(size_of::<usize>()));
            let message = Message::new(queue, offset).with_payload(payload);
            messages.push(if name.is_empty() { message } else { message.with_key(name) });
        }
    }
    (queue, messages)
}

/// Messages a second of threads that take them from one channel.
fn one_channel(threads: usize, keys: &Numbered) -> f64 {
    let messages: Vec<_> = (0..QUEUES).flat_map(|index| messages_of(index, keys).1).collect();
    let (total, began) = (messages.len() as f64, Instant::now());
    let feed = |send: &dyn Fn(Message)| messages.into_iter().for_each(send);
    share(threads, crossbeam_channel::bounded(10_000), |_| thread::sleep(WORK), feed);
    total / began.elapsed().as_secs_f64()
}

/// Messages a second of a consumer with its defaults.
fn keylane(threads: usize, keys: &Arc<Numbered>) -> f64 {
    let total = keys.messages.len() as u64;
    let topic = MemoryTopic::from_queues((0..QUEUES).map(|index| messages_of(index, keys)));
    // For each key and queue, the offset that may come next.
    let next: Vec<_> = (0..keys.names.len() * QUEUES as usize).map(|_| AtomicU64::new(0)).collect();
    let done = Arc::new(AtomicU64::new(0));
    let listener = {
        let done = Arc::clone(&done);
        listen::each(move |message: &Message, _| {
            thread::sleep(WORK);
            let number = message.payload().and_then(|number| number.try_into().ok());
            let number = usize::from_le_bytes(number.ok_or("not a number")?);
            let next = &next[number * QUEUES as usize + message.queue().index() as usize];
            let before = next.swap(message.offset().get() + 1, Ordering::Relaxed);
            assert!(before <= message.offset().get(), "{message:?} came after offset {before}");
            done.fetch_add(1, Ordering::Relaxed);
            Ok(Outcome::Done)
        })
    };
    let began = Instant::now();
    let consumer = Consumer::builder(topic.source()).shards(threads).start(listener);
    let consumer = consumer.expect("the options are right");
    wait_until(|| done.load(Ordering::Relaxed) >= total);
    let took = began.elapsed();
    finish(&consumer);
    assert!(topic.is_committed());
    total as f64 / took.as_secs_f64()
}
