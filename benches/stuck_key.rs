//! **What throughput do other keys keep while a stuck key spills to disk?**
//!
//! Ten million messages of 1 kB in four queues, from memory, with Kafka's limit on commit metadata. One
//! key has a tenth of them. Its first call hangs until all other keys are finished, and it then has to
//! drain in order. The control is the same run without the hang.
//!
//! Arguments are the CPU times per call, in µs.
#![expect(clippy::print_stdout, reason = "a benchmark prints its figures")]

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use bytes::Bytes;
use keylane::{Consumer, Message, Outcome, listen};
use keylane_source::Source;
use keylane_testkit::memory::MemoryTopic;
use keylane_testkit::tap::Tap;

const QUEUES: u32 = 4;
/// A snapshot of the metrics pauses the source thread, so frequent ones would distort the result.
const POLL: Duration = Duration::from_millis(100);

struct KafkaMetadata;

impl Tap for KafkaMetadata {
    fn metadata_max(&self, _: &dyn Source) -> usize {
        4_096
    }
}

struct Run {
    /// Of the other keys, in messages per second.
    throughput: f64,
    spilled_bytes: u64,
    drain: Duration,
}

fn main() {
    // `cargo test` runs benchmarks once, to see that they work.
    let once = !std::env::args().any(|argument| argument == "--bench");
    let each = if once { 5_000 } else { 2_500_000 };
    println!(
        "CPU per call | control msg/s | stuck msg/s | ratio | spilled MiB | drain s | peak RSS MiB"
    );
    let chosen: Vec<u64> = std::env::args().filter_map(|argument| argument.parse().ok()).collect();
    for work in if chosen.is_empty() { vec![0, 2, 10] } else { chosen } {
        let work = Duration::from_micros(work);
        let [control, stuck] = [false, true].map(|is_stuck| run(each, work, is_stuck));
        println!(
            "{work:12?} | {:13.0} | {:11.0} | {:5.2} | {:11} | {:7.1} | {:12}",
            control.throughput,
            stuck.throughput,
            stuck.throughput / control.throughput,
            stuck.spilled_bytes >> 20,
            stuck.drain.as_secs_f64(),
            benches::Usage::own().peak().unwrap_or(0) >> 20,
        );
    }
}

fn run(each: u64, work: Duration, is_stuck: bool) -> Run {
    let keys: Vec<Bytes> = (0..1_000).map(|n| Bytes::from(format!("key-{n}"))).collect();
    let topic = MemoryTopic::generate("stuck", QUEUES, each, move |queue, offset| {
        let at = usize::try_from(offset.get()).expect("it is small");
        let key = if at.is_multiple_of(10) { 0 } else { at % 999 + 1 };
        Message::new(queue, offset).with_key(keys[key].clone()).with_payload(vec![1; 1_000])
    });
    let hangs = Arc::new(AtomicBool::new(is_stuck));
    let (flag, next) = (Arc::clone(&hangs), [const { AtomicU64::new(0) }; QUEUES as usize]);
    let listener = listen::each(move |message: &Message, _| {
        if message.key() == Some(b"key-0") {
            while flag.load(Ordering::Relaxed) {
                thread::sleep(POLL);
            }
            let expected = next[message.queue().index() as usize].fetch_add(10, Ordering::Relaxed);
            if message.offset().get() != expected {
                return Ok(Outcome::Stop("out of order".to_owned()));
            }
        }
        let start = Instant::now();
        while start.elapsed() < work {}
        Ok(Outcome::Done)
    });
    let directory = tempfile::tempdir().expect("a temporary directory");
    let builder = Consumer::builder(KafkaMetadata.on(topic.source()));
    let consumer = builder.spill(directory.path(), 2 << 30).start(listener).expect("valid options");
    let time_until = |messages| {
        let start = Instant::now();
        while consumer.metrics().succeeded < messages {
            assert!(start.elapsed().as_secs() < 600, "{}", consumer.health());
            thread::sleep(POLL);
        }
        start.elapsed()
    };
    let (all, others) = (topic.messages(), topic.messages() / 10 * 9);
    let throughput = others as f64 / time_until(if is_stuck { others } else { all }).as_secs_f64();
    let spilled_bytes = consumer.metrics().spilled_bytes;
    hangs.store(false, Ordering::Relaxed);
    let drain = time_until(all);
    consumer.stop(Duration::from_secs(30)).expect("it stops");
    Run { throughput, spilled_bytes, drain }
}
