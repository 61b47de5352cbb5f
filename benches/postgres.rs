//! Does adaptive concurrency find the best fixed limit on a real PostgreSQL that restarts mid-run?
//!
//! Each message is an upsert through a connection pool; latency includes the wait for a connection. The
//! `slow` workload also sleeps for 10 to 30 ms in the server, so the pool is the bottleneck. In the
//! `plain` one, CPU and disk are. Short runs choose the best fixed limit: the lowest within 5 % of the
//! highest goodput. Both contestants have the circuit breaker.
//!
//! The benchmark unpacks Debian's package into a temporary folder, and listens on a Unix socket there.
//! `-- slow`, `-- plain` or `-- "plain 64"` select rows.
#![expect(clippy::print_stdout, reason = "a benchmark prints its results")]

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use keylane::{
    Adaptive, BoxError, CircuitBreaker, Consumer, Exhausted, FailurePolicy, Outcome, listen,
};

#[path = "postgres/client.rs"]
mod client;
#[path = "postgres/server.rs"]
mod server;

use client::Pool;
use server::Server;

const CEILING: usize = 128;
const TRIAL: Duration = Duration::from_secs(2);
const RUN: Duration = Duration::from_secs(30);

struct Bench {
    server: Server,
    connections: usize,
    is_slow: bool,
}

struct Measured {
    goodput: f64,
    latency_ms: f64,
    failed: u64,
    limit: usize,
}

fn main() -> Result<(), BoxError> {
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    if !arguments.iter().any(|argument| argument == "--bench") {
        println!("skipped: only `cargo bench` downloads and starts PostgreSQL");
        return Ok(());
    }
    let filter = arguments.iter().find(|it| !it.starts_with("--")).map_or("", String::as_str);
    let mut bench = Bench { server: Server::start()?, connections: 0, is_slow: false };
    let mut is_met = true;
    for (workload, connections) in [("slow", 8), ("slow", 64), ("plain", 8), ("plain", 64)] {
        if format!("{workload} {connections}").contains(filter) {
            println!("{workload} upserts, pool of {connections}");
            (bench.connections, bench.is_slow) = (connections, workload == "slow");
            is_met &= bench.compare()?;
        }
    }
    if is_met { Ok(()) } else { Err("target: 85 % of the goodput at twice the latency".into()) }
}

impl Bench {
    /// Returns whether the target is met.
    fn compare(&mut self) -> Result<bool, BoxError> {
        let trials = [4, 8, 16, 32, 64, CEILING].map(|it| self.run("trial", Some(it), TRIAL));
        let trials = trials.into_iter().collect::<Result<Vec<_>, _>>()?;
        let highest = trials.iter().map(|trial| trial.goodput).fold(0.0, f64::max);
        let best = trials.iter().find(|it| it.goodput >= 0.95 * highest).ok_or("no trial")?;
        let fixed = self.run("fixed", Some(best.limit), RUN)?;
        let adaptive = self.run("adaptive", None, RUN)?;
        let goodput = 100.0 * adaptive.goodput / fixed.goodput;
        let latency = adaptive.latency_ms / fixed.latency_ms;
        println!("  adaptive: {goodput:.0} % of the goodput at {latency:.2} times the latency");
        Ok(goodput >= 85.0 && latency <= 2.0)
    }

    /// A full run restarts the server halfway through. Without a `limit` it is adaptive.
    fn run(
        &mut self,
        name: &str,
        limit: Option<usize>,
        time: Duration,
    ) -> Result<Measured, BoxError> {
        let pool = Arc::new(Pool::connect(&self.server.socket(), self.connections)?);
        pool.execute(
            "drop table if exists totals; \
             create table totals (key text primary key, last bigint, applied bigint)",
        )?;
        let (micros, start) = (Arc::new(AtomicU64::new(0)), Instant::now());
        let consumer = self.consume(limit, Arc::clone(&pool), Arc::clone(&micros))?;
        std::thread::sleep(time / 2);
        if time == RUN {
            self.server.restart()?;
        }
        std::thread::sleep(time.saturating_sub(start.elapsed()));
        consumer.stop(RUN)?;
        let (seconds, metrics) = (start.elapsed().as_secs_f64(), consumer.metrics());
        // An upsert that is out of order is not applied.
        let succeeded = metrics.succeeded;
        Pool::connect(&self.server.socket(), 1)?.execute(&format!(
            "do $$ begin assert (select sum(applied) from totals) >= {succeeded}, 'lost'; end $$"
        ))?;
        if metrics.skipped > 0 {
            return Err(format!("{} messages exhausted their retries", metrics.skipped).into());
        }
        let measured = Measured {
            goodput: succeeded as f64 / seconds,
            latency_ms: micros.load(Ordering::Relaxed) as f64 / 1e3 / succeeded as f64,
            failed: metrics.failed,
            limit: metrics.flow.concurrency_limit.unwrap_or(CEILING),
        };
        let Measured { goodput, latency_ms, failed, limit } = measured;
        println!(
            "  {name:8} limit {limit:3} {goodput:6.0} msg/s {latency_ms:7.2} ms {failed:4} failed"
        );
        Ok(measured)
    }

    fn consume(
        &self,
        limit: Option<usize>,
        pool: Arc<Pool>,
        micros: Arc<AtomicU64>,
    ) -> Result<Consumer, keylane::Error> {
        let sleep = if self.is_slow { "select pg_sleep(0.01 + 0.02 * random());" } else { "" };
        let builder = Consumer::builder(benches::topic(1, 1 << 40).source())
            .shards(CEILING)
            .failure(FailurePolicy::default().attempts_max(5).then(Exhausted::Skip))
            .circuit_breaker(CircuitBreaker::default());
        let builder = match limit {
            Some(limit) => builder.concurrency_limit(limit),
            None => builder.adaptive_concurrency(Adaptive::default()),
        };
        builder.start(listen::each(move |message, _| {
            // The keys are generated, and need no quoting.
            let (key, offset) =
                (str::from_utf8(message.key().unwrap_or_default())?, message.offset());
            let start = Instant::now();
            pool.execute(&format!(
                "{sleep} insert into totals values ('{key}', {offset}, 1) on conflict (key) \
                 do update set last = {offset}, applied = totals.applied + 1 \
                 where totals.last < {offset}"
            ))?;
            micros.fetch_add(start.elapsed().as_micros().try_into()?, Ordering::Relaxed);
            Ok(Outcome::Done)
        }))
    }
}
