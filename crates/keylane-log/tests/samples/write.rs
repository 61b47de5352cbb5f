//! Writes the sample that `tests/it/formats.rs` reads. Copy this file to `crates/keylane-log/examples`
//! of the release, and run `cargo run -p keylane-log --example write FOLDER`.
//!
//! `history-1` was written by release 1, and `history-2` by release 2. `repaired-3` was written by
//! release 3; then a byte of "payload 13" in its segment was changed, `keylane log repair` was run, the
//! log was opened once more, and the file `reserve` was removed.

use std::time::Duration;

use keylane_log::{Log, Record};
use keylane_source::{Commit, FetchLimits, QueueId, Source, Watermark};

fn commit(log: &Log, group: &str, queue: u32, offset: u64, metadata: &str) {
    let (mut source, mut events) = (log.source("orders", group).unwrap(), Vec::new());
    source.poll(FetchLimits { messages: 1, bytes: 1 }, Duration::ZERO, &mut events).unwrap();
    let (queue, watermark) = (QueueId::new("orders", queue), Watermark::new(offset).unwrap());
    source.commit(Commit { queue, watermark, metadata: metadata.into(), tag: Default::default() });
    source.close(Duration::from_secs(60), &mut events).unwrap();
}

fn main() {
    let folder = std::env::args().nth(1).unwrap();
    let log = Log::open(&folder).unwrap();
    log.create_topic("orders", 1).unwrap();
    log.producer("orders").unwrap().send(&Record::new().with_payload("deleted")).unwrap();
    log.delete_topic("orders").unwrap();
    log.create_topic("orders", 3).unwrap();
    log.create_topic("empty ü", 2).unwrap();
    log.create_topic("bare", 1).unwrap();
    let producer = log.producer("orders").unwrap();
    let mut batch = producer.batch();
    for n in 0..36_u32 {
        let (key, payload) = (format!("key {n}"), format!("payload {n}"));
        let headers = [(&b"trace"[..], Some(key.as_bytes())), (&b"flag"[..], None)];
        let record = Record::new().with_key(&key).with_payload(&payload).with_headers(&headers);
        batch.push(&record.with_timestamp_ms(1000 + i64::from(n)).to_queue(n % 3)).unwrap();
        if n % 12 == 11 {
            producer.append(&mut batch).unwrap();
        }
    }
    for record in [Record::new(), Record::new().with_key("").with_payload(&[7; 2000])] {
        log.producer("bare").unwrap().send(&record).unwrap();
    }
    commit(&log, "billing", 0, 4, "note");
    commit(&log, "billing", 2, 12, "");
    log.trim("orders").unwrap();
    commit(&log, "audit", 1, 7, "");
    drop(log.source("bare", "idle").unwrap());
    drop((log, producer, batch));
    // Reopening trims the preallocated journal of format 1.
    drop(Log::open(&folder).unwrap());
}
