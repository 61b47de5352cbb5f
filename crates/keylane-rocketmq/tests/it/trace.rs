//! Message trace: what each kind of listener records, and what happens when the trace topic fails.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use keylane::{
    BatchOutcome, Consumer, Delayed, Executor, Handled, Message, OrderlyStatus, Outcome, listen,
};
use keylane_rocketmq::{Config, Outgoing, RocketMqSource, TraceCounters};
use keylane_source::Source;
use keylane_testkit::tap::Tap;

use crate::apache::Apache;
use crate::broker::{Cluster, Put, What};
use crate::engine::until;
use crate::member::{cluster, config};
use crate::{logs, real};

const STOP: Duration = Duration::from_secs(20);
const WORK: Duration = Duration::from_millis(30);
const KINDS: [&str; 7] =
    ["each", "panic", "ticket", "batches", "orderly", "async-each", "async-batches"];

struct Threads;

impl Executor for Threads {
    fn spawn(&self, future: impl Future<Output = ()> + Send + 'static) {
        std::thread::spawn(|| pollster::block_on(future));
    }
}

/// Takes [`WORK`], and fails the first attempt.
fn handle(attempt: u32) -> Handled {
    std::thread::sleep(WORK);
    if attempt == 1 { Err("not yet".into()) } else { Ok(Outcome::Done) }
}

fn start(kind: &str, source: impl Source + 'static) -> Consumer {
    let builder = Consumer::builder(source).shards(1);
    let consumer = match kind {
        "each" => builder.start(listen::each(|_, context| handle(context.attempt()))),
        "panic" => builder.start(listen::each(|_, context| Ok(handle(context.attempt()).unwrap()))),
        "ticket" => builder.start(listen::each(|_, context| {
            let (attempt, (ticket, deferred)) = (context.attempt(), context.defer());
            std::thread::spawn(move || ticket.settle(handle(attempt)));
            Ok(deferred)
        })),
        "batches" => builder
            .start(listen::batches(|batch| Ok(BatchOutcome::Each(vec![handle(batch.attempt(0))])))),
        "orderly" => builder.start(listen::orderly(|_, context| match handle(context.attempt()) {
            Ok(_) => OrderlyStatus::Success,
            Err(_) => OrderlyStatus::SuspendCurrentQueueAMoment,
        })),
        "async-each" => builder.start(listen::async_each_on(Threads, |_, context| async move {
            handle(context.attempt())
        })),
        _ => builder.start(listen::async_batches_on(Threads, |batch| async move {
            handle(batch.context(0).attempt()).map(|_| BatchOutcome::Done)
        })),
    };
    consumer.unwrap()
}

fn until_count(what: &str, wanted: u64, count: impl Fn() -> u64) {
    until(what, || if count() >= wanted { Ok(()) } else { Err(count().to_string()) });
}

fn traced(cluster: &Cluster, topic: &str) -> (RocketMqSource, TraceCounters) {
    let source = RocketMqSource::new(config(cluster).message_trace(topic)).unwrap();
    let counters = source.trace_counters();
    (source, counters)
}

fn trace_messages(cluster: &Cluster) -> Vec<Put> {
    cluster.state().brokers["a"].topics["trace"][0].messages.iter().flatten().cloned().collect()
}

/// The stored records, split into fields. Their batches must be too small to be compressed.
fn records(cluster: &Cluster) -> Vec<Vec<String>> {
    let bodies: Vec<u8> = trace_messages(cluster).into_iter().flat_map(|put| put.body).collect();
    let text = String::from_utf8(bodies).unwrap();
    text.split_terminator('\x02').map(|r| r.split('\x01').map(Into::into).collect()).collect()
}

#[test]
fn each_listener_kind_records_its_attempts_and_a_stop_flushes_them() {
    struct Forward;
    impl Tap for Forward {}
    for kind in KINDS {
        let cluster = cluster(1);
        cluster.topic("a", "trace", 1);
        cluster.put("a", "t", 0, Put::new("x").with("UNIQ_KEY", "ID").with("KEYS", "order-7"));
        let (source, counters) = traced(&cluster, "trace");
        let consumer = start(kind, Forward.on(Delayed::new(source, Duration::ZERO)));
        until_count("it succeeds", 1, || consumer.metrics().succeeded);
        consumer.stop(STOP).unwrap();

        assert_eq!((counters.sent(), counters.dropped()), (4, 0), "{kind}");
        for (pair, expected) in records(&cluster).chunks(2).zip([["0", "false"], ["1", "true"]]) {
            let [before, after] = pair else { panic!("{kind}: {pair:?}") };
            assert_eq!([&before[0], &before[3], &before[5]], ["SubBefore", "g", "ID"], "{kind}");
            assert_eq!([&after[0], &after[1], &after[8]], ["SubAfter", &before[4], "g"], "{kind}");
            assert_eq!([&before[6], &after[4]], expected, "{kind}");
            assert!(after[3].parse::<u128>().unwrap() >= WORK.as_millis(), "{kind}: {after:?}");
        }
        assert_eq!(trace_messages(&cluster)[0].property("KEYS"), Some("ID order-7"));
    }
}

#[test]
fn a_batch_records_a_result_for_each_message() {
    let cluster = cluster(1);
    cluster.topic("a", "trace", 1);
    for id in ["A", "B", "C"] {
        cluster.put("a", "t", 0, Put::new("x").with("UNIQ_KEY", id).with("KEYS", "k"));
    }
    let builder = Consumer::builder(traced(&cluster, "trace").0).batch_max(3).linger(STOP);
    let consumer = builder.start(listen::batches(|batch| {
        batch.request_stop();
        Ok(BatchOutcome::FailedAt { index: 1, error: "no".into() })
    }));
    consumer.unwrap().wait().unwrap();
    let records = records(&cluster);
    let ends = records.iter().filter(|fields| fields[0] == "SubAfter");
    let results: Vec<_> = ends.map(|fields| format!("{} {}", fields[2], fields[4])).collect();
    assert_eq!(results[..3], ["A true", "B false", "C false"]);
}

/// Consumes this many messages, and returns once they have succeeded.
fn consume(cluster: &Cluster, source: RocketMqSource, messages: u64) -> Consumer {
    for n in 0..messages {
        cluster.put("a", "t", 0, Put::new("x").with("KEYS", &(n % 100).to_string()));
    }
    let handled = Arc::new(AtomicU64::new(0));
    let count = Arc::clone(&handled);
    let consumer =
        Consumer::builder(source).shards(2).start(listen::each(move |_: &Message, _| {
            count.fetch_add(1, Ordering::Relaxed);
            Ok(Outcome::Done)
        }));
    until_count("all are handled", messages, || handled.load(Ordering::Relaxed));
    consumer.unwrap()
}

#[test]
fn nothing_is_traced_by_default() {
    let cluster = cluster(1);
    let source = RocketMqSource::new(config(&cluster)).unwrap();
    assert!(source.tracer().is_none());
    let enabled = config(&cluster).set("enableMsgTrace", "true").unwrap();
    assert!(RocketMqSource::new(enabled).unwrap().tracer().is_some());
    let error = RocketMqSource::new(config(&cluster).message_trace("a b")).unwrap_err();
    assert!(error.to_string().starts_with("message_trace: topic \"a b\""), "{error}");
}

#[test]
fn records_are_batched() {
    let cluster = cluster(1);
    cluster.topic("a", "trace", 1);
    let (source, counters) = traced(&cluster, "trace");
    let _consumer = consume(&cluster, source, 2_000);
    until_count("all are sent", 4_000, || counters.sent());
    assert!(trace_messages(&cluster).len() < 400);
}

#[test]
fn a_missing_trace_topic_is_counted_and_logged_once() {
    logs::capture();
    let cluster = cluster(1);
    let (source, counters) = traced(&cluster, "no-trace-topic");
    let consumer = consume(&cluster, source, 2_000);
    assert!(consumer.health().ready);
    assert!(consumer.stop(STOP).unwrap().all_committed());
    until_count("all are dropped", 4_000, || counters.dropped());
    assert_eq!(logs::count(&["no-trace-topic", "records dropped", "no name server knows it"]), 1);
}

#[test]
#[ignore = "long: cargo xtask ci --only scenarios"]
fn a_trace_topic_that_hangs_drops_records_and_delays_no_message() {
    let cluster = cluster(1);
    cluster.topic("a", "trace", 1);
    cluster.fault("a", 310, usize::MAX, What::Ignore);
    let (source, counters) = traced(&cluster, "trace");
    // About 110 batches. Waiting for their timeouts would exceed the test's patience.
    let consumer = consume(&cluster, source, 40_000);
    assert!(counters.dropped() > 0, "the buffer is bounded");
    assert!(consumer.stop(STOP).unwrap().all_committed());
    until_count("all are dropped", 80_000, || counters.dropped());
    assert_eq!((counters.sent(), counters.dropped()), (0, 80_000));
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn a_real_broker_stores_the_records() {
    let real = real::real(2);
    let topic = format!("{}-trace", real.topic);
    real::create_topic(&real.client, &topic, 2);
    real.send(real.route.readable()[1], &[Outgoing::new("x")]);
    let source = RocketMqSource::new(real.config().message_trace(topic)).unwrap();
    let counters = source.trace_counters();
    let _consumer = start("each", source);
    until_count("its records are sent", 4, || counters.sent());
}

#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn mqadmin_shows_group_time_duration_and_result_for_each_listener_kind() {
    let settings = "traceTopicEnable=true\nmessageIndexEnable=true\nmaxHashSlotNum=1000\n\
                    maxIndexNum=10000\n";
    let apache = Apache::with_settings("mqadmin_shows_traces", settings);
    let real = real::real_at(apache.address(), 1);
    real.send(real.route.readable()[0], &[Outgoing::new("x").property("UNIQ_KEY", "AC1100")]);
    let members = KINDS.map(|kind| {
        let config = Config::new([&real.server], format!("ns%{kind}")).subscribe(&real.topic, "*");
        let source = RocketMqSource::new(config.message_trace(Config::TRACE_TOPIC)).unwrap();
        (source.trace_counters(), start(kind, source))
    });
    for (counters, _) in &members {
        until_count("its records are sent", 4, || counters.sent());
    }
    let mut rows: Vec<Vec<String>> = Vec::new();
    until("the broker has indexed them", || {
        let printed = apache.mqadmin(&["queryMsgTraceById", "-i", "AC1100"]);
        let lines = printed.lines().filter(|line| line.starts_with("Sub"));
        rows = lines.map(|line| line.split_whitespace().map(Into::into).collect()).collect();
        if rows.len() == 2 * KINDS.len() { Ok(()) } else { Err(printed) }
    });
    for kind in KINDS {
        let mut results = Vec::new();
        for row in rows.iter().filter(|row| row[1] == kind) {
            let [_, _, _host, date, _time, took, result] = &row[..] else { panic!("{row:?}") };
            assert!(date.as_str() > "2020", "{row:?}");
            assert!(took.trim_end_matches("ms").parse::<u128>().unwrap() >= WORK.as_millis());
            results.push(result);
        }
        results.sort();
        assert_eq!(results, ["failed", "success"], "{kind}");
    }
}
