//! Writes the messages: a backlog before a run, or live traffic during it.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use keylane_rocketmq::{Client, Outgoing};
use keylane_source::QueueId;

use super::case::CALL;
use crate::outcome::Ended;
use crate::peers::rocketmq::{BATCH, KEYS, failed, wait_until_indexed, with_properties};
use crate::peers::timed::{Timed, now_us};

pub(super) const BODY_BYTES: usize = 200;
/// The tag that clients subscribe to in a filtered topic.
pub(super) const SELECTED: &str = "selected";
/// Live messages per second.
pub(super) const LIVE_RATE: u32 = 5_000;
/// Live messages per request. Single sends would use much of the CPU that the consumer needs.
const LIVE_BATCH: u32 = 10;

/// Writes until each queue has this many *selected* messages, which have the subscribed tag. On
/// average, the share of selected messages is 1 / `one_in`.
///
/// The body of a selected message starts with its index among the selected messages of its queue.
pub(super) fn write_backlog(
    client: &Client,
    queues: &[QueueId],
    per_queue: u64,
    one_in: u64,
) -> Ended {
    for &queue in queues {
        let mut selected = 0;
        let mut offset = 0;
        while selected < per_queue {
            let mut batch = Vec::with_capacity(BATCH);
            while batch.len() < BATCH && selected < per_queue {
                let is_selected = draw("tag", queue, offset).is_multiple_of(one_in);
                let tag = if is_selected { SELECTED } else { "other" };
                batch.push(message(queue, offset, &selected.to_be_bytes()).tag(tag));
                selected += u64::from(is_selected);
                offset += 1;
            }
            client.send_batch(queue, &batch).map_err(failed("send"))?;
        }
        wait_until_indexed(client, queue, offset)?;
    }
    Ok(())
}

/// Sends messages at [`LIVE_RATE`] until `is_over` signals the end. After the `warm_up` period,
/// each message's wait is measured from its scheduled send time.
pub(super) fn write_live(
    client: &Client,
    queue: QueueId,
    warm_up: Duration,
    is_over: &AtomicBool,
) -> Ended {
    let interval = Duration::from_secs(1) / LIVE_RATE * LIVE_BATCH;
    let start = Instant::now();
    let start_us = now_us();
    let mut sent = 0;
    let mut due = Duration::ZERO;
    while !is_over.load(Ordering::Relaxed) {
        thread::sleep(due.saturating_sub(start.elapsed()));
        let mut batch = Vec::new();
        // After a slow request, the next request carries all messages that have become due
        // meanwhile.
        while due <= start.elapsed() && batch.len() < BATCH {
            let due_us = start_us + u64::try_from(due.as_micros()).unwrap_or_default();
            let text = Timed { due_us, work: CALL, counts: due >= warm_up }.text();
            for _ in 0..LIVE_BATCH {
                batch.push(message(queue, sent, text.as_bytes()));
                sent += 1;
            }
            due += interval;
        }
        client.send_batch(queue, &batch).map_err(failed("send"))?;
    }
    Ok(())
}

fn message(queue: QueueId, offset: u64, prefix: &[u8]) -> Outgoing {
    let mut body = prefix.to_vec();
    body.resize(BODY_BYTES, b' ');
    let key = format!("key-{}", draw("key", queue, offset) % u64::from(KEYS));
    with_properties(Outgoing::new(body), &key, queue, offset)
}

/// A pseudo-random number that is the same in every run.
fn draw(purpose: &str, queue: QueueId, offset: u64) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one((purpose, queue.index(), offset))
}
