//! **What do routing by a JSON field and an open status page cost?**
//!
//! `routing`: throughput with `key_field`, as a share of that with the message's key. The field comes
//! first in 1 kB. One handler decodes the JSON; the other does nothing, which is the worst case.
//!
//! `polling`: throughput while a client polls as the status page does, as a share of that without it, in
//! alternating periods of one consumer. `incident`: the same with 1,000 partitions and 100,000 blocked
//! keys. The time that the responses took bounds how long the consumer stalled.
#![expect(clippy::print_stdout, reason = "a benchmark prints its figures")]

use std::hint::black_box;
use std::thread::sleep;
use std::time::{Duration, Instant};

use keylane_service::{Bytes, Message, Outcome, Running, Service, Settings};
use keylane_testkit::memory::MemoryTopic;
use tokio::runtime::Runtime;

const KEYS: usize = 10_000;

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

fn main() {
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    // `cargo test` runs each benchmark once, as a smoke test.
    let is_real = arguments.iter().any(|it| it == "--bench");
    let runs = |case: &str| {
        arguments.iter().all(|it| it.starts_with('-')) || arguments.iter().any(|it| it == case)
    };
    let runtime = Runtime::new().expect("threads for the runtime");
    let _context = runtime.enter();
    let size = |real, smoke| if is_real { real } else { smoke };
    let second = Duration::from_millis(size(1_000, 5).into());
    if runs("routing") {
        routing(&runtime, size(400_000, 800), size(7, 1));
    }
    if runs("polling") {
        polling(&runtime, (8, 0), second, (2, size(11, 1)));
    }
    if runs("incident") {
        polling(&runtime, (size(1_000, 10), 100), second, (10, size(3, 1)));
    }
}

/// The first `stuck` messages of each queue have a key of their own and an empty payload.
fn topic(queues: u32, messages_each: u64, stuck: u64) -> MemoryTopic {
    let items: Vec<_> =
        (0..30).map(|n| format!(r#"{{"sku":"item-{n:04}","cents":1999}}"#)).collect();
    let event = |key| {
        let (key, items) = (format!("endpoint-{key:05}"), items.join(","));
        let json = format!(r#"{{"endpoint":"{key}","customer":"acme","items":[{items}]}}"#);
        (Bytes::from(key), Bytes::from(json))
    };
    let events: Vec<_> = (0..KEYS).map(event).collect();
    MemoryTopic::generate("bench", queues, messages_each, move |queue, offset| {
        let message = Message::new(queue, offset);
        if offset.get() < stuck {
            return message.with_key(format!("{queue}-{offset}")).with_payload("");
        }
        let place = offset.get() * u64::from(queues) + u64::from(queue.index());
        let (key, json) = &events[usize::try_from(place).unwrap_or_default() % KEYS];
        message.with_key(key.clone()).with_payload(json.clone())
    })
}

fn settings() -> Settings {
    Settings::new().set_default("admin.address", "127.0.0.1:0").set_default("probes", false)
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

fn routing(runtime: &Runtime, messages: u32, rounds: u32) {
    let throughput = |decodes: bool, by_field: bool| {
        let topic = topic(8, u64::from(messages) / 8, 0);
        let service = Service::new(settings().set_default("commit_interval", "5ms"));
        let service = if by_field { service.key_field("/endpoint") } else { service };
        let (service, began) = (service.source(topic.source()), Instant::now());
        let launch = if decodes {
            service.json::<Event>().run((), async |event, _| done(&event))
        } else {
            service.run((), async |payload, _| done(&payload))
        };
        let running = launch.start().expect("the settings are valid");
        while !topic.is_committed() {
            sleep(Duration::from_millis(1));
        }
        let rate = f64::from(messages) / began.elapsed().as_secs_f64();
        assert_eq!(running.consumer().metrics().succeeded, u64::from(messages));
        runtime.block_on(running.stop()).expect("it stops");
        rate
    };
    for (name, decodes) in [("decodes JSON", true), ("does nothing", false)] {
        let round = |_| (throughput(decodes, false), throughput(decodes, true));
        let (by_key, shares) =
            (0..rounds).map(round).map(|(key, field)| (key, field / key)).unzip();
        let (by_key, share) = (median(by_key), median(shares));
        println!("handler that {name}: by key {by_key:.0} msg/s; share by field {share:.2}");
    }
}

fn done<T>(value: &T) -> Outcome {
    black_box(value);
    Outcome::Done
}

fn polling(runtime: &Runtime, shape: (u32, u32), second: Duration, periods: (u32, u32)) {
    let ((queues, stuck), (seconds, rounds)) = (shape, periods);
    let blocked = u64::from(queues * stuck);
    let topic = topic(queues, 1 << 40, stuck.into());
    let settings = settings().set_default("in_flight_max", 10_000 + 3 * blocked);
    let service =
        Service::new(settings.set_default("span_max", 1_u64 << 32)).source(topic.source());
    let launch = service.run((), async |payload, _| match payload.is_empty() {
        true => Outcome::TryLater(Duration::from_secs(3_600)),
        false => done(&serde_json::from_slice::<Event>(&payload).ok()),
    });
    let running = launch.start().expect("the settings are valid");
    while running.consumer().metrics().flow.postponed < blocked {
        sleep(second / 10);
    }
    let (mut rates, mut shares, mut waits) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..rounds {
        let (without, _) = period(&running, false, second * 2, seconds / 2);
        let (with, wait) = period(&running, true, second * 2, seconds / 2);
        rates.push(without);
        shares.push(with / without);
        waits.push(wait * 100.0);
    }
    let (rate, share, wait) = (median(rates), median(shares), median(waits));
    println!(
        "{queues} partitions, {blocked} blocked keys: {rate:.0} msg/s; share while polled {share:.3}; \
         responses took {wait:.2} % of the time"
    );
    runtime.block_on(running.stop()).expect("it stops");
}

/// Returns the throughput, and the share of the time that requests took.
fn period(running: &Running, polls: bool, interval: Duration, intervals: u32) -> (f64, f64) {
    let address = running.admin_address().expect("the admin API is on");
    let client = ureq::Agent::config_builder().proxy(None).build().new_agent();
    let succeeded = || running.consumer().metrics().succeeded;
    let (before, began, mut waited) = (succeeded(), Instant::now(), Duration::ZERO);
    for _ in 0..intervals {
        let asked = Instant::now();
        for path in ["status?cached=true", "blocked?cached=true"].into_iter().filter(|_| polls) {
            let response = client.get(format!("http://{address}/{path}")).call();
            black_box(response.and_then(|mut it| it.body_mut().read_to_vec()).expect("a response"));
        }
        waited += asked.elapsed();
        sleep(interval.saturating_sub(asked.elapsed()));
    }
    let took = began.elapsed();
    ((succeeded() - before) as f64 / took.as_secs_f64(), waited.div_duration_f64(took))
}
