//! A consumer's start position, its end with `stop_at_end`, and its lag in between.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use keylane::{Consumer, ConsumerBuilder, Outcome, StartFrom, listen};
use keylane_kafka::{ClientProperties, KafkaSource, KafkaSourceBuilder, Record};
use keylane_source::{Preparation, Source};
use keylane_testkit::tap::Tap;
use rdkafka::producer::{BaseRecord, Producer};

use super::{ANSWER, STOP, until, until_assigned};
use crate::member::Member;
use crate::real_broker::{Broker, LOOKS_SOON};

const KIP_848: (&str, &str) = ("group.protocol", "consumer");
const CLASSIC: (&str, &str) = ("group.protocol", "classic");

fn member(broker: &Broker, protocol: (&str, &str)) -> KafkaSourceBuilder {
    let source = KafkaSource::builder(&broker.servers, &broker.topic).set(protocol.0, protocol.1);
    source.set(LOOKS_SOON.0, LOOKS_SOON.1).set("topic.metadata.refresh.interval.ms", "300")
}

fn builder(source: KafkaSourceBuilder) -> ConsumerBuilder {
    Consumer::builder(source.build().unwrap()).shards(2)
}

fn done(builder: ConsumerBuilder) -> Consumer {
    builder.start(listen::each(|_, _| Ok(Outcome::Done))).unwrap()
}

fn until_eq<T: PartialEq + std::fmt::Debug>(what: &str, expected: T, look: impl Fn() -> T) {
    until(what, || {
        let seen = look();
        if seen == expected { Ok(()) } else { Err(format!("{seen:?}, not {expected:?}")) }
    });
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn a_backfill_waits_for_the_partitions_of_a_killed_member() {
    let broker = Broker::with_topic("killed", 1, &[]);
    let free = format!("{}-free", broker.topic);
    broker.create(&free, 1, &[]);
    broker.fill(0, 0..1_000);
    // Dropped without a close, it stays in the group until its session expires.
    drop(Member::joined(member(&broker, KIP_848).subscribe([&broker.topic]), 1));
    let source = member(&broker, KIP_848).subscribe([&broker.topic, &free]);
    let consumer = done(builder(source).stop_at_end(true));
    consumer.wait().unwrap();
    assert_eq!(consumer.metrics().succeeded, 1_000);
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn a_backfill_reads_past_another_writers_open_transaction() {
    let broker = Broker::with_topic("open", 1, &[]);
    broker.fill(0, 0..100);
    let writer = broker.transactional();
    writer.begin_transaction().unwrap();
    writer.send(BaseRecord::<(), _>::to(&broker.topic).partition(0).payload("open")).unwrap();
    writer.flush(ANSWER).unwrap();
    broker.fill(0, 100..1_100);
    let consumer = done(builder(broker.source()).stop_at_end(true));
    until_eq("what is stable", 100, || consumer.metrics().succeeded);
    // Long enough for a lookup of the end, which stops at the transaction.
    std::thread::sleep(Duration::from_secs(5));
    assert_eq!(consumer.metrics().queues.first().and_then(|it| it.lag), Some(1_001));
    // The seek of a pause forgets what was fetched.
    let queue = consumer.metrics().queues[0].queue;
    consumer.pause_queue(queue).unwrap();
    std::thread::sleep(Duration::from_secs(5));
    consumer.resume_queue(queue).unwrap();
    assert_eq!(consumer.metrics().queues.first().and_then(|it| it.lag), Some(1_001));
    writer.abort_transaction(ANSWER).unwrap();
    consumer.wait().unwrap();
    assert_eq!(consumer.metrics().succeeded, 1_100);
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn a_backfill_of_nothing_is_an_error_that_names_the_subscription() {
    let broker = Broker::with_topic("nothing", 1, &[]);
    let subscriptions = [(KIP_848, "^no-such-.*"), (CLASSIC, "^no-such-.*"), (CLASSIC, "no-such")];
    for (protocol, name) in subscriptions {
        let source = member(&broker, protocol).subscribe([name]);
        let consumer = done(builder(source).stop_at_end(true).stall_after(Duration::from_secs(1)));
        until_eq("the end", keylane::status::SourceState::Closed, || consumer.health().source);
        let error = consumer.wait().unwrap_err().to_string();
        assert!(error.contains(&format!("{name:?}")), "{protocol:?}: {error}");
    }
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn lag_follows_what_is_produced_under_backpressure_and_in_a_pause() {
    let broker = Broker::with_topic("lag", 1, &[]);
    broker.fill(0, 0..1_000);
    let allowed = Arc::new(AtomicU64::new(0));
    let limit = Arc::clone(&allowed);
    let listener = listen::each(move |message, _| {
        let is_allowed = message.offset().get() < limit.load(Ordering::Relaxed);
        Ok(if is_allowed { Outcome::Done } else { Outcome::TryLater(Duration::from_millis(50)) })
    });
    // With this low limit, librdkafka fetches nothing more until the first messages are finished.
    let source = broker.source().set("queued.min.messages", "10");
    let consumer = builder(source).in_flight_max(10).fetch_max(10).start(listener).unwrap();
    let gauges = || consumer.metrics().queues.first().map(|it| (it.lag, it.unfinished));
    until_eq("the first lag", Some((Some(1_000), Some(1_000))), gauges);
    broker.fill(0, 1_000..5_000);
    until_eq("backpressure", Some((Some(5_000), Some(5_000))), gauges);
    allowed.store(100, Ordering::Relaxed);
    until_eq("prefetched messages", Some((Some(4_900), Some(4_900))), gauges);
    consumer.pause_queue(broker.queue(0)).unwrap();
    until("the refetch", || {
        let metrics = consumer.metrics();
        if metrics.in_flight == 0 && metrics.backlog > 0 {
            Ok(())
        } else {
            Err(metrics.to_string())
        }
    });
    broker.fill(0, 5_000..6_000);
    until_eq("the pause", Some((Some(5_900), Some(5_900))), gauges);
    consumer.stop(STOP).unwrap();
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn a_topic_that_is_created_under_a_pattern_starts_at_its_first_message() {
    for protocol in [CLASSIC, KIP_848] {
        let broker = Broker::with_topic("created", 1, &[]);
        broker.fill(0, 0..7);
        let source = member(&broker, protocol).subscribe_pattern(format!("^{}.*", broker.topic));
        let source = source.set("topic.metadata.refresh.interval.ms", "3000");
        let consumer = done(builder(source).start_from(StartFrom::Latest));
        until_assigned(&consumer, 1);
        until_eq("the old topic", Some(7), || {
            Some(consumer.metrics().queues.first()?.watermark?.get())
        });
        let (new, producer) = (format!("{}-new", broker.topic), broker.producer());
        broker.create(&new, 1, &[]);
        let sent = producer.send_all(|bulk| {
            for _ in 0..100 {
                bulk.push(Record::to(&new).partition(0).payload(b"x"))?;
            }
            Ok(())
        });
        sent.unwrap();
        let watermarks =
            || consumer.metrics().queues.iter().filter_map(|it| Some(it.watermark?.get())).sum();
        until_eq("the new topic", 107_u64, watermarks);
        assert_eq!(consumer.metrics().succeeded, 100, "{protocol:?}");
        consumer.stop(STOP).unwrap();
    }
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn auto_offset_reset_in_a_properties_file_is_the_default_start() {
    let file = ClientProperties::parse("auto.offset.reset=latest").unwrap();
    for (start, expected) in [(None, 0), (Some(StartFrom::Earliest), 10)] {
        let broker = Broker::with_topic("reset", 1, &[]);
        broker.fill(0, 0..10);
        let builder = builder(broker.source().properties(&file)).stop_at_end(true);
        let consumer = done(start.into_iter().fold(builder, ConsumerBuilder::start_from));
        consumer.wait().unwrap();
        assert_eq!((consumer.metrics().succeeded, file.ignored().count()), (expected, 0));
    }
}

/// Sends a message from a producer whose clock is at this time.
fn send_at(broker: &Broker, topic: &str, partition: u32, timestamp_ms: i64) {
    let record = Record::to(topic).partition(partition).payload(b"x").timestamp_ms(timestamp_ms);
    broker.producer().send(record).unwrap();
}

fn until_watermarks(consumer: &Consumer, sum: u64) {
    until_eq("the ends", sum, || {
        let queues = consumer.metrics().queues.into_iter();
        queues.filter_map(|queue| Some(queue.watermark?.get())).sum()
    });
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn latest_is_the_first_members_start_whatever_the_producers_clocks() {
    let now_ms = i64::try_from(std::time::UNIX_EPOCH.elapsed().unwrap().as_millis()).unwrap();
    for protocol in [CLASSIC, KIP_848] {
        let broker = Broker::with_topic("latest", 2, &[]);
        let source = || member(&broker, protocol).subscribe([&broker.topic]);
        send_at(&broker, &broker.topic, 0, now_ms + 600_000);
        // The first member never joins, so the second one gets both partitions.
        let mut latest = Preparation::default();
        latest.start = Some(StartFrom::Latest.into());
        latest.timeout = ANSWER;
        source().set("group.instance.id", "first").build().unwrap().prepare(&latest);
        for partition in [0, 1] {
            send_at(&broker, &broker.topic, partition, now_ms - 600_000);
        }
        let second = done(builder(source()).start_from(StartFrom::Latest));
        until_watermarks(&second, 3);
        assert_eq!(second.metrics().succeeded, 2, "{protocol:?}");

        // The running group refuses the commit of a member that adds a topic.
        let added = format!("{}-added", broker.topic);
        broker.create(&added, 1, &[]);
        send_at(&broker, &added, 0, now_ms + 600_000);
        let source = member(&broker, protocol).subscribe([&added]);
        let third = done(builder(source).start_from(StartFrom::Latest));
        send_at(&broker, &added, 0, now_ms - 600_000);
        until_watermarks(&third, 2);
        assert_eq!(third.stop(STOP).unwrap().finished, 1, "{protocol:?}");
        assert_eq!(second.stop(STOP).unwrap().finished, 2, "{protocol:?}");
    }
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn latest_is_the_time_of_the_start_if_the_ends_are_not_found_in_time() {
    struct Impatient;
    impl Tap for Impatient {
        fn prepare(&mut self, source: &mut dyn Source, preparation: &Preparation) {
            let mut preparation = preparation.clone();
            preparation.timeout = Duration::ZERO;
            source.prepare(&preparation);
        }
    }
    let broker = Broker::with_topic("latest-by-time", 1, &[]);
    broker.fill(0, 0..10);
    let source = Impatient.on(broker.source().build().unwrap());
    let consumer = done(Consumer::builder(source).start_from(StartFrom::Latest));
    broker.fill(0, 10..15);
    until_watermarks(&consumer, 15);
    assert_eq!(consumer.stop(STOP).unwrap().finished, 5);
}
