//! The forwarder at its defaults: peak memory in a catch-up, and CPU time with little or no
//! traffic.

use std::process::{Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use benches::Usage;
use keylane_kafka::{KafkaProducer, Record};
use rdkafka::ClientConfig;
use rdkafka::admin::{AdminClient, AdminOptions, NewTopic, TopicReplication};
use xxhash_rust::xxh3::xxh3_128;

use crate::endpoint::{Endpoint, Refusing};
use crate::{Bench, Process, Result, SECOND};

const RUN: Duration = Duration::from_secs(30);
/// Long enough for the broker to open a new topic, or for a member to join its group.
const START: Duration = Duration::from_secs(8);
const CALL: Duration = Duration::from_millis(50);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Case {
    Backlog,
    SecondMemberJoins,
    ProducedWhileDown,
    /// The backlog is produced while the forwarder is frozen, so it does not see the backlog grow,
    /// as in a network outage. The memory limit is 256 MiB.
    ProducedWhileFrozen,
}

/// The compression, the number of messages, their size, and the partitions.
const CATCH_UPS: [(&str, u32, usize, u32, Case); 7] = [
    ("zstd", 600_000, 6_000, 64, Case::Backlog),
    ("zstd", 300_000, 6_000, 1_000, Case::Backlog),
    ("zstd", 2_000, 900_000, 64, Case::Backlog),
    ("gzip", 128_000, 6_000, 16, Case::SecondMemberJoins),
    ("snappy", 96_000, 6_000, 32, Case::SecondMemberJoins),
    ("zstd", 96_000, 6_000, 32, Case::ProducedWhileDown),
    ("zstd", 160_000, 6_000, 64, Case::ProducedWhileFrozen),
];

pub(crate) fn measure(bench: &Bench, arguments: &[String]) -> Result {
    let selected: Vec<u32> = arguments.iter().filter_map(|it| it.parse().ok()).collect();
    if selected.is_empty() {
        println!("partitions | msg/s | % of a core, with a state topic");
        for (partitions, rate) in [(4, 0), (4, 17), (500, 0)] {
            println!("{partitions:10} | {rate:5} | {:.1}", 100.0 * cores(bench, partitions, rate)?);
        }
    }
    println!("compression | messages |   size | partitions | peak MiB | requests | case");
    for (codec, messages, size, partitions, case) in CATCH_UPS {
        if !selected.is_empty() && !selected.contains(&messages) {
            continue;
        }
        let topic = Topic::create(bench, &messages.to_string(), codec, partitions)?;
        let (endpoint, down) = (Endpoint::start(&bench.runtime, CALL)?, Refusing::bind()?);
        let mut members = Vec::new();
        if case == Case::ProducedWhileDown {
            members.push(Process(topic.forwarder(&down.url).spawn()?));
            sleep(START);
        } else if case == Case::ProducedWhileFrozen {
            let mut forwarder = topic.forwarder(&endpoint.url);
            members.push(Process(forwarder.env("KEYLANE_FORWARD_MEMORY_LIMIT", "256MiB").spawn()?));
            sleep(START);
            signal(&members[0], "-STOP")?;
        }
        topic.fill(messages, size)?;
        if case == Case::ProducedWhileFrozen {
            signal(&members[0], "-CONT")?;
        }
        if members.is_empty() {
            members.push(Process(topic.forwarder(&endpoint.url).spawn()?));
        }
        sleep(START);
        if case == Case::SecondMemberJoins {
            members.push(Process(topic.forwarder(&endpoint.url).spawn()?));
        }
        sleep(RUN - START);
        let peak = usage(&mut members[0])?.peak().ok_or("this needs Linux")? >> 20;
        print!("{codec:11} | {messages:8} | {size:6} | {partitions:10} | ");
        println!("{peak:8} | {:8} | {case:?}", endpoint.finished());
    }
    Ok(())
}

fn cores(bench: &Bench, partitions: u32, rate: u32) -> Result<f64> {
    let topic = Topic::create(bench, &format!("{partitions}-{rate}"), "none", partitions)?;
    let (endpoint, state) =
        (Endpoint::start(&bench.runtime, CALL)?, format!("{}-state", topic.name));
    create_compacted(bench, &state)?;
    sleep(START);
    let mut member =
        Process(topic.forwarder(&endpoint.url).args(["--state-topic", &state]).spawn()?);
    sleep(START);
    let mut cpu_time =
        || -> Result<_> { Ok(usage(&mut member)?.cpu_time().ok_or("this needs Linux")?) };
    let (start, before) = (Instant::now(), cpu_time()?);
    for n in (0..).take_while(|_| start.elapsed() < RUN) {
        if rate > 0 {
            topic.send([(n, n % partitions)], "")?;
        }
        sleep((SECOND * (n + 1) / rate.max(1)).saturating_sub(start.elapsed()));
    }
    Ok((cpu_time()? - before).div_duration_f64(start.elapsed()))
}

fn create_compacted(bench: &Bench, name: &str) -> Result {
    let admin: AdminClient<_> =
        ClientConfig::new().set("bootstrap.servers", &bench.servers).create()?;
    let topic = NewTopic::new(name, 1, TopicReplication::Fixed(1)).set("cleanup.policy", "compact");
    for created in bench.runtime.block_on(admin.create_topics([&topic], &AdminOptions::new()))? {
        created.map_err(|(_, code)| code)?;
    }
    Ok(())
}

fn signal(member: &Process, signal: &str) -> Result {
    let status = Command::new("kill").args([signal, &member.0.id().to_string()]).status()?;
    if status.success() { Ok(()) } else { Err(format!("kill {signal}: {status}").into()) }
}

fn usage(member: &mut Process) -> Result<Usage> {
    match member.0.try_wait()? {
        Some(status) => Err(format!("the forwarder has exited: {status}").into()),
        None => Ok(Usage::of(member.0.id())),
    }
}

struct Topic<'a> {
    servers: &'a str,
    name: String,
    partitions: u32,
    producer: KafkaProducer,
}

impl<'a> Topic<'a> {
    fn create(bench: &'a Bench, suffix: &str, codec: &str, partitions: u32) -> Result<Self> {
        let (servers, name) = (&bench.servers, format!("{}-{codec}-{suffix}", bench.topic));
        let producer = KafkaProducer::builder(servers).set("compression.type", codec);
        let producer = producer.set("linger.ms", "200").build()?;
        producer.create_topic(&name, partitions)?;
        Ok(Self { servers, name, partitions, producer })
    }

    /// Fills the topic. Every message repeats a schema, as with Kafka Connect, so the topic
    /// compresses well.
    fn fill(&self, messages: u32, size: usize) -> Result {
        let field = |n| format!(r#"{{"field":"column_{n:05}","type":"string","optional":true}}"#);
        let schema = (0..size / (field(0).len() + 1)).map(field).collect::<Vec<_>>().join(",");
        self.send((0..messages).map(|n| (n, n * self.partitions / messages)), &schema)
    }

    /// Sends the messages with these numbers and partitions.
    fn send(&self, messages: impl IntoIterator<Item = (u32, u32)>, schema: &str) -> Result {
        self.producer.send_all(|bulk| {
            for (n, partition) in messages {
                let key = format!("{partition}-{}", n % 200);
                let id = xxh3_128(&n.to_le_bytes());
                // The endpoint reads only the first value.
                let payload = format!(r#"[0,0] {{"schema":[{schema}],"id":"{id:x}{id}"}}"#);
                let record = Record::to(&self.name).partition(partition).key(key.as_bytes());
                bulk.push(record.payload(payload.as_bytes()))?;
            }
            Ok(())
        })?;
        Ok(())
    }

    fn forwarder(&self, url: &str) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_keylane"));
        command.args(["forward", "--kafka", self.servers, "--to", url]);
        command.args(["--topic", &self.name, "--group", &self.name]);
        command.args(["--admin", "127.0.0.1:0", "--probes", "127.0.0.1:0"]);
        command.env("RUST_LOG", "error").stdout(Stdio::null());
        command
    }
}
