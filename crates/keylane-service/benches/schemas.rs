//! **What do Avro and Protobuf cost, compared with the same records as JSON?**
//!
//! A service routes records by their first field, and decodes them into a handler's type. Each has
//! 30 items, and 1 kB as JSON. The topic is in memory, and the registry on loopback.
#![expect(clippy::print_stdout, reason = "a benchmark prints its figures")]

use std::hint::black_box;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::time::{Duration, Instant};

use keylane_service::{Bytes, Message, Outcome, Service, Settings};
use keylane_testkit::memory::MemoryTopic;
use serde_json::json;
use tokio::runtime::Runtime;

const KEYS: u64 = 10_000;
const ITEMS: u8 = 30;
const RUN_MAX: Duration = Duration::from_secs(120);
const AVRO: &str = r#"{"type": "record", "name": "Event", "fields": [
    {"name": "endpoint", "type": "string"}, {"name": "customer", "type": "string"},
    {"name": "items", "type": {"type": "array", "items": {"type": "record", "name": "Item",
        "fields": [{"name": "sku", "type": "string"}, {"name": "cents", "type": "long"}]}}}]}"#;
const PROTOBUF: &str = "syntax = 'proto3';
    message Event { string endpoint = 1; string customer = 2; repeated Item items = 3; }
    message Item { string sku = 1; uint64 cents = 2; }";

#[derive(serde::Deserialize)]
#[expect(dead_code, reason = "decoding is the work")]
struct Event {
    endpoint: String,
    customer: String,
    items: Vec<Item>,
}

#[derive(serde::Deserialize)]
#[expect(dead_code, reason = "decoding is the work")]
struct Item {
    sku: String,
    cents: u64,
}

type Encode = fn(&str) -> Vec<u8>;

/// Each key has 14 characters, each item's name 9, and each item costs 1,999 cents.
const FORMATS: [(&str, Encode); 3] = [
    ("JSON", |key| {
        let items: Vec<_> =
            skus().map(|sku| format!(r#"{{"sku":"{sku}","cents":1999}}"#)).collect();
        format!(r#"{{"endpoint":"{key}","customer":"acme","items":[{}]}}"#, items.join(",")).into()
    }),
    ("Avro", |key| {
        let items = skus().flat_map(|sku| [b"\x12", sku.as_bytes(), b"\x9e\x1f"].concat());
        let head = [b"\0\0\0\0\x01\x1c", key.as_bytes(), b"\x08acme", &[ITEMS * 2]].concat();
        head.into_iter().chain(items).chain([0]).collect()
    }),
    ("Protobuf", |key| {
        let item = |sku: String| [b"\x1a\x0e\x0a\x09", sku.as_bytes(), b"\x10\xcf\x0f"].concat();
        let head = [b"\0\0\0\0\x02\0\x0a\x0e", key.as_bytes(), b"\x12\x04acme"].concat();
        head.into_iter().chain(skus().flat_map(item)).collect()
    }),
];

fn skus() -> impl Iterator<Item = String> {
    (0..ITEMS).map(|n| format!("item-{n:04}"))
}

fn main() {
    // `cargo test` runs each benchmark once, as a smoke test.
    let is_real = std::env::args().any(|it| it == "--bench");
    let (messages, rounds) = if is_real { (300_000, 5) } else { (800, 1) };
    let (runtime, registry) = (Runtime::new().expect("threads for the runtime"), registry());
    let _context = runtime.enter();
    let mut results = FORMATS.map(|_| [(); 3].map(|()| Vec::new()));
    for _ in 0..rounds {
        let round = FORMATS.map(|(_, encode)| run(&runtime, &registry, encode, messages));
        for ([rates, shares, sources], (rate, source)) in results.iter_mut().zip(round) {
            rates.push(rate);
            shares.push(rate / round[0].0);
            sources.push(source);
        }
    }
    for ((name, _), figures) in FORMATS.iter().zip(results) {
        let [rate, share, source] = figures.map(|mut all| benches::median(&mut all));
        println!(
            "{name}: {rate:.0} msg/s, {share:.2} of JSON; source thread {source:.2} of the CPU time"
        );
    }
}

/// Returns the throughput, and the source thread's share of the CPU time.
fn run(runtime: &Runtime, registry: &str, encode: Encode, messages: u32) -> (f64, f64) {
    let payloads = (0..KEYS).map(|key| Bytes::from(encode(&format!("endpoint-{key:05}"))));
    let payloads: Vec<_> = payloads.collect();
    let topic = MemoryTopic::generate("bench", 8, u64::from(messages) / 8, move |queue, offset| {
        let key = (offset.get() * 8 + u64::from(queue.index())) % KEYS;
        Message::new(queue, offset)
            .with_payload(payloads[usize::try_from(key).unwrap_or(0)].clone())
    });
    let settings = Settings::new().set_default("admin", false).set_default("probes", false);
    let settings = settings.set_default("commit_interval", "5ms");
    let service = Service::new(settings.set_default("schema_registry.url", registry));
    let service = service.source(topic.source()).json::<Event>().key_field("/endpoint");
    let (began, before) = (Instant::now(), benches::cpu_time().unwrap_or_default());
    let launch = service.run((), async |event, _| {
        black_box(event);
        Outcome::Done
    });
    let running = launch.start().expect("the settings are valid");
    while !topic.is_committed() {
        assert!(began.elapsed() < RUN_MAX, "stuck: {:?}", running.consumer().health());
        std::thread::sleep(Duration::from_millis(1));
    }
    let rate = f64::from(messages) / began.elapsed().as_secs_f64();
    let source = benches::thread_cpu_time("keylane-source").unwrap_or_default();
    let all = benches::cpu_time().unwrap_or_default() - before;
    assert_eq!(running.consumer().metrics().succeeded, u64::from(messages));
    runtime.block_on(running.stop()).expect("it stops");
    (rate, source.div_duration_f64(all.max(Duration::from_millis(1))))
}

/// Starts a registry that has the two schemas, and returns its URL.
fn registry() -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let url = format!("http://{}", listener.local_addr().expect("it is bound"));
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let head: String = lines.take_while(|line| !line.is_empty()).collect();
            let body = match head.contains("/ids/1?") {
                true => json!({ "schema": AVRO }),
                false => json!({ "schema": PROTOBUF, "schemaType": "PROTOBUF" }),
            };
            _ = write!(stream, "HTTP/1.1 200 OK\r\nconnection: close\r\n\r\n{body}");
        }
    });
    url
}
