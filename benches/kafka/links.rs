//! Compares Keylane's fetch settings with larger responses and a longer wait, which would suit a
//! distant broker and an idle member. Each pair of rows shows what a setting gains or costs.
//!
//! Messages have 10 kB, in eight partitions. The *loop* polls with librdkafka's default sizes.

use std::sync::Arc;
use std::time::Duration;

use benches::interleave;
use keylane::{Consumer, Outcome, listen};
use keylane_lab::links::{Link, Relay};
use xtask::brokers::Broker;

use super::Result;
use super::topic::{Consumed, Shape, Topic};

const LARGE: Shape = Shape {
    name: "large",
    keys: 20_000,
    key: |n| format!("key-{n}").into(),
    bytes: 10_000,
    headers: 0,
};
const IDLE: Shape = Shape { name: "idle", ..LARGE };
const FAR: Duration = Duration::from_millis(30);

type Property = (&'static str, &'static str);
const LARGE_RESPONSES: Property = ("fetch.max.bytes", "16777216");
const LONG_WAIT: Property = ("fetch.wait.max.ms", "250");

struct Case {
    name: &'static str,
    link: Option<Arc<Link>>,
    messages: u64,
    call: Duration,
    has_idle_topic: bool,
    property: Property,
}

fn cases() -> [Case; 3] {
    let far = |name, link, messages| Case {
        name,
        link: Some(link),
        messages,
        call: Duration::ZERO,
        has_idle_topic: false,
        property: LARGE_RESPONSES,
    };
    let beside_idle = Case {
        name: "nearby, calls of 10 ms, beside an idle topic",
        link: None,
        messages: 24_000,
        call: Duration::from_millis(10),
        has_idle_topic: true,
        property: LONG_WAIT,
    };
    [
        far("30 ms away", Link::unlimited(FAR), 24_000),
        far("30 ms away, 20 Mbit/s", Link::limited(FAR, 20), 2_400),
        beside_idle,
    ]
}

pub(crate) fn run(servers: &str, repetitions: u64) -> Result<()> {
    println!("medians of {repetitions} interleaved runs");
    println!("case | settings | msg/s: loop Keylane | longest pause: ms");
    let idle = Topic::filled(servers, IDLE, 1, 0)?;
    for case in cases() {
        let mut topic = Topic::filled(servers, LARGE, 8, case.messages)?;
        let relay = case.link.as_ref().map(|link| Relay::start(Broker::Kafka, &[servers], link));
        let relay = relay.transpose()?;
        if let Some(relay) = &relay {
            topic.connect_through(relay.address());
        }
        if case.has_idle_topic {
            topic.read_beside(&idle);
        }
        let rate = |took: Duration| topic.messages as f64 / took.as_secs_f64();
        let [plain, default_rate, default_pause, tuned_rate, tuned_pause] =
            interleave(usize::try_from(repetitions)?, || {
                let plain = topic.by_hand(64, || std::thread::sleep(case.call));
                let [default, tuned] = [None, Some(case.property)]
                    .map(|property| keylane(&topic, property, case.call).expect("Keylane failed"));
                let pause = |run: &Consumed| run.longest_pause.as_secs_f64() * 1e3;
                let plain = rate(plain.expect("the loop failed"));
                [plain, rate(default.took), pause(&default), rate(tuned.took), pause(&tuned)]
            });
        let (name, value) = case.property;
        println!("{} | defaults | {plain:.0} {default_rate:.0} | {default_pause:.0}", case.name);
        println!(
            "{} | `{name}={value}` | {plain:.0} {tuned_rate:.0} | {tuned_pause:.0}",
            case.name
        );
    }
    Ok(())
}

fn keylane(topic: &Topic, property: Option<Property>, call: Duration) -> Result<Consumed> {
    topic.consume(
        |mut source| {
            if let Some((name, value)) = property {
                source = source.set(name, value);
            }
            Ok(Consumer::builder(source.build()?).shards(64))
        },
        |builder, seen| {
            builder.start(listen::each(move |_, context| {
                std::thread::sleep(call);
                seen.count(context.shard());
                Ok(Outcome::Done)
            }))
        },
    )
}
