//! Prefetching by librdkafka and the source is bounded across all partitions. Memory is measured in
//! a separate process, on a real broker.

use std::collections::HashSet;
use std::hash::{BuildHasher, RandomState};
use std::io::{BufRead, BufReader};
use std::process::{Command, Stdio};
use std::sync::Once;
use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use keylane::{Consumer, Message, Outcome, listen};
use keylane_kafka::{KafkaProducer, KafkaSource, Record};
use keylane_source::Source;
use rdkafka::ClientConfig;
use rdkafka::producer::{BaseProducer, BaseRecord, Producer};

use crate::engine::{is_deep, until};
use crate::member::Member;
use crate::real_broker::Broker;

const CHILD: &str = "KEYLANE_KAFKA_MEMORY";
const FETCHER: &str = "KEYLANE_KAFKA_FETCHER";
const WAITER: &str = "KEYLANE_KAFKA_WAITER";
const READY: &str = "waiting for the commit";
const LONG: Duration = Duration::from_secs(60);
/// The messages of the large transaction.
const BURST: u64 = 64_000;
const PARTITIONS: u32 = 48;
const MESSAGES: u32 = 40_000;
/// The messages in each partition of the compressed topic.
const COMPRESSED: u32 = 2_000;
/// Three times the actual use. With a separate librdkafka queue per paused partition, it would be
/// 800 MiB.
const MIB_MAX: u64 = 400;

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn paused_partitions_fetch_no_more_the_more_there_are() {
    let broker = Broker::with_topic("memory", 1 + PARTITIONS.cast_signed(), &[]);
    let producer = broker.producer();
    let sent = producer.send_all(|bulk| {
        for partition in 0..PARTITIONS {
            for _ in 0..MESSAGES {
                let record = Record::to(&broker.topic).partition(partition).payload(&[7; 100]);
                bulk.push(record)?;
            }
        }
        Ok(())
    });
    sent.unwrap();
    let child = Command::new(std::env::current_exe().unwrap())
        .args(["memory::a_reader_that_is_full", "--exact", "--nocapture"])
        .env(CHILD, &broker.topic)
        .output()
        .unwrap();
    let printed = String::from_utf8_lossy(&child.stdout);
    assert!(child.status.success(), "{printed}{}", String::from_utf8_lossy(&child.stderr));
    println!("{printed}");
}

/// Not a test: a child process that pauses each partition after its first messages. One empty
/// partition stays unpaused, and keeps the source reading.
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

/// One response with all partitions would expand to the whole topic, 370 MiB.
#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn a_compressed_backlog_is_read_whole_in_bounded_memory() {
    let broker = Broker::with_topic("compressed", 16, &[]);
    let producer = KafkaProducer::builder(&broker.servers).set("compression.type", "lz4");
    let producer = producer.set("linger.ms", "200").build().unwrap();
    let sent = producer.send_all(|bulk| {
        for n in 0..16 * COMPRESSED {
            let record = Record::to(&broker.topic).partition(n / COMPRESSED);
            bulk.push(record.payload(&[7; 12_000]))?;
        }
        Ok(())
    });
    sent.unwrap();
    let child = Command::new(std::env::current_exe().unwrap())
        .args(["memory::a_consumer_that_starts_late", "--exact", "--nocapture"])
        .env(FETCHER, &broker.topic)
        .output()
        .unwrap();
    assert!(child.status.success(), "{}", String::from_utf8_lossy(&child.stderr));
    println!("{}", String::from_utf8_lossy(&child.stdout));
}

/// Not a test of its own. Its listener blocks at first, so prefetching reaches its limit.
#[test]
fn a_consumer_that_starts_late() {
    let (Ok(topic), Ok(servers)) = (std::env::var(FETCHER), std::env::var("KEYLANE_KAFKA")) else {
        return;
    };
    static NEXT: [AtomicU64; 16] = [const { AtomicU64::new(0) }; 16];
    static START: Once = Once::new();
    let listener = listen::each(|message: &Message, _| {
        START.call_once(|| std::thread::sleep(Duration::from_secs(3)));
        let (next, offset) = (&NEXT[message.queue().index() as usize], message.offset().get());
        // A gap or a duplicate invalidates the count permanently.
        next.store(if next.load(SeqCst) == offset { offset + 1 } else { u64::MAX }, SeqCst);
        Ok(Outcome::Done)
    });
    let source = KafkaSource::builder(servers, &topic).subscribe([&topic]).build().unwrap();
    let builder = Consumer::builder(source).in_flight_bytes_max(8 << 20).stop_at_end(true);
    builder.start(listener).unwrap().wait().unwrap();
    assert_eq!(NEXT.each_ref().map(|next| next.load(SeqCst)), [u64::from(COMPRESSED); 16]);
    let peak = benches::Usage::own().peak().unwrap_or(0) >> 20;
    println!("peak: {peak} MiB");
    assert!(peak < 256, "{peak} MiB");
}

/// The commit makes 384 MB readable at once, which fit one response.
#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn a_large_transaction_is_read_in_bounded_memory() {
    let broker = Broker::with_topic("burst", 64, &[]);
    let producer: BaseProducer = ClientConfig::new()
        .set("bootstrap.servers", &broker.servers)
        .set("transactional.id", &broker.topic)
        .set("transaction.timeout.ms", "300000")
        .set("compression.type", "zstd")
        .set("linger.ms", "200")
        .create()
        .unwrap();
    producer.init_transactions(LONG).unwrap();
    producer.begin_transaction().unwrap();
    for n in 0..BURST {
        let record = BaseRecord::<(), _>::to(&broker.topic).payload(&[7_u8; 6_000][..]);
        producer.send(record.partition(i32::try_from(n / 1_000).unwrap())).unwrap();
    }
    producer.flush(LONG).unwrap();
    read_burst(&broker, |_| producer.commit_transaction(LONG).unwrap());
}

/// As in a network outage, a frozen consumer does not see the backlog grow.
#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn the_backlog_of_an_outage_is_read_in_bounded_memory() {
    if !is_deep() {
        return keylane_harness::skipped!("KEYLANE_DEEP is not 1");
    }
    let broker = Broker::with_topic("outage", 64, &[]);
    let producer = KafkaProducer::builder(&broker.servers).set("compression.type", "zstd");
    let producer = producer.set("linger.ms", "200").build().unwrap();
    read_burst(&broker, |child| {
        let signal =
            |name: &str| Command::new("kill").args([name, &child.to_string()]).status().unwrap();
        assert!(signal("-STOP").success());
        let sent = producer.send_all(|bulk| {
            for n in 0..BURST {
                // It compresses about 50 times, which a service's budgets allow for.
                let noise = (0..14).flat_map(|_| RandomState::new().hash_one(n).to_le_bytes());
                let payload = [&Vec::from_iter(noise)[..], &[7; 5_888]].concat();
                let record = Record::to(&broker.topic).partition(u32::try_from(n / 1_000).unwrap());
                bulk.push(record.payload(&payload))?;
            }
            Ok(())
        });
        assert!(signal("-CONT").success());
        sent.unwrap();
    });
}

/// Runs a consumer in a child process. `release` gets its id, and makes the messages readable.
fn read_burst(broker: &Broker, release: impl FnOnce(u32)) {
    let mut child = Command::new(std::env::current_exe().unwrap())
        .args(["memory::a_consumer_that_waits_for_a_commit", "--exact", "--nocapture"])
        .env(WAITER, &broker.topic)
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines().map(Result::unwrap);
    assert!(lines.any(|line| line.ends_with(READY)));
    release(child.id());
    lines.for_each(|line| println!("{line}"));
    assert!(child.wait().unwrap().success());
}

/// Not a test of its own. It has the budgets that a service derives from a memory limit of 256 MiB,
/// for which it promises 187 MiB.
#[test]
fn a_consumer_that_waits_for_a_commit() {
    let (Ok(topic), Ok(servers)) = (std::env::var(WAITER), std::env::var("KEYLANE_KAFKA")) else {
        return;
    };
    let source = KafkaSource::builder(servers, &topic)
        .assign((0..64).map(|partition| (&topic, partition)))
        .set("queued.max.messages.kbytes", "9216");
    // Blocks at first, so that every buffer fills.
    static START: Once = Once::new();
    let listener = listen::each(|_: &Message, _| {
        START.call_once(|| std::thread::sleep(Duration::from_secs(4)));
        Ok(Outcome::Done)
    });
    let builder = Consumer::builder(source.build().unwrap()).in_flight_bytes_max(36 << 20);
    let consumer = builder.start(listener).unwrap();
    until("the partitions are assigned", || match consumer.metrics().queues.len() {
        64 => Ok(()),
        count => Err(count.to_string()),
    });
    // Long enough to find each partition at the open transaction.
    std::thread::sleep(Duration::from_secs(6));
    println!("{READY}");
    until("all messages are handled", || match consumer.metrics().succeeded {
        BURST => Ok(()),
        count => Err(count.to_string()),
    });
    let peak = benches::Usage::own().peak().unwrap_or(0) >> 20;
    println!("peak: {peak} MiB");
    assert!(peak < 187, "{peak} MiB");
}

fn resident_mib() -> u64 {
    benches::Usage::own().resident().unwrap_or(0) >> 20
}
