//! Measures latency and counts dead letters when messages arrive on a schedule.
//!
//! Latency is the time from a message's scheduled arrival to the start of its call. The compared
//! consumers mostly sleep, so they can run at the same time, under the same background load.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

use keylane::{
    Bytes, CircuitBreaker, Consumer, DeadLetterBudget, FailurePolicy, Message, Outcome, listen,
};
use keylane_harness::arrivals::{Arrival, Arrivals};
use keylane_testkit::dead_letters::MemoryDeadLetters;
use keylane_testkit::tap::Tap;

use crate::runner::{MS, nanos, percentiles};
use crate::{
    Contender, Metadata, QUEUES, SECOND, WITHOUT_AND_WITH, builder, by_prefix, directory, scaled,
    seconds,
};

const PATIENCE: Duration = Duration::from_secs(300);

struct Scenario {
    arrivals: Vec<Arrival>,
    call: Duration,
    /// Whether the run waits for all messages. Otherwise it waits only for the quiet tenants'
    /// messages.
    finishes_all: bool,
}

pub(crate) fn flood() {
    println!("200,000 messages over 20,000 keys at once, beside 500 msg/s; 4 ms calls; spill");
    let arrivals = sorted(quiet().chain(flooding()));
    Scenario { arrivals, call: 4 * MS, finishes_all: true }.compare(&WITHOUT_AND_WITH);
}

pub(crate) fn slow() {
    println!("10 msg/s whose calls take 5 s, beside 500 msg/s with 4 ms calls");
    let arrivals = sorted(quiet().chain(slow_calls()));
    Scenario { arrivals, call: 4 * MS, finishes_all: false }.compare(&WITHOUT_AND_WITH);
}

pub(crate) fn mixed() {
    println!("the flood and the slow tenant together, beside 500 msg/s with 4 ms calls");
    let arrivals = sorted(quiet().chain(flooding()).chain(slow_calls()));
    Scenario { arrivals, call: 4 * MS, finishes_all: false }.compare(&WITHOUT_AND_WITH);
}

pub(crate) fn outage() {
    fn counted(builder: keylane::ConsumerBuilder) -> keylane::ConsumerBuilder {
        let builder = builder.failure(FailurePolicy::default().attempts_max(5));
        builder.circuit_breaker(CircuitBreaker::default())
    }
    println!("30 % of 200,000 keys are down for 30 s; 1,000 msg/s; attempts_max(5), breaker");
    Scenario { arrivals: partly_down(1_000), call: MS, finishes_all: true }.compare(&[
        ("without tenants", counted),
        ("with a budget", |it| counted(it).dead_letter_budget(DeadLetterBudget::default())),
        ("with tenants", |it| counted(it).tenants(by_prefix())),
    ]);
}

pub(crate) fn blocked() {
    fn timed(builder: keylane::ConsumerBuilder) -> keylane::ConsumerBuilder {
        let builder = builder.failure(FailurePolicy::default().give_up_after(600 * SECOND));
        builder.circuit_breaker(CircuitBreaker::default())
    }
    println!("30 % of 200,000 keys are down for 30 s; 2,000 msg/s; give_up_after(600 s), breaker");
    Scenario { arrivals: partly_down(2_000), call: MS, finishes_all: false }.compare(&[
        ("without tenants", timed),
        ("with tenants", |it| timed(it).tenants(by_prefix())),
    ]);
}

fn arrival(at: Duration, tenant: &str, key: u32) -> Arrival {
    Arrival { at, queue: key % QUEUES, key: format!("{tenant}/{key}").into() }
}

fn quiet_arrival(at: Duration, key: u32) -> Arrival {
    arrival(at, &format!("quiet-{}", key / QUEUES % 50), key)
}

/// Returns the quiet tenants' traffic: 500 msg/s for 30 s, spread over 50 tenants and 5,000 keys.
fn quiet() -> impl Iterator<Item = Arrival> {
    (0..scaled(15_000)).map(|nth| quiet_arrival(nth * 2 * MS, nth * 7_919 % 5_000))
}

fn flooding() -> impl Iterator<Item = Arrival> {
    (0..scaled(200_000)).map(|nth| arrival(seconds(1), "flood", nth % 20_000))
}

fn slow_calls() -> impl Iterator<Item = Arrival> {
    (0..scaled(300)).map(|nth| arrival(nth * 100 * MS, "slow", nth))
}

/// Returns 35 s of traffic, in which 30 % of the keys belong to the tenant that goes down.
fn partly_down(rate: u32) -> Vec<Arrival> {
    let nth = |nth: u32| match (nth * SECOND / rate, nth * 7_919 % 200_000) {
        (at, key) if key % 10 < 3 => arrival(at, "down", key),
        (at, key) => quiet_arrival(at, key),
    };
    (0..scaled(35 * rate)).map(nth).collect()
}

fn sorted(arrivals: impl Iterator<Item = Arrival>) -> Vec<Arrival> {
    let mut arrivals: Vec<_> = arrivals.collect();
    arrivals.sort_by_key(|arrival| arrival.at);
    arrivals
}

fn is_quiet(key: &[u8]) -> bool {
    key.starts_with(b"quiet")
}

/// The listener's observations: the quiet tenants' latencies, and each key's last message.
#[derive(Default)]
struct Seen {
    quiet_latencies: Vec<u64>,
    last_of_key: HashMap<Bytes, usize>,
}

/// One of the compared consumers, while it runs.
struct Run {
    consumer: Consumer,
    seen: Arc<Mutex<Seen>>,
    began: Arc<OnceLock<Instant>>,
    _spill: tempfile::TempDir,
}

impl Scenario {
    fn compare(&self, contenders: &[Contender]) {
        println!(
            "source | options         | quiet p50 ms |    p99 ms |    max ms | dead letters | \
             breaker openings | took s | fetched per byte"
        );
        let start = |contender: &Contender| {
            let source = Arrivals::new(QUEUES, self.arrivals.clone());
            let began = source.began();
            self.start(contender.1(builder(Metadata::default().on(source))), began)
        };
        self.report("memory", contenders, &contenders.iter().map(start).collect::<Vec<_>>());
    }

    fn start(&self, builder: keylane::ConsumerBuilder, began: Arc<OnceLock<Instant>>) -> Run {
        let due: Vec<_> = self.arrivals.iter().map(|arrival| arrival.at).collect();
        let (seen, call) = (Arc::<Mutex<Seen>>::default(), self.call);
        let (record, clock) = (Arc::clone(&seen), Arc::clone(&began));
        let (outage, slow_call) = (seconds(2)..seconds(32), seconds(5));
        let listener = listen::each(move |message: &Message, _| {
            let now = clock.get().ok_or("a message came early")?.elapsed();
            let key = message.key_bytes().ok_or("no key")?;
            if key.starts_with(b"down") && outage.contains(&now) {
                return Err("the tenant is down".into());
            }
            let number = message.payload().unwrap_or_default().try_into()?;
            let number = usize::try_from(u64::from_le_bytes(number))?;
            thread::sleep(if key.starts_with(b"slow") { slow_call } else { call });
            let mut seen = record.lock().expect("no panic");
            if seen.last_of_key.insert(key.clone(), number) >= Some(number) {
                return Ok(Outcome::Stop("out of order".to_owned()));
            }
            if is_quiet(key) {
                seen.quiet_latencies.push(nanos(now.saturating_sub(due[number])));
            }
            Ok(Outcome::Done)
        });
        let spill = directory();
        let builder = builder.spill(spill.path(), 64 << 30).dead_letters(MemoryDeadLetters::new());
        Run {
            consumer: builder.start(listener).expect("valid options"),
            seen,
            began,
            _spill: spill,
        }
    }

    fn report(&self, source: &str, contenders: &[Contender], runs: &[Run]) {
        thread::scope(|scope| {
            let rows: Vec<_> = runs.iter().map(|run| scope.spawn(|| self.finish(run))).collect();
            for ((name, _), row) in contenders.iter().zip(rows) {
                println!("{source:6} | {name:15} | {}", row.join().expect("the run ends"));
            }
        });
    }

    fn finish(&self, run: &Run) -> String {
        let quiet = self.arrivals.iter().filter(|arrival| is_quiet(&arrival.key)).count();
        let is_over = || {
            run.seen.lock().expect("no panic").quiet_latencies.len() == quiet
                && (!self.finishes_all || {
                    let metrics = run.consumer.metrics();
                    metrics.succeeded + metrics.dead_lettered == self.arrivals.len() as u64
                })
        };
        let started = Instant::now();
        while !is_over() {
            let health = run.consumer.health();
            assert!(health.live && started.elapsed() < PATIENCE, "{health}");
            thread::sleep(seconds(1));
        }
        let took = run.began.get().map(Instant::elapsed).unwrap_or_default().as_secs_f64();
        let metrics = run.consumer.metrics();
        let (letters, openings) = (metrics.dead_lettered, metrics.flow.breaker_openings);
        run.consumer.stop(PATIENCE).expect("it stops");
        let latencies = std::mem::take(&mut run.seen.lock().expect("no panic").quiet_latencies);
        let max = latencies.iter().max().map_or(0.0, |max| *max as f64 / 1e6);
        let [p50, p99] = percentiles(latencies, [500, 990], 1e6);
        let bytes: usize = self.arrivals.iter().map(|it| it.key.len() + size_of::<u64>()).sum();
        let fetched = metrics.fetched_bytes as f64 / bytes as f64;
        format!(
            "{p50:12.1} | {p99:9.1} | {max:9.1} | {letters:12} | {openings:16} | {took:6.0} | \
             {fetched:16.2}"
        )
    }
}
