//! The log on a disk that fails, fills up, and loses what was not forced to it (`disk/memory.rs`).

mod damage;
mod faults;
mod model;
mod recovery;
mod repair;
mod threads;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use keylane_source::{FetchLimits, QueueId, SeekTo, Source, SourceEvent};

use crate::disk::memory::Memory;
use crate::{Error, Fsync, Log, Options, Record, open};

const LIMITS: FetchLimits = FetchLimits { messages: 1000, bytes: 1 << 20 };
/// Nothing is forced to the disk but when a test says so.
const RARELY: Fsync = Fsync::Interval(Duration::from_secs(3600));
const BOOT: [u8; 16] = [1; 16];
const NEXT_BOOT: [u8; 16] = [2; 16];

/// Small segments, so that there are many.
fn options(fsync: Fsync) -> Options {
    Options { segment_bytes: 16 << 10, ..Options::new().fsync(fsync) }
}

fn open_on(disk: &Memory, boot: [u8; 16], options: &Options) -> Result<Log, Error> {
    Log::start(open::open_on(Arc::new(disk.clone()), boot, Path::new("memory"), options)?)
}

fn send(log: &Log, queue: u32, payload: &str) -> Result<u64, Error> {
    let record = Record::new().with_payload(payload).to_queue(queue);
    Ok(log.producer("t")?.send(&record)?.1.get())
}

/// Where a queue of topic "t" begins, and its payloads.
fn read(log: &Log, queue: u32) -> (u64, Vec<String>) {
    let begin = log.topic("t").unwrap().queues[queue as usize].begin.get();
    (begin, records(log, queue).into_values().collect())
}

/// The payloads of a queue of topic "t", from its begin to its end, by offset.
fn records(log: &Log, queue: u32) -> BTreeMap<u64, String> {
    let bounds = log.topic("t").unwrap().queues[queue as usize];
    let (mut position, mut records) = (bounds.begin, BTreeMap::new());
    let mut source = log.source("t", "reader").unwrap();
    let mut events = Vec::new();
    source.poll(LIMITS, Duration::ZERO, &mut events).unwrap();
    source.seek(QueueId::new("t", queue), SeekTo::Earliest);
    while position < bounds.end {
        events.clear();
        source.poll(LIMITS, Duration::ZERO, &mut events).unwrap();
        for event in &events {
            match event {
                SourceEvent::Fetched(fetch) => {
                    position = fetch.position;
                    records.extend(fetch.messages.iter().map(|one| {
                        let payload = String::from_utf8(one.payload().unwrap().to_vec());
                        (one.offset().get(), payload.unwrap())
                    }));
                }
                SourceEvent::End { .. } => {}
                other => panic!("{other:?}"),
            }
        }
    }
    drop(source);
    log.forget_group("t", "reader").unwrap();
    records
}
