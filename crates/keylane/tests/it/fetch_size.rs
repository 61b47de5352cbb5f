//! The default size of a fetch grows only if many fast workers read few queues.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

use keylane::source::{Message, SourceEvent};
use keylane::{Consumer, ConsumerBuilder, Mode, Outcome, listen};
use keylane_harness::memory::MemoryTopic;
use keylane_testkit::tap::Tap;

use crate::support::{Latch, PATIENCE, eventually};

const MESSAGES: u64 = 20_000;

/// Records the size of the largest fetch.
#[derive(Clone, Default)]
struct Largest(Arc<AtomicUsize>);

impl Tap for Largest {
    fn event(&mut self, event: &SourceEvent) {
        if let SourceEvent::Fetched(fetch) = event {
            self.0.fetch_max(fetch.messages.len(), SeqCst);
        }
    }
}

fn backlog(queues: u32, largest: &Largest) -> (MemoryTopic, ConsumerBuilder) {
    let topic = MemoryTopic::generate("t", queues, MESSAGES, |queue, offset| {
        Message::new(queue, offset).with_key(format!("{queue}/{offset}"))
    });
    let builder = Consumer::builder(largest.clone().on(topic.source())).shards(64);
    (topic, builder)
}

/// Returns the largest fetch once the queues are paused behind calls that hang.
fn largest_fetch(queues: u32, configure: fn(ConsumerBuilder) -> ConsumerBuilder) -> usize {
    let largest = Largest::default();
    let latch = Latch::new();
    let release = latch.clone();
    let listener = listen::each(move |_, _| {
        release.pass();
        Ok(Outcome::Done)
    });
    let consumer = configure(backlog(queues, &largest).1).start(listener).unwrap();
    eventually("backpressure", || consumer.metrics().queues.iter().any(|queue| queue.paused));
    let size = largest.0.load(SeqCst);
    latch.open();
    consumer.stop(PATIENCE).unwrap();
    size
}

#[test]
fn a_fetch_grows_with_the_throughput_of_many_workers() {
    let largest = Largest::default();
    let (topic, builder) = backlog(1, &largest);
    let consumer = builder.start(listen::each(|_, _| Ok(Outcome::Done))).unwrap();
    eventually("the end", || topic.is_committed());
    consumer.stop(PATIENCE).unwrap();
    assert_eq!(largest.0.load(SeqCst), 64 * 16);
}

#[test]
fn queue_locked_mode_keeps_the_small_fetch() {
    let largest = Largest::default();
    let topic = MemoryTopic::generate("t", 1, 2_000, Message::new);
    let builder = Consumer::in_mode(Mode::QueueLocked, largest.clone().on(topic.source()));
    let consumer = builder.shards(64).start(listen::each(|_, _| Ok(Outcome::Done))).unwrap();
    eventually("the end", || topic.is_committed());
    consumer.stop(PATIENCE).unwrap();
    assert_eq!(largest.0.load(SeqCst), 512);
}

#[test]
fn a_slow_listener_keeps_the_small_fetch() {
    assert_eq!(largest_fetch(1, |builder| builder), 512);
}

#[test]
fn a_large_window_grows_no_fetch_that_workers_cannot_use() {
    fn wide(builder: ConsumerBuilder) -> ConsumerBuilder {
        builder.in_flight_max(8_000)
    }
    assert_eq!(largest_fetch(1, wide), 1_024);
    assert_eq!(largest_fetch(8, wide), 512);
    assert_eq!(largest_fetch(1, |builder| wide(builder).shards(32)), 512);
    assert_eq!(largest_fetch(1, |builder| wide(builder).queue_in_flight_max(100)), 512);
    assert_eq!(largest_fetch(1, |builder| wide(builder).fetch_max(600)), 600);
}
