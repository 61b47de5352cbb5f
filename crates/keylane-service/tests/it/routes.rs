//! A handler per topic: kinds, keys, settings and refusals.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use keylane::log::{Log, Record};
use keylane::source::{DefaultOrder, Lane, TopicClient, read_range};
use keylane::{Message, QueueId, Tenants};
use keylane_service::{
    BatchCall, BoxError, Bytes, Call, Launch, Outcome, Route, Service, Settings,
};
use keylane_testkit::dead_letters::MemoryDeadLetters;
use keylane_testkit::script::Script;
use keylane_testkit::wait::until;
use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::fixture::{Member, RUNTIME, settings, try_start};

mod outages;
mod per_key;
mod policies;
mod releases;

/// The scripted topics `balance` and `orders`, with one queue each.
struct Topics {
    script: Script,
    letters: MemoryDeadLetters,
}

impl Topics {
    fn new() -> Self {
        let script = Script::new();
        for topic in ["balance", "orders"] {
            script.assign(QueueId::new(topic, 0));
        }
        Self { script, letters: MemoryDeadLetters::new() }
    }

    fn send(&self, topic: &str, key: impl ToString, payload: impl ToString) {
        self.script.produce_with(QueueId::new(topic, 0), |message| {
            message.with_key(key.to_string()).with_payload(payload.to_string())
        });
    }

    fn service(&self, all: &[(&str, &str)]) -> Service {
        let settings = settings(all).set_default("commit_interval", "5ms");
        Service::new(settings).source(self.script.source()).dead_letters(self.letters.clone())
    }

    fn await_commit(&self, topic: &str, offset: u64) {
        until("the commit", || self.script.committed(QueueId::new(topic, 0)) == Some(offset));
    }
}

fn done<S: Send + Sync + 'static>() -> Route<S> {
    Route::bytes(async |_: Bytes, _: Call<S>| Outcome::Done)
}

fn on_log(folder: &Path, all: &[(&str, &str)]) -> Settings {
    settings(all).set_default("log.folder", folder.display()).set_default("group", "g")
}

fn append(log: &Log, topic: &str, records: impl IntoIterator<Item = (String, String)>) {
    log.ensure_topic(topic, 1).unwrap();
    let producer = log.producer(topic).unwrap();
    let mut batch = producer.batch();
    for (key, payload) in records {
        batch.push(&Record::new().with_key(&key).with_payload(&payload)).unwrap();
    }
    producer.append(&mut batch).unwrap();
}

#[derive(serde::Deserialize)]
struct Order {
    number: u32,
}

/// The numbers that the handlers have seen, by topic and routing key.
type Seen = Arc<Mutex<BTreeMap<(String, String), Vec<u32>>>>;

fn record(number: u32, call: &Call<Seen>) {
    let key = String::from_utf8_lossy(call.key().unwrap()).into_owned();
    call.lock().entry((call.message().topic().to_owned(), key)).or_default().push(number);
}

async fn each(number: u32, call: Call<Seen>) -> Result<(), BoxError> {
    tokio::task::yield_now().await;
    record(number, &call);
    Ok(())
}

fn blocking(order: Order, call: Call<Seen>) -> anyhow::Result<()> {
    assert!(tokio::runtime::Handle::try_current().is_err(), "it would block the runtime");
    assert!(order.number != 7 || call.attempt() > 1, "a panic is a failed attempt");
    record(order.number, &call);
    Ok(())
}

async fn batches(numbers: Vec<Option<u32>>, batch: BatchCall<Seen>) -> Result<(), String> {
    for (number, call) in numbers.into_iter().zip(batch.calls()) {
        record(number.ok_or("there is no tombstone")?, call);
    }
    Ok(())
}

fn blocking_batches(numbers: Vec<u32>, batch: BatchCall<Seen>) -> Result<(), BoxError> {
    for (number, call) in numbers.into_iter().zip(batch.calls()) {
        record(number, call);
    }
    Ok(())
}

#[test]
fn each_route_has_its_own_kind_type_key_and_dead_letter_topic() {
    let folder = tempfile::tempdir().unwrap();
    let log = Log::open(folder.path()).unwrap();
    let bad = || [("0".to_owned(), r#"{"account": 0}"#.to_owned())];
    for topic in ["each", "batches", "blocking.batches"] {
        let numbers = (0..300).map(|number| ((number % 3).to_string(), number.to_string()));
        append(&log, topic, numbers.chain(bad()));
    }
    let order = |number| json!({"account": number % 3, "number": number}).to_string();
    append(
        &log,
        "blocking",
        (0..300).map(|number| (number.to_string(), order(number))).chain(bad()),
    );
    drop(log);

    let all = [
        ("stop_at_end", "true"),
        ("failure.backoff.first", "1ms"),
        ("dead_letter_topic", "dead"),
        // As an environment variable spells it. It overrides the program's value.
        ("routes.blocking_batches.dead_letter_topic", "dead-text"),
    ];
    let parse = |message: &Message| Ok::<u32, BoxError>(message.payload_text()?.parse()?);
    let seen = Seen::default();
    let launch = Service::new(on_log(folder.path(), &all))
        .route("each", Route::json(each))
        .route(
            "blocking",
            Route::json(blocking).key_field("/account").dead_letter_topic("dead-orders"),
        )
        .route("batches", Route::json_or_tombstone(batches))
        .route(
            "blocking.batches",
            Route::decode_message(parse, blocking_batches).dead_letter_topic("x"),
        )
        .run(Arc::clone(&seen));
    let member = Member::start(launch);
    RUNTIME.block_on(member.0.consumer().stopped()).unwrap();
    drop(member);

    let mut expected = BTreeMap::new();
    for topic in ["each", "blocking", "batches", "blocking.batches"] {
        for key in 0..3 {
            expected.insert(
                (topic.to_owned(), key.to_string()),
                (key..300).step_by(3).collect::<Vec<_>>(),
            );
        }
    }
    assert_eq!(*seen.lock(), expected);
    let mut opened = None;
    until("the log is closed", || {
        opened = Log::open(folder.path()).ok();
        opened.is_some()
    });
    let mut log = opened.unwrap();
    let mut origins = |topic: &str| {
        let (queue, range) = TopicClient::queues(&mut log, topic).unwrap().remove(0);
        let letters = read_range(&mut log, queue, range).map(Result::unwrap);
        let origin = |letter: Message| {
            letter
                .headers()
                .get("keylane-origin-topic")
                .flatten()
                .unwrap()
                .escape_ascii()
                .to_string()
        };
        let mut origins: Vec<_> = letters.map(origin).collect();
        origins.sort();
        origins
    };
    assert_eq!(origins("dead"), ["batches", "each"]);
    assert_eq!(origins("dead-orders"), ["blocking"]);
    assert_eq!(origins("dead-text"), ["blocking.batches"]);
}

/// Counts the calls that have started and never end.
async fn hang(_: Bytes, call: Call<Arc<[AtomicUsize; 2]>>) -> Outcome {
    call[usize::from(call.message().topic() == "orders")].fetch_add(1, Ordering::SeqCst);
    call.cancelled().await;
    Outcome::Retry
}

#[test]
fn a_routes_concurrency_comes_from_the_settings_the_program_or_open_max() {
    for (all, expected) in [
        (&[("open_max", "5")][..], [3, 5]),
        (&[("routes.balance.concurrency", "2"), ("routes.orders.concurrency", "7")], [2, 7]),
    ] {
        let topics = Topics::new();
        for key in 0..20 {
            topics.send("balance", key, 0);
            topics.send("orders", key, 0);
        }
        let started = Arc::<[AtomicUsize; 2]>::default();
        let routes = topics.service(all).route("balance", Route::bytes(hang).concurrency(3));
        let member =
            Member::start(routes.route("orders", Route::bytes(hang)).run(Arc::clone(&started)));
        let counts = || started.each_ref().map(|count| count.load(Ordering::SeqCst));
        until("every worker is busy", || {
            counts().iter().sum::<usize>() == expected.iter().sum::<usize>()
        });
        member.stop();
        assert_eq!(counts(), expected);
    }
}

/// Orders each queue's messages, as RocketMQ does without sharding keys.
struct ByQueue;

impl DefaultOrder for ByQueue {
    fn version(&self) -> u32 {
        1
    }

    fn lane(&self, _: &Message) -> Lane {
        Lane::Queue
    }
}

#[test]
fn a_route_without_a_key_keeps_the_sources_order_beside_a_route_with_one() {
    for threads in ["false", "2"] {
        let topics = Topics::new();
        topics.script.set_default_order(ByQueue);
        for number in 0..5 {
            topics.send("balance", number, 0);
            topics.send("orders", "same", json!({"account": number}));
        }
        let started = Arc::<[AtomicUsize; 2]>::default();
        let routes =
            topics.service(&[("route_threads", threads)]).route("balance", Route::bytes(hang));
        let routes = routes.route("orders", Route::bytes(hang).key_field("account"));
        let member = Member::start(routes.run(Arc::clone(&started)));
        until("the rest waits for its queue", || {
            let blocked = member.0.consumer().blocked_keys(None, 99);
            blocked.iter().any(|key| key.waiting == 4) && started[1].load(Ordering::SeqCst) == 5
        });
        assert_eq!(member.get("/status")["counters"]["keys_missing"], 0);
        member.stop();
        assert_eq!(started[0].load(Ordering::SeqCst), 1);
    }
}

#[test]
fn a_message_of_a_retry_topic_goes_to_the_route_of_its_original_topic() {
    let topics = Topics::new();
    let retries = QueueId::new("%RETRY%g", 0);
    topics.script.assign(retries);
    for (topic, number) in [("balance", 1), ("gone", 2), ("orders", 3), ("balance", 4)] {
        let headers = [("RETRY_TOPIC", Some(topic))].into_iter().collect();
        topics.script.produce_with(retries, |message| {
            message.with_key("ann").with_payload(number.to_string()).with_headers(headers)
        });
    }
    let seen = Seen::default();
    let routes = topics.service(&[]).route("balance", Route::json(each));
    let member =
        Member::start(routes.route("orders", Route::json(blocking_batches)).run(Arc::clone(&seen)));
    topics.await_commit("%RETRY%g", 4);
    member.stop();
    assert_eq!(Vec::from_iter(seen.lock().values().cloned()), [vec![1, 4], vec![3]]);
    let letters = topics.letters.letters();
    assert_eq!(Vec::from_iter(letters.iter().map(|letter| letter.message.topic())), ["gone"]);
}

#[test]
fn a_topic_without_a_route_in_the_programs_own_source_stops_the_service() {
    let topics = Topics::new();
    topics.send("orders", "ann", 1);
    let member = Member::start(topics.service(&[]).route("balance", done()).run(()));
    let error = RUNTIME.block_on(member.0.consumer().stopped()).unwrap_err().to_string();
    assert!(error.contains("the topic \"orders\" has no route"), "{error}");
    assert!(topics.letters.letters().is_empty());
}

#[test]
fn routes_that_cannot_work_are_refused_at_the_start() {
    let folder = tempfile::tempdir().unwrap();
    let service = |all: &[(&str, &str)]| Service::new(on_log(folder.path(), all));
    let refuse = |launch: Launch, expected: &str| {
        let error = try_start(launch).unwrap_err();
        assert!(error.is_settings() && error.to_string().contains(expected), "{expected}: {error}");
    };
    for (name, value, expected) in [
        ("topic", "balance,refunds", "the topic \"refunds\" has no route"),
        ("topic", "^bal.*", "the topic \"^bal.*\" has no route"),
        ("routes.order.concurrency", "1", "no such route, only balance, orders"),
        ("routes.orders.concurency", "1", "did you mean concurrency?"),
        ("routes.orders.concurrency", "0", "setting routes.orders.concurrency"),
        ("routes.orders.dead_letter_topic", "dead", "setting routes.balance.dead_letter_topic"),
        ("routes.orders.dead_letter_topic", "balance", "must not be a consumed topic"),
        ("tenant_field", "/customer", "make each topic a tenant"),
        ("tenant_header", "customer", "make each topic a tenant"),
        ("tenants.mix_batches", "true", "setting tenants.mix_batches"),
        ("adaptive_concurrency", "true", "a concurrency per route"),
        ("mode", "queue_locked", "routes need the mode key_sharded"),
    ] {
        let routes = service(&[(name, value)]).route("balance", done()).route("orders", done());
        refuse(routes.run(()), expected);
    }
    for (topic, expected) in [
        ("a-b", "the topic \"a-b\" has two routes"),
        ("a_b", "would share their settings"),
        ("^a.*", "must name one topic"),
    ] {
        refuse(service(&[]).route("a-b", done()).route(topic, done()).run(()), expected);
    }
    let tenants = service(&[]).engine(|builder| builder.tenants(Tenants::by(|_| Ok(None))));
    refuse(tenants.route("balance", done()).run(()), "one tenant per topic");
}

#[test]
fn the_check_samples_each_route_with_its_own_decoder_and_key() {
    let folder = tempfile::tempdir().unwrap();
    let log = Log::open(folder.path()).unwrap();
    append(&log, "balance", (0..10).map(|number| ("ann".to_owned(), number.to_string())));
    append(
        &log,
        "orders",
        (0..10).map(|number| ("ann".to_owned(), json!({"number": number}).to_string())),
    );
    drop(log);
    let check = Service::new(on_log(folder.path(), &[("dead_letter_topic", "dead")]))
        .route("balance", Route::json(each))
        .route("orders", Route::json(blocking).key_field("/account").concurrency(4))
        .run(Seen::default())
        .check();
    let text = check.to_string();
    for expected in [
        "route balance: async handler, up to 1000 calls, in order of message key, dead letters to dead",
        "route orders: blocking handler, up to 4 calls, in order of key_field /account,",
        "balance: 10 of 10 messages (100 %) decode",
        "orders: 10 of 10 messages (100 %) decode",
        "orders: 0 of 10 messages (0 %) have the key_field /account",
    ] {
        assert!(text.contains(expected), "{expected}: {text}");
    }
    let report: Value = serde_json::from_str(&check.to_json()).unwrap();
    let faults =
        report["findings"].as_array().unwrap().iter().filter(|found| found["level"] == "fault");
    assert_eq!(faults.count(), 1, "{text}");
}

#[test]
fn the_two_topic_example_has_at_most_25_lines() {
    let (_, program) = include_str!("../../examples/notify.rs").split_once("\n\n").unwrap();
    let (program, _) = program.split_once("\n#[cfg(test)]").unwrap();
    assert!(program.lines().count() <= 25, "{} lines", program.lines().count());
}
