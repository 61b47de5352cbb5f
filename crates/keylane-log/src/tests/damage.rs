//! Deletes, truncates and corrupts every file of a log in many places. Damage must be reported, and
//! must not affect any other data.

use std::collections::BTreeMap;
use std::time::Duration;

use keylane_source::{Commit, CommitTag, QueueId, SeekTo, Source, SourceEvent, Watermark};

use super::{BOOT, LIMITS, RARELY, open_on, options};
use crate::disk::Disk;
use crate::disk::memory::Memory;
use crate::{Error, GroupInfo, Log, Record};

const TOPICS: [(&str, u32); 2] = [("t", 2), ("u", 1)];

/// The content of a log: payloads by queue and offset, and groups by topic.
#[derive(Debug, PartialEq)]
struct Content {
    records: BTreeMap<QueueId, BTreeMap<u64, Vec<u8>>>,
    groups: BTreeMap<String, Vec<GroupInfo>>,
}

/// Builds a trimmed log with three queues over several segments, and a group that has committed.
fn build() -> Memory {
    let disk = Memory::new();
    let log = open_on(&disk, BOOT, &options(RARELY)).unwrap();
    TOPICS.iter().for_each(|(topic, queues)| log.create_topic(topic, *queues).unwrap());
    for round in 0..14_u32 {
        for (topic, queues) in TOPICS {
            let producer = log.producer(topic).unwrap();
            let mut batch = producer.batch();
            for n in 0..20 {
                let payload = format!("{topic} {round} {n:0width$}", width = 100);
                let record = Record::new().with_payload(&payload).to_queue(n % queues);
                batch.push(&record).unwrap();
            }
            producer.append(&mut batch).unwrap();
        }
        if round == 2 {
            drop(log.source("t", "g").unwrap());
            commit(&log, 25);
            log.trim("t").unwrap();
        }
    }
    commit(&log, 26);
    drop(log);
    disk
}

fn commit(log: &Log, at: u64) {
    let (core, tag) = (log.core(), CommitTag::default());
    let topic = core.topic("t").unwrap();
    let (queue, watermark) = (QueueId::new("t", 0), Watermark::new(at).unwrap());
    let commit = Commit::new(queue, watermark, "note".into(), tag);
    core.write_commits(std::iter::once((&*topic, "g", &commit))).unwrap();
}

/// Reads all readable records and groups. The caller has already skipped the damaged ranges.
fn content(log: &Log) -> Content {
    let mut content = Content { records: BTreeMap::new(), groups: BTreeMap::new() };
    for topic in log.topics() {
        let mut groups = log.groups(&topic.name).unwrap();
        // Ignore lag, because skipping damaged records reduces it.
        groups.iter_mut().flat_map(|group| &mut group.queues).for_each(|queue| queue.lag = 0);
        content.groups.insert(topic.name.clone(), groups);
        let mut source = log.source(&topic.name, "reader").unwrap();
        let mut events = Vec::new();
        source.poll(LIMITS, Duration::ZERO, &mut events).unwrap();
        for queue in &topic.queues {
            content.records.insert(queue.queue, BTreeMap::new());
            source.seek(queue.queue, SeekTo::Earliest);
        }
        events.clear();
        while source.poll(LIMITS, Duration::ZERO, &mut events).is_ok() && !events.is_empty() {
            for event in events.drain(..) {
                match event {
                    SourceEvent::Fetched(fetch) => {
                        let records = fetch.messages.iter();
                        let records = records
                            .map(|one| (one.offset().get(), one.payload().unwrap().to_vec()));
                        content.records.get_mut(&fetch.queue).unwrap().extend(records);
                    }
                    SourceEvent::End { .. } => {}
                    other => panic!("{other:?}"),
                }
            }
        }
    }
    content
}

/// Opens a damaged log, skips its unreadable ranges, and compares the rest with `whole`. Returns
/// the number of damaged queues.
fn compare(disk: &Memory, whole: &Content, what: &str) -> Result<usize, Error> {
    let log = open_on(disk, BOOT, &options(RARELY))?;
    let damages = log.check().unwrap();
    let given_up: usize =
        log.topics().iter().map(|t| log.skip_damage(&t.name).unwrap().len()).sum();
    assert_eq!(damages.len(), given_up, "{what}");
    assert!(log.check().unwrap().is_empty(), "{what}: still damaged");
    let found = content(&log);
    assert_eq!(found.groups, whole.groups, "{what}");
    for (queue, whole) in &whole.records {
        let mut left = whole.clone();
        for damage in damages.iter().filter(|damage| damage.queue == *queue) {
            assert!(damage.error.is_damaged() && damage.from < damage.to, "{what}: {damage:?}");
            left.retain(|at, _| *at < damage.from.get() || *at >= damage.to.get());
        }
        assert_eq!(found.records[queue], left, "{what}: {queue}");
    }
    Ok(damages.len())
}

#[test]
#[ignore = "long: cargo xtask ci --only scenarios"]
fn a_flipped_bit_costs_its_block_at_most() {
    let disk = build();
    let whole = content(&open_on(&disk.killed(), BOOT, &options(RARELY)).unwrap());
    let names = disk.list().unwrap();
    assert!(names.iter().filter(|name| name.starts_with("segment-")).count() > 2, "{names:?}");
    let mut damages = 0;
    for name in names.iter().filter(|name| name.starts_with("segment-") || name.contains("dex")) {
        let length = usize::try_from(disk.open(name).unwrap().length().unwrap()).unwrap();
        // The prime stride eventually hits every part of a frame.
        for at in (0..length).step_by(61) {
            let flipped = disk.killed();
            flipped.damage(name, |bytes| bytes[at] ^= 1 << (at % 8));
            let what = format!("bit {} of byte {at} of {name}", at % 8);
            let damaged = compare(&flipped, &whole, &what).unwrap();
            assert!(damaged <= 1, "{what}: {damaged} blocks");
            damages += damaged;
        }
    }
    assert!(damages > 100, "only {damages} were noticed");
}

#[test]
fn a_file_that_is_cut_or_gone_is_an_error_or_costs_what_was_in_it() {
    let disk = build();
    let whole = content(&open_on(&disk.killed(), BOOT, &options(RARELY)).unwrap());
    let names = disk.list().unwrap();
    let newest = names.iter().rfind(|name| name.starts_with("segment-")).unwrap();
    for name in &names {
        let length = usize::try_from(disk.open(name).unwrap().length().unwrap()).unwrap();
        for to in [None, Some(0), Some(length / 2), Some(length - 1)] {
            let damaged = disk.killed();
            match to {
                None => damaged.remove(name).unwrap(),
                Some(to) => damaged.damage(name, |bytes| bytes.truncate(to)),
            }
            let what = format!("{name} cut to {to:?} of {length}");
            let must_refuse = name == newest || name == "manifest";
            // Open twice, to check that a failed open does not modify the log so that the next
            // succeeds.
            for _ in 0..2 {
                match compare(&damaged.killed(), &whole, &what) {
                    Err(error) => assert!(error.is_damaged() && must_refuse, "{what}: {error}"),
                    Ok(_) => assert!(!must_refuse, "{what}: opened"),
                }
            }
        }
    }
}

#[test]
fn a_log_that_is_refused_opens_without_what_is_damaged() {
    let disk = build();
    let whole = content(&open_on(&disk.killed(), BOOT, &options(RARELY)).unwrap());
    let names = disk.list().unwrap();
    let newest = names.iter().rfind(|name| name.starts_with("segment-")).unwrap();
    // Zero a page in the middle, which destroys both the front and the back of some frames.
    disk.damage(newest, |bytes| {
        let middle = bytes.len() / 2;
        bytes[middle..middle + 4096].fill(0);
    });
    let error = open_on(&disk, BOOT, &options(RARELY)).unwrap_err();
    assert!(error.is_damaged() && error.to_string().contains("keylane log repair"), "{error}");
    let log = open_on(&disk, BOOT, &options(RARELY).repair(true)).unwrap();
    TOPICS.iter().for_each(|(topic, _)| drop(log.skip_damage(topic).unwrap()));
    let (lost, mut left) = (&log.recovery().unwrap().lost, whole.records);
    assert!(!lost.is_empty());
    for lost in lost {
        let offsets = lost.from.get()..lost.to.get();
        left.get_mut(&lost.queue).unwrap().retain(|at, _| !offsets.contains(at));
    }
    assert_eq!(content(&log).records, left);
    drop(log);
    open_on(&disk, BOOT, &options(RARELY)).unwrap().verify().unwrap();
}
