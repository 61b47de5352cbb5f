//! G7: a slow or hung call blocks only its key and one thread.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use keylane::{BatchOutcome, Consumer, Event, Message, Outcome, listen};
use keylane_harness::memory::MemoryTopic;
use parking_lot::Mutex;

use crate::support::{Latch, MS, Rig, eventually, q};

/// A hash function that maps every key to the first shard.
fn one_shard(_key: &[u8]) -> u64 {
    0
}

#[test]
fn what_waits_behind_a_call_is_handled_by_other_threads() {
    let rig = Rig::with_queues(1);
    let latch = Latch::new();
    let listener = rig.passing(&latch, |message| message.offset().get() == 0);
    let keys = |n: u32| if n == 0 || n == 50 { "slow".to_owned() } else { n.to_string() };
    rig.produce_all(q(0), (0..100).map(keys));
    let consumer = rig.builder().shards(2).hasher(one_shard).start(listener).unwrap();
    eventually("all other keys are handled", || consumer.metrics().succeeded == 98);
    let metrics = consumer.metrics();
    assert_eq!((metrics.in_flight, metrics.shards[0].running), (2, 1));
    let holding = consumer.holding();
    assert_eq!(holding.iter().map(|held| held.offset.get()).collect::<Vec<_>>(), [0]);
    latch.open();
    rig.wait_for_commit(q(0), 100);
    rig.stop(&consumer);
}

/// Fast messages share a call, so the thread has already taken several when one of them hangs.
#[test]
fn a_message_that_hangs_among_quick_ones_holds_none_of_them() {
    let rig = Rig::with_queues(1);
    let latch = Latch::new();
    let listener = rig.passing(&latch, |message| message.offset().get() == 5_010);
    rig.produce_all(q(0), (0..10_000).map(|n| n.to_string()));
    let consumer = rig.builder().shards(2).hasher(one_shard).start(listener).unwrap();
    eventually("all others are handled", || consumer.metrics().succeeded == 9_999);
    let holding = consumer.holding();
    assert_eq!(holding.iter().map(|held| held.offset.get()).collect::<Vec<_>>(), [5_010]);
    latch.open();
    rig.wait_for_commit(q(0), 10_000);
    rig.stop(&consumer);
}

#[test]
fn batches_are_handled_beside_one_that_does_not_return() {
    let rig = Rig::with_queues(1);
    let (latch, calls) = (Latch::new(), AtomicUsize::new(0));
    let passes = latch.clone();
    let listener = rig.batches(move |_| {
        if calls.fetch_add(1, Ordering::Relaxed) == 0 {
            passes.pass();
        }
        Ok(BatchOutcome::Done)
    });
    rig.produce_all(q(0), (0..100).map(|n| n.to_string()));
    let builder = rig.builder().shards(2).hasher(one_shard).batch_max(5);
    let consumer = builder.start(listener).unwrap();
    eventually("all others are handled", || consumer.metrics().succeeded >= 95);
    latch.open();
    rig.wait_for_commit(q(0), 100);
    rig.stop(&consumer);
}

#[test]
fn each_call_that_does_not_return_is_reported() {
    let rig = Rig::with_queues(1);
    let latch = Latch::new();
    let listener = rig.passing(&latch, |message| message.offset().get() < 2);
    rig.produce_all(q(0), (0..10).map(|n| n.to_string()));
    let builder = rig.builder().shards(3).hasher(one_shard).stall_after(20 * MS);
    let consumer = builder.start(listener).unwrap();
    for stuck in 0..2 {
        let is_it =
            |event: &Event| matches!(event, Event::Stalled { offset, .. } if offset.get() == stuck);
        rig.events.wait_for("its stall", is_it);
    }
    latch.open();
    rig.wait_for_commit(q(0), 10);
    rig.stop(&consumer);
}

/// A fetch buffer that counts how many of its kind are alive.
struct Buffer(Vec<u8>, Arc<AtomicUsize>);

impl Buffer {
    fn counted(counted: &Arc<AtomicUsize>) -> Bytes {
        counted.fetch_add(1, Ordering::SeqCst);
        Bytes::from_owner(Self(b"01".to_vec(), Arc::clone(counted)))
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        self.1.fetch_sub(1, Ordering::SeqCst);
    }
}

#[test]
fn what_waits_for_a_call_keeps_its_fetch_out_of_memory() {
    for is_pinned in [false, true] {
        let in_memory = Arc::<AtomicUsize>::default();
        let buffer = Mutex::new(Buffer::counted(&in_memory));
        let counted = Arc::clone(&in_memory);
        // One message of each buffer belongs to the first shard, and waits.
        let topic = MemoryTopic::generate("buffers", 1, 20_000, move |queue, offset| {
            let mut buffer = buffer.lock();
            let nth = offset.get() % 100;
            if nth == 0 {
                *buffer = Buffer::counted(&counted);
            }
            let key = if nth == 0 { buffer.slice(..1) } else { buffer.slice(1..) };
            Message::new(queue, offset).with_key(key)
        });
        let latch = Latch::new();
        let passes = latch.clone();
        let consumer = Consumer::builder(topic.source())
            .shards(2)
            .pin_shards(is_pinned)
            .hasher(|key| u64::from(key == b"1"))
            .stall_after(20 * MS)
            .start(listen::each(move |message, _| {
                if message.offset().get() == 0 {
                    passes.pass();
                }
                Ok(Outcome::Done)
            }))
            .unwrap();
        eventually("all others are handled", || consumer.metrics().succeeded == 19_800);
        // Only the buffer of the running message and the last buffer remain.
        eventually("two buffers are left", || in_memory.load(Ordering::SeqCst) <= 2);
        latch.open();
        eventually("everything is committed", || topic.is_committed());
        consumer.stop(1_000 * MS).unwrap();
    }
}

#[test]
fn what_waits_for_budget_keeps_its_fetch_out_of_memory() {
    let in_memory = Arc::<AtomicUsize>::default();
    let buffer = Mutex::new(Buffer::counted(&in_memory));
    let counted = Arc::clone(&in_memory);
    // One fetch brings all messages, in three buffers.
    let topic = MemoryTopic::generate("backlog", 1, 300, move |queue, offset| {
        let mut buffer = buffer.lock();
        if offset.get() % 100 == 0 {
            *buffer = Buffer::counted(&counted);
        }
        Message::new(queue, offset).with_key(buffer.slice(..1))
    });
    let latch = Latch::new();
    let passes = latch.clone();
    let consumer = Consumer::builder(topic.source())
        .in_flight_max(1)
        .stall_after(20 * MS)
        .start(listen::each(move |_, _| {
            passes.pass();
            Ok(Outcome::Done)
        }))
        .unwrap();
    latch.wait_for_arrivals(1);
    // Only the buffer of the running message and the last one, which the topic holds, remain.
    eventually("two buffers are left", || in_memory.load(Ordering::SeqCst) == 2);
    assert_eq!(consumer.metrics().backlog, 299);
    latch.open();
    eventually("everything is committed", || topic.is_committed());
    consumer.stop(1_000 * MS).unwrap();
}
