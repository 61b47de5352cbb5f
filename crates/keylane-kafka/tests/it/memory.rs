//! What librdkafka and the source fetch ahead is bounded for all partitions together. Measured in a
//! process of its own, on a real broker.

use std::collections::HashSet;
use std::process::Command;
use std::time::Duration;

use keylane_kafka::{KafkaProducer, KafkaSource, Record};
use keylane_source::{SeekTo, Source};

use crate::member::{Member, position};
use crate::real_broker::Broker;

const CHILD: &str = "KEYLANE_KAFKA_MEMORY";
const FETCHER: &str = "KEYLANE_KAFKA_FETCHER";
const PARTITIONS: u32 = 48;
const MESSAGES: u32 = 40_000;
/// Three times what it takes; a queue of its own for each paused partition takes 800 MiB.
const MIB_MAX: u64 = 400;

#[test]
fn paused_partitions_fetch_no_more_the_more_there_are() {
    let Some(broker) = Broker::with_topic("memory", 1 + PARTITIONS.cast_signed(), &[]) else {
        return;
    };
    let producer = broker.producer();
    for partition in 0..PARTITIONS {
        for _ in 0..MESSAGES {
            let record = Record::to(&broker.topic).partition(partition).payload(&[7; 100]);
            producer.send(record).unwrap();
        }
    }
    producer.flush(Duration::from_secs(60)).unwrap();
    let child = Command::new(std::env::current_exe().unwrap())
        .args(["memory::a_reader_that_is_full", "--exact", "--nocapture"])
        .env(CHILD, &broker.topic)
        .output()
        .unwrap();
    let printed = String::from_utf8_lossy(&child.stdout);
    assert!(child.status.success(), "{printed}{}", String::from_utf8_lossy(&child.stderr));
    println!("{printed}");
}

/// Not a test of its own: every queue is paused once it has brought something, but for one that has
/// nothing, and keeps the source reading.
#[test]
fn a_reader_that_is_full() {
    let (Ok(topic), Ok(servers)) = (std::env::var(CHILD), std::env::var("KEYLANE_KAFKA")) else {
        return;
    };
    let before = resident_mib();
    let mut member = Member::new(
        KafkaSource::builder(servers, format!("g{}", std::process::id())).subscribe([&topic]),
    );
    let mut paused = HashSet::new();
    let (mut resident, mut steady) = (0, 0);
    while steady < 20 {
        member.poll(Duration::from_millis(100));
        let brought = member.messages.iter().filter(|(_, messages)| !messages.is_empty());
        let new = brought.filter(|(queue, _)| paused.insert(**queue));
        new.for_each(|(queue, _)| member.source.pause(*queue));
        let now = resident_mib();
        let full = paused.len() == PARTITIONS as usize && now <= resident;
        (steady, resident) = (if full { steady + 1 } else { 0 }, now.max(resident));
    }
    println!("{PARTITIONS} paused partitions: {} MiB", resident - before);
    assert!(resident - before <= MIB_MAX, "{} MiB", resident - before);
}

#[test]
fn a_compressed_backlog_takes_less_memory_with_a_lower_fetch_size() {
    let Some(broker) = Broker::with_topic("compressed", 24, &[]) else { return };
    let producer = KafkaProducer::builder(&broker.servers).set("compression.type", "zstd");
    let producer = producer.set("linger.ms", "200").build().unwrap();
    for n in 0..480_000_u32 {
        let payload = format!(
            r#"{{"order":{n},"hash":{},"note":"{:200}"}}"#,
            n.wrapping_mul(2_654_435_761),
            ""
        );
        let record = Record::to(&broker.topic).partition(n % 24).payload(payload.as_bytes());
        producer.send(record).unwrap();
    }
    producer.flush(Duration::from_secs(60)).unwrap();
    let [small, default] = ["2097152", ""].map(|size| {
        let child = Command::new(std::env::current_exe().unwrap())
            .args(["memory::a_reader_that_stops", "--exact", "--nocapture"])
            .env(FETCHER, format!("{} {size}", broker.topic))
            .output()
            .unwrap();
        let printed = String::from_utf8_lossy(&child.stdout);
        let mib =
            printed.split_once("MiB: ").and_then(|(_, rest)| rest.lines().next()?.parse().ok());
        mib.unwrap_or_else(|| panic!("{printed}{}", String::from_utf8_lossy(&child.stderr)))
    });
    let (small, default): (u64, u64) = (small, default);
    println!("{default} MiB, and {small} MiB with fetches of 2 MiB");
    assert!(small * 4 < default * 3, "{small} MiB against {default} MiB");
}

/// Not a test of its own: it reads once, and prints its memory when prefetching has stopped.
#[test]
fn a_reader_that_stops() {
    let (Ok(spec), Ok(servers)) = (std::env::var(FETCHER), std::env::var("KEYLANE_KAFKA")) else {
        return;
    };
    let (topic, size) = spec.split_once(' ').unwrap();
    let source = KafkaSource::builder(servers, "g").assign((0..24).map(|index| (topic, index)));
    let source = if size.is_empty() { source } else { source.set("fetch.max.bytes", size) };
    let mut member = Member::new(source);
    member.starts = false;
    member.until("all are assigned", |m| m.owned.len() == 24);
    member.owned.keys().for_each(|queue| member.source.seek(*queue, SeekTo::Position(position(0))));
    member.until("a fetch arrives", |m| m.count() > 0);
    let (mut resident, mut steady) = (0, 0);
    while steady < 30 {
        std::thread::sleep(Duration::from_millis(100));
        let now = resident_mib();
        (steady, resident) = (if now <= resident { steady + 1 } else { 0 }, now.max(resident));
    }
    println!("MiB: {resident}");
}

fn resident_mib() -> u64 {
    benches::Usage::own().resident().unwrap_or(0) >> 20
}
