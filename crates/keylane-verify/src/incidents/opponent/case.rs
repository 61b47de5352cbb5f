//! A workload, an endpoint and one incident. A seed draws each dimension independently.

use std::fmt;
use std::ops::Range;
use std::time::Duration;

use super::plain::Settings;
use crate::incidents::draw::whole;
use crate::incidents::examples::service;
use crate::incidents::options::Options;
use crate::incidents::scenario::{MS, Product, SECOND, Scenario};
use crate::incidents::world::TAIL;
use crate::sim::random::Random;

/// Keeps a seed cheap. Fast calls therefore reach a high load only behind a backlog.
const RATE_MAX: f64 = 100.0;
/// The default of `open_max`.
const SERVICE_CEILING: usize = 1_000;

#[derive(Debug, Clone)]
pub(super) struct Case {
    /// It has no incidents of its own.
    pub(super) workload: Scenario,
    pub(super) has_sink: bool,
    pub(super) spread: Spread,
    pub(super) capacity: Capacity,
    pub(super) what: What,
    pub(super) whom: Whom,
    /// Of the keys, the messages or the calls, where `whom` is a part of them.
    pub(super) share: f64,
    pub(super) time: Range<Duration>,
    /// An error takes as long as a success, instead of a millisecond.
    pub(super) has_slow_errors: bool,
    /// One healthy message, in the middle of the run, takes this long.
    pub(super) outlier: Option<Duration>,
    /// The engine's process stalls for up to this long at a time, as on an overloaded machine.
    pub(super) stalls: Option<Duration>,
    /// The engine may have at most this share of the loop's failed calls.
    pub(super) advantage: Option<f64>,
}

/// The distribution of call times.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Spread {
    Constant,
    /// From 0.5 to 1.5 times the median.
    Uniform,
    /// With σ = 0.5.
    LogNormal,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Capacity {
    Unlimited,
    /// So many servers behind one queue.
    Pool(u32),
    /// With n calls above this number k, all run at the speed (k/n)².
    Collapsing(u32),
    /// So many calls in each window. Others get a 429, with the window's end as `Retry-After`.
    Quota(u32, Duration),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum What {
    Slow(Duration),
    Hangs,
    /// With its `Retry-After`.
    Status(u16, Option<Duration>),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Whom {
    Nobody,
    /// So many consecutive ones.
    Messages(u32),
    Key,
    ScatteredKeys,
    EventType,
    Tenant,
    Instance,
    Everyone,
}

impl Case {
    pub(super) fn draw(seed: u64) -> Self {
        use Whom::{EventType, Everyone, Instance, Key, Messages, Nobody, ScatteredKeys, Tenant};
        let random = &mut Random::new(seed ^ 0x100F);
        let whom = [Nobody, Messages(1), Key, ScatteredKeys, EventType, Tenant, Instance, Everyone];
        let whom = random.pick(&whom);
        let workload = draw_workload(whom, random);
        let (latency, arrivals) = (workload.latency, workload.length - TAIL);
        let delay = random.pick(&[None, Some(SECOND), Some(5 * SECOND), Some(30 * SECOND)]);
        let slow = (random.pick(&[2, 20]) * SECOND).max(5 * latency).min(28 * SECOND);
        let what = random.pick(&[
            What::Slow(slow),
            What::Hangs,
            What::Status(400, None),
            What::Status(429, delay),
            What::Status(500, None),
            What::Status(503, delay),
        ]);
        // The steady load fits. A backlog, or the end of an outage, exceeds the capacity.
        let rate = workload.rate * random.pick(&[1.5, 2.0, 4.0]);
        let calls_in = |time: Duration| whole((rate * time.as_secs_f64()).ceil()).max(4);
        let window = random.pick(&[1, 10]) * SECOND;
        let capacity = random.pick(&[
            Capacity::Unlimited,
            Capacity::Pool(calls_in(latency)),
            Capacity::Collapsing(calls_in(latency)),
            Capacity::Quota(calls_in(window), window),
        ]);
        let start = arrivals.mul_f64(random.pick(&[0.0, 0.1, 0.3]));
        Self {
            workload,
            has_sink: random.chance(0.5),
            spread: random.pick(&[Spread::Constant, Spread::Uniform, Spread::LogNormal]),
            capacity,
            what,
            whom,
            share: random.pick(&[0.001, 0.01, 0.05, 0.1, 0.3, 0.5]),
            time: start..start + arrivals.mul_f64(random.pick(&[0.2, 0.7])),
            has_slow_errors: random.chance(0.3),
            outlier: None,
            stalls: None,
            advantage: None,
        }
    }

    /// The mean number of concurrent calls that the arrivals need.
    pub(super) fn load(&self) -> f64 {
        self.workload.rate * self.workload.latency.as_secs_f64()
    }

    /// A run ends at this time, unless every message is finished earlier.
    pub(super) fn end(&self) -> Duration {
        2 * self.workload.length + 120 * SECOND
    }

    pub(super) fn loop_settings(&self, seed: u64) -> Settings {
        let Options { config, open_max } = Options::of(&self.workload, seed);
        Settings {
            ceiling: open_max.unwrap_or(SERVICE_CEILING),
            timeout: config.flow.call_timeout.expect("a service has one"),
            backoff: config.failure.backoff_first..config.failure.backoff_max,
            jitter: config.failure.jitter,
            has_sink: self.has_sink,
            end: self.end(),
            seed,
        }
    }
}

fn draw_workload(whom: Whom, random: &mut Random) -> Scenario {
    let latency = random.pick(&[1, 10, 50, 200, 1_000, 2_000, 5_000, 20_000]) * MS;
    let load: f64 = random.pick(&[1.0, 3.0, 10.0, 30.0, 100.0, 200.0]);
    let rate = (load / latency.as_secs_f64()).min(RATE_MAX).min(10.0 * load);
    let tenants = match whom {
        Whom::Tenant => random.pick(&[3, 10, 100]),
        _ => random.pick(&[0, 0, 0, 10]),
    };
    let keys = random.pick(&[100, 500, 4_000]).max(whole(5.0 * load));
    Scenario {
        product: random.pick(&[Product::Forwarder, Product::Forwarder, Product::Service]),
        tenants,
        is_skewed: false,
        keys: keys.div_ceil(tenants.max(1)),
        rate,
        backlog: whole(load * random.pick(&[0.0, 0.0, 10.0])),
        latency,
        length: (20 * latency).max(45 * SECOND) + TAIL,
        ..service([])
    }
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { spread, capacity, what, whom, share, time, .. } = self;
        let Scenario { product, tenants, keys, rate, backlog, latency, .. } = &self.workload;
        write!(f, "{product:?}, {rate}/s × {latency:?} {spread:?}, backlog {backlog}, ")?;
        write!(f, "{tenants} tenants, {keys} keys, {capacity:?}")?;
        f.write_str(if self.has_sink { ", sink" } else { "" })?;
        if *whom == Whom::Nobody {
            return Ok(());
        }
        let pace = if self.has_slow_errors { " slowly" } else { "" };
        write!(f, "; {what:?}{pace} for {whom:?} {share} in {time:.0?}")
    }
}
