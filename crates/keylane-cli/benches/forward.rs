//! **What does key order cost an HTTP consumer of Kafka, and what does it gain over partition
//! order?**
//!
//! One topic with 4 partitions and 10,000 random keys. Each contender is a process that posts it to
//! this one, which responds after 20 ms or at once, and counts requests once the contender has
//! warmed up:
//!
//! - *unordered*: librdkafka and hyper, with the headers of `keylane forward` and without commits;
//! - *per partition*: the same, with one request per partition at a time;
//! - *forward*: `keylane forward`, with a fixed concurrency and with its adaptive default;
//! - *bento*, if `KEYLANE_BENTO` names that program.
//!
//! A request is out of order if an earlier message of its key is unfinished when it arrives. The
//! last line is the forwarder's peak memory while the endpoint refuses connections (Linux only).
//!
//! Needs `KEYLANE_KAFKA=host:port`. The argument `instant` selects the endpoint without a delay.
//! `footprint` measures memory in catch-ups and idle CPU time instead. Message counts select
//! catch-ups. `once` makes single runs. Without `--bench` it is a smoke test.
#![expect(clippy::print_stdout, reason = "a benchmark prints its figures")]

#[path = "forward/client.rs"]
mod client;
#[path = "forward/endpoint.rs"]
mod endpoint;
#[path = "forward/footprint.rs"]
mod footprint;

use std::process::{Child, Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant, SystemTime};

use keylane_kafka::{KafkaProducer, Record};
use tokio::runtime::Runtime;
use xxhash_rust::xxh3::xxh3_64;

use endpoint::{Endpoint, Refusing};

const PARTITIONS: u32 = 4;
const KEYS: usize = 10_000;
const PAYLOAD_BYTES: usize = 200;
const CONCURRENCY: usize = 256;
const ROUNDS: usize = 5;
const SECOND: Duration = Duration::from_secs(1);
/// With these options and four partitions, memory stays below the sum in the documentation's table.
const MEMORY_OPTIONS: [(&str, &str); 2] =
    [("KEYLANE_FORWARD_IN_FLIGHT_BYTES_MAX", "16MiB"), ("KEYLANE_FORWARD_SHARDS", "2")];
const MEMORY_BOUND_MIB: u64 = 16 + 16 + 8 + 1 + 1 + 64 + 4 + 32;

type Result<T = ()> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

struct Bench {
    servers: String,
    topic: String,
    messages: u64,
    /// The time unit by which all durations of the benchmark are scaled.
    unit: Duration,
    runtime: Runtime,
}

/// One measurement of one contender.
struct Run {
    /// Messages per second.
    rate: f64,
    /// The contender's CPU time per message; 0 outside Linux.
    cpu_micros: f64,
    out_of_order: u64,
    requests: u64,
}

/// A child process that is killed when this is dropped.
struct Process(Child);

impl Drop for Process {
    fn drop(&mut self) {
        _ = self.0.kill();
        _ = self.0.wait();
    }
}

fn main() -> Result {
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    let Ok(servers) = std::env::var("KEYLANE_KAFKA") else {
        println!("skipped: KEYLANE_KAFKA is not set");
        return Ok(());
    };
    if let [mode @ ("unordered" | "per partition"), topic, url] =
        arguments.iter().map(String::as_str).collect::<Vec<_>>()[..]
    {
        return client::run(&servers, topic, url, mode == "per partition");
    }
    let is_measured = arguments.iter().any(|argument| argument == "--bench");
    let (messages, unit) = if is_measured { (1_000_000, SECOND) } else { (20_000, SECOND / 10) };
    let topic = format!("forward-{}", SystemTime::UNIX_EPOCH.elapsed()?.as_millis());
    let bench = Bench { servers, topic, messages, unit, runtime: Runtime::new()? };
    if arguments.iter().any(|argument| argument == "footprint") {
        return footprint::measure(&bench, &arguments);
    }
    bench.fill()?;
    let is_single = arguments.iter().any(|argument| argument == "once");
    let rounds = if is_measured && !is_single { ROUNDS } else { 1 };
    println!("at most {CONCURRENCY} concurrent requests, payloads of {PAYLOAD_BYTES} bytes");
    println!("medians of {rounds}; load average {}", benches::load_average());
    println!(
        "endpoint | contender         |   msg/s | of unordered | × per partition | CPU µs/msg | out of order"
    );
    if arguments.iter().any(|argument| argument == "instant") {
        return bench.compare(0, rounds);
    }
    bench.compare(20, rounds)?;
    bench.compare(0, rounds)?;
    bench.memory()
}

impl Bench {
    /// Fills the topic. Each payload starts with its key's number and its index among that key's
    /// messages.
    fn fill(&self) -> Result {
        let producer = KafkaProducer::builder(&self.servers).set("linger.ms", "50").build()?;
        producer.create_topic(&self.topic, PARTITIONS)?;
        let mut counts = vec![0; KEYS];
        let sent = producer.send_all(|bulk| {
            for n in 0..self.messages {
                let key = usize::try_from(xxh3_64(&n.to_le_bytes()) % KEYS as u64)?;
                let payload = format!("{:PAYLOAD_BYTES$}", format!("[{key},{}]", counts[key]));
                counts[key] += 1;
                let record = Record::to(&self.topic).partition(u32::try_from(key)? % PARTITIONS);
                bulk.push(record.key(key.to_string().as_bytes()).payload(payload.as_bytes()))?;
            }
            Ok(())
        });
        Ok(sent?)
    }

    /// Prints one row per contender. Their runs are interleaved, so that noise affects them alike.
    fn compare(&self, delay_ms: u64, rounds: usize) -> Result {
        let mut names = vec!["unordered", "per partition", "forward, fixed", "forward, adaptive"];
        names.extend(std::env::var_os("KEYLANE_BENTO").map(|_| "bento"));
        let mut runs: Vec<Vec<Run>> = names.iter().map(|_| Vec::new()).collect();
        for _ in 0..rounds {
            for (name, runs) in names.iter().zip(&mut runs) {
                runs.push(self.measure(name, Duration::from_millis(delay_ms))?);
            }
        }
        let median = |runs: &[Run], figure: fn(&Run) -> f64| {
            benches::median(&mut runs.iter().map(figure).collect::<Vec<_>>())
        };
        let [unordered, ordered] = [0, 1].map(|index| median(&runs[index], |run| run.rate));
        for (name, runs) in names.iter().zip(&runs) {
            let rate = median(runs, |run| run.rate);
            let (share, gain) = (100.0 * rate / unordered, rate / ordered);
            let cpu = median(runs, |run| run.cpu_micros);
            let late: u64 = runs.iter().map(|run| run.out_of_order).sum();
            let all: u64 = runs.iter().map(|run| run.requests).sum();
            println!(
                "{delay_ms:5} ms | {name:17} | {rate:7.0} | {share:10.0} % | {gain:15.1} | {cpu:10.1} | {late} of {all}"
            );
            if late > 0 && !["unordered", "bento"].contains(name) {
                return Err(format!("{name} broke the order").into());
            }
        }
        Ok(())
    }

    fn measure(&self, name: &str, delay: Duration) -> Result<Run> {
        let endpoint = Endpoint::start(&self.runtime, delay)?;
        let mut process = Process(self.command(name, &endpoint.url)?.spawn()?);
        let started = Instant::now();
        while endpoint.finished() == 0 {
            if process.0.try_wait()?.is_some() || started.elapsed() > 60 * SECOND {
                return Err(format!("{name} sent no request").into());
            }
            sleep(SECOND / 100);
        }
        let (warm_up, window) = match name {
            "per partition" => (1, 1),
            "forward, adaptive" if delay.is_zero() => (3, 3),
            "forward, adaptive" => (9, 3),
            _ => (1, 3),
        };
        // Each phase ends early if the topic would run out.
        let usage = benches::Usage::of(process.0.id());
        let phase = |units: u32, messages: u64| {
            let start = Instant::now();
            while start.elapsed() < units * self.unit && endpoint.finished() < messages {
                sleep(SECOND / 100);
            }
            (Instant::now(), endpoint.finished(), usage.cpu_time().unwrap_or_default())
        };
        let (start, before, cpu_before) = phase(warm_up, self.messages / 2);
        let (end, after, cpu_after) = phase(window, self.messages / 10 * 8);
        let messages = (after - before) as f64;
        Ok(Run {
            rate: messages / (end - start).as_secs_f64(),
            cpu_micros: cpu_after.saturating_sub(cpu_before).as_secs_f64() * 1e6
                / messages.max(1.0),
            out_of_order: endpoint.out_of_order(),
            requests: after,
        })
    }

    fn command(&self, name: &str, url: &str) -> Result<Command> {
        let Self { servers, topic, .. } = self;
        let group = format!("{topic}-{}", SystemTime::UNIX_EPOCH.elapsed()?.as_millis());
        let mut command;
        if name.starts_with("forward") {
            command = Command::new(env!("CARGO_BIN_EXE_keylane"));
            command.args(["forward", "--kafka", servers, "--topic", topic, "--group", &group]);
            command.args(["--to", url, "--concurrency", &CONCURRENCY.to_string()]);
            command.args(["--admin", "127.0.0.1:0", "--probes", "127.0.0.1:0"]);
            command.env("KEYLANE_FORWARD_ADAPTIVE_CONCURRENCY", name.ends_with("ive").to_string());
            command.env("RUST_LOG", "error");
        } else if name == "bento" {
            command = Command::new(std::env::var("KEYLANE_BENTO")?);
            command
                .args(["-c", concat!(env!("CARGO_MANIFEST_DIR"), "/benches/forward/bento.yaml")]);
            command.envs([("TOPIC", &**topic), ("GROUP", &group), ("URL", url)]);
            command.env("CONCURRENCY", CONCURRENCY.to_string());
        } else {
            command = Command::new(std::env::current_exe()?);
            command.args([name, topic, url]);
        }
        command.stdout(Stdio::null());
        Ok(command)
    }

    fn memory(&self) -> Result {
        let down = Refusing::bind()?;
        let mut command = self.command("forward, adaptive", &down.url)?;
        command.envs(MEMORY_OPTIONS).env("RUST_LOG", "warn").stderr(Stdio::piped());
        let mut process = Process(command.spawn()?);
        let log = std::io::BufReader::new(process.0.stderr.take().ok_or("no standard error")?);
        let mut lines = std::io::BufRead::lines(log).map_while(std::io::Result::ok);
        lines.find(|line| line.contains("cannot connect")).ok_or("the forwarder has exited")?;
        std::thread::spawn(|| lines.count());
        sleep(5 * self.unit);
        if process.0.try_wait()?.is_some() {
            return Err("the forwarder has exited".into());
        }
        let Some(peak) = benches::Usage::of(process.0.id()).peak().map(|bytes| bytes >> 20) else {
            return Ok(());
        };
        let backlog = (self.messages * PAYLOAD_BYTES as u64) >> 20;
        println!(
            "endpoint down, backlog of {backlog} MiB: peak {peak} MiB, bound {MEMORY_BOUND_MIB} MiB"
        );
        if peak > MEMORY_BOUND_MIB { Err("memory exceeds the bound".into()) } else { Ok(()) }
    }
}
