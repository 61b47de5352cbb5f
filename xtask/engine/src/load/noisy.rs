//! `--noisy-tenant`: quiet tenants' latency during another's flood, without and with `tenants`.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use indicatif::HumanCount;
use keylane::{Consumer, Message, Outcome, Tenants, listen};
use keylane_harness::arrivals::{Arrival, Arrivals};
use keylane_testkit::guarantee::{self, Scope, Verdict};
use keylane_testkit::recorder::{Recorded, Recorder};
use parking_lot::Mutex;
use serde_json::{Value, json};
use xtask::text::wrap;

use super::Percentiles;
use super::plan::Plan;
use crate::cli::failure;
use crate::outcome::{self, Ended, Failure, say};
use crate::page::{self, escaped};
use crate::plot::{Axis, Chart, Colour, Line, by_nines, milliseconds};

const QUEUES: u32 = 4;
const THREADS: usize = 16;
const CALL: Duration = Duration::from_millis(4);
/// The interval between the quiet tenants' messages.
const INTERVAL: Duration = Duration::from_millis(2);
const QUIET_TENANTS: u32 = 50;
/// Each point of the chart over time shows the slowest of this many messages.
const POINT: usize = 25;
/// A run without any call for this long has failed.
const STALLED: Duration = Duration::from_secs(60);

/// The number of messages that the quiet tenants and the noisy tenant send.
#[derive(Clone, Copy)]
struct Traffic {
    quiet: u32,
    flood: u32,
}

impl Traffic {
    fn flood_at(self) -> Duration {
        INTERVAL * self.quiet / 8
    }

    fn arrivals(self) -> Vec<Arrival> {
        let arrival = |at, tenant: &str, key: u32| Arrival {
            at,
            queue: key % QUEUES,
            key: format!("{tenant}/{key}").into(),
        };
        let quiet =
            |nth| arrival(INTERVAL * nth, &format!("quiet-{}", nth % QUIET_TENANTS), nth % 1_000);
        let flood = (0..self.flood).map(|nth| arrival(self.flood_at(), "noisy", nth % 2_000));
        let mut arrivals: Vec<_> = (0..self.quiet).map(quiet).chain(flood).collect();
        arrivals.sort_by_key(|arrival| arrival.at);
        arrivals
    }

    fn description(self) -> String {
        format!(
            "{QUIET_TENANTS} quiet tenants send {:.0} msg/s in all. After {} ms, another sends {} \
             messages at once. Calls take {} ms, on {THREADS} threads.",
            1.0 / INTERVAL.as_secs_f64(),
            self.flood_at().as_millis(),
            HumanCount(self.flood.into()),
            CALL.as_millis(),
        )
    }
}

struct Run {
    has_tenants: bool,
    /// Each quiet message's arrival time, and the time from then to its call, in order of arrival.
    waits: Vec<(Duration, Duration)>,
    latency_us: Histogram<u64>,
    elapsed: Duration,
    verdict: Verdict,
}

/// Runs the scenario, prints its figures and writes the report. High latency is not an error.
pub(super) fn run(plan: &Plan, is_quick: bool) -> Ended {
    let divisor = if is_quick { 4 } else { 1 };
    let traffic = Traffic { quiet: 4_000 / divisor, flood: 16_000 / divisor };
    say(&wrap(&traffic.description()));
    let runs = [consume(traffic, false)?, consume(traffic, true)?];
    let text = if plan.json {
        json!({ "without_tenants": runs[0].json(), "with_tenants": runs[1].json() }).to_string()
    } else {
        let [without, with] =
            runs.each_ref().map(|run| wrap(&format!("{:16}  {}", run.name(), run.summary())));
        format!("{without}\n{with}\n\nreport: {}", plan.report.display())
    };
    outcome::print(&format!("{text}\n"))?;
    page::write(&plan.report, "Keylane: noisy tenant", &report(traffic, &runs)?)
        .map_err(failure)?;
    match runs.iter().find(|run| !run.is_clean()) {
        Some(run) => Err(Failure::Broken(format!("{}: {}", run.name(), run.verdict))),
        None => Ok(()),
    }
}

fn by_prefix() -> Tenants {
    Tenants::by(|message| {
        let Some(key) = message.key_bytes() else { return Ok(None) };
        Ok(key.iter().position(|byte| *byte == b'/').map(|end| key.slice(..end)))
    })
}

fn consume(traffic: Traffic, has_tenants: bool) -> Ended<Run> {
    let arrivals = traffic.arrivals();
    let due: Vec<_> = arrivals.iter().map(|arrival| arrival.at).collect();
    let (source, recorder) = (Arrivals::new(QUEUES, arrivals), Recorder::new(Scope::key()));
    let (began, committed) = (source.began(), source.committed());
    let waits = Arc::new(Mutex::new(Vec::new()));
    let (checker, measured) = (recorder.clone(), Arc::clone(&waits));
    let listener = listen::each(move |message: &Message, context| {
        let call = checker.begin(message, context.shard(), context.attempt());
        if message.key().is_some_and(|key| key.starts_with(b"quiet")) {
            let number = u64::from_le_bytes(message.payload().unwrap_or_default().try_into()?);
            let due: Duration = due[usize::try_from(number)?];
            let now = began.get().map(Instant::elapsed).unwrap_or_default();
            measured.lock().push((due, now.saturating_sub(due)));
        }
        thread::sleep(CALL);
        call.settle(guarantee::Outcome::Done);
        Ok(Outcome::Done)
    });
    let builder = Consumer::builder(Recorded::new(source, &recorder)).shards(THREADS);
    let builder = if has_tenants { builder.tenants(by_prefix()) } else { builder };
    let (started, failed) = (Instant::now(), |error| Failure::other("run the consumer", error));
    let consumer = builder.commit_interval(INTERVAL * 50).start(listener).map_err(failed)?;
    let (mut calls, mut called_at) = (0, started);
    while committed.load(Ordering::Acquire) < u64::from(traffic.quiet + traffic.flood) {
        thread::sleep(INTERVAL * 50);
        let before = std::mem::replace(&mut calls, consumer.metrics().succeeded);
        if before != calls {
            called_at = Instant::now();
        } else if called_at.elapsed() > STALLED {
            return Err(Failure::Broken(format!("the consumer stalled: {}", consumer.health())));
        }
    }
    let elapsed = started.elapsed();
    consumer.stop(STALLED).map_err(failed)?;
    let mut waits = std::mem::take(&mut *waits.lock());
    waits.sort_unstable();
    let mut latency_us = Histogram::new(3).expect("three digits are allowed");
    for (_, wait) in &waits {
        latency_us += u64::try_from(wait.as_micros()).unwrap_or(u64::MAX);
    }
    Ok(Run { has_tenants, waits, latency_us, elapsed, verdict: recorder.verdict() })
}

impl Run {
    fn name(&self) -> &'static str {
        if self.has_tenants { "with tenants" } else { "without tenants" }
    }

    fn is_clean(&self) -> bool {
        self.verdict.is_clean() && self.verdict.committed
    }

    fn latency(&self, quantile: f64) -> String {
        milliseconds(self.latency_us.value_at_quantile(quantile) as f64 / 1_000.0)
    }

    fn summary(&self) -> String {
        let [p50, p99, max] = [0.5, 0.99, 1.0].map(|quantile| self.latency(quantile));
        format!(
            "quiet tenants' p50 {p50} · p99 {p99} · max {max}; {} messages in {:.1?}",
            HumanCount(self.verdict.delivered),
            self.elapsed
        )
    }

    fn json(&self) -> Value {
        json!({
            "delivered": self.verdict.delivered,
            "quiet_delivered": self.waits.len(),
            "quiet_latency_us": Percentiles::of(&self.latency_us),
            "elapsed_s": self.elapsed.as_secs_f64(),
            "guarantees_held": self.is_clean(),
        })
    }

    fn over_time(&self) -> Vec<(f64, f64)> {
        let slowest = self.waits.chunks(POINT).filter_map(|it| it.iter().max_by_key(|it| it.1));
        slowest
            .map(|(at, wait)| (at.as_secs_f64(), (wait.as_secs_f64() * 1e3).max(0.001)))
            .collect()
    }
}

fn report(traffic: Traffic, runs: &[Run; 2]) -> Ended<String> {
    let chart = |title: &str, x, points: fn(&Run) -> Vec<(f64, f64)>| {
        let line = |run: &Run| Line {
            name: run.name().to_owned(),
            colour: if run.has_tenants { Colour::KeySharded } else { Colour::QueueLocked },
            points: points(run),
        };
        let (y, lines) = ((Axis::Tenfold, "latency"), runs.iter().map(line).collect());
        Chart { title: title.to_owned(), x, y, y_label: milliseconds, lines }
    };
    let charts = [
        chart(
            "Quiet tenants: slowest message per 50 ms",
            (Axis::Linear, "arrival (s)"),
            Run::over_time,
        ),
        chart("Quiet tenants: latency", (Axis::Nines, "percentile"), |run| {
            by_nines(&run.latency_us)
        }),
    ];
    let check = |run: &Run| {
        let (mark, detail) = match run.is_clean() {
            true => ("✓", "all guarantees held".to_owned()),
            false => ("<span class=\"no\">✗</span>", escaped(&run.verdict.to_string())),
        };
        format!("<li>{mark} <b>{}</b>: {}; {detail}", run.name(), run.summary())
    };
    let [without, with] = runs.each_ref().map(|run| run.latency(0.99));
    let class = if runs.iter().all(Run::is_clean) { "" } else { " class=\"no\"" };
    Ok(format!(
        "<h1{class}>Quiet tenants' p99 latency is {with} with tenants, and {without} without</h1>\
         <p>{} Latency runs from a message's scheduled arrival to its call.</p>{}\
         <ul class=\"checks\">{}</ul>",
        traffic.description(),
        page::charts(&charts).map_err(failure)?,
        runs.each_ref().map(check).concat(),
    ))
}
