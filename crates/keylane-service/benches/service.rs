//! **What does a service cost, beside the engine?**
//!
//! `readme`: the webhook service, the engine and a hand-written task per key, with handlers that
//! parse JSON and then yield once or sleep 0, 1 or 10 ms; `readme yield` or `readme 10` selects
//! one. With `--features kafka` and `KEYLANE_KAFKA` they read from that broker. The last rows run
//! on half a core, and need `taskset`. `readme once` makes single runs.
//!
//! `routes`: two routes beside one handler for the same two topics, with calls of 1 ms.
//!
//! `routing`: throughput with `key_field`, as a share of that with the message's key. The field
//! comes first in 1 kB. One handler decodes the JSON; the other does nothing, which is the worst
//! case.
//!
//! `polling`: the share of the throughput that is lost to a client that polls as the status page
//! does. `incident`: the same with 1,000 partitions and 100,000 blocked keys. Throughput drifts by
//! more than a poll costs, so only the short window of each poll is compared, with the windows
//! before and after it. The control is the same figure for windows without a poll, and shows the
//! noise.
#![expect(clippy::print_stdout, reason = "a benchmark prints its figures")]

#[path = "service/hooks.rs"]
mod hooks;
#[path = "service/readme.rs"]
mod readme;
#[path = "service/routes.rs"]
mod routes;

use std::hint::black_box;
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread::sleep;
use std::time::{Duration, Instant};

use keylane_harness::memory::MemoryTopic;
use keylane_service::{Bytes, Message, Outcome, Service, Settings};
use tokio::runtime::Runtime;

const KEYS: usize = 10_000;

/// The number of handled messages. The consumer's own metrics are not used, because reading them is
/// part of the cost being measured.
static HANDLED: AtomicU64 = AtomicU64::new(0);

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
    if arguments.first().is_some_and(|it| it == "one") {
        return readme::run_one(&runtime, &arguments[1..]);
    }
    if arguments.first().is_some_and(|it| it == "spin") {
        return readme::spin();
    }
    if runs("readme") {
        let rounds = if arguments.iter().any(|it| it == "once") { 1 } else { size(5, 1) };
        readme::compare(size(1_000_000, 1_000).into(), rounds);
    }
    if runs("routes") {
        routes::compare(&runtime, size(300_000, 200), size(9, 1));
    }
    if runs("routing") {
        routing(&runtime, size(400_000, 800), size(7, 1));
    }
    if runs("polling") {
        polling(&runtime, (8, 0), second, size(10, 1));
    }
    if runs("incident") {
        polling(&runtime, (size(1_000, 10), 100), second, size(18, 1));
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
        let (mut by_key, mut shares): (Vec<_>, Vec<_>) =
            (0..rounds).map(round).map(|(key, field)| (key, field / key)).unzip();
        let (by_key, share) = (benches::median(&mut by_key), benches::median(&mut shares));
        println!("handler that {name}: by key {by_key:.0} msg/s; share by field {share:.2}");
    }
}

fn done<T>(value: &T) -> Outcome {
    black_box(value);
    Outcome::Done
}

fn polling(runtime: &Runtime, (queues, stuck): (u32, u32), second: Duration, polls: u32) {
    let blocked = u64::from(queues * stuck);
    let topic = topic(queues, 1 << 40, stuck.into());
    let settings = settings().set_default("in_flight_max", 10_000 + 3 * blocked);
    let service =
        Service::new(settings.set_default("span_max", 1_u64 << 32)).source(topic.source());
    let launch = service.run((), async |payload, _| match payload.is_empty() {
        true => Outcome::TryLater(Duration::from_secs(3_600)),
        false => {
            HANDLED.fetch_add(1, Ordering::Relaxed);
            done(&serde_json::from_slice::<Event>(&payload).ok())
        }
    });
    let running = launch.start().expect("the settings are valid");
    while running.consumer().metrics().flow.postponed < blocked {
        sleep(second / 10);
    }
    let address = running.admin_address().expect("the admin API is on");
    let client = ureq::Agent::config_builder().proxy(None).build().new_agent();
    let poll = || {
        for path in ["status?cached=true", "blocked?cached=true"] {
            let response = client.get(format!("http://{address}/{path}")).call();
            black_box(response.and_then(|mut it| it.body_mut().read_to_vec()).expect("a response"));
        }
    };
    sleep(second);
    let (first, began) = (HANDLED.load(Ordering::Relaxed), Instant::now());
    let (mut lost, mut noise) = (0.0, 0.0);
    for round in 1..=polls {
        lost += seconds_lost(second, poll);
        noise += seconds_lost(second, || ());
        sleep((2 * second * round).saturating_sub(began.elapsed()));
    }
    let seconds = began.elapsed().as_secs_f64();
    let rate = (HANDLED.load(Ordering::Relaxed) - first) as f64 / seconds;
    let [lost, noise] = [lost, noise].map(|it| 100.0 * it / seconds);
    println!(
        "{queues} partitions, {blocked} blocked keys: {rate:.0} msg/s; \
         polling costs {lost:.2} %; control {noise:.2} %"
    );
    runtime.block_on(running.stop()).expect("it stops");
}

/// Returns how many seconds of the consumer's work an action costs, including its after-effects.
fn seconds_lost(second: Duration, action: impl FnOnce()) -> f64 {
    let before = window(|| sleep(second / 4));
    let (handled, seconds) = window(|| {
        action();
        sleep(second / 20);
    });
    let after = window(|| sleep(second / 4));
    let usual = (before.0 + after.0) / (before.1 + after.1);
    seconds - handled / usual
}

/// Returns the number of messages that were handled during `wait`, and its length in seconds.
fn window(wait: impl FnOnce()) -> (f64, f64) {
    let (first, began) = (HANDLED.load(Ordering::Relaxed), Instant::now());
    wait();
    ((HANDLED.load(Ordering::Relaxed) - first) as f64, began.elapsed().as_secs_f64())
}
