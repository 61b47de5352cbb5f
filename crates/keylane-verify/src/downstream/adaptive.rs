//! Adaptive concurrency, compared with the best fixed limit on the same engine and service.

use std::ops::Range;
use std::time::Duration;

use super::service::Model;
use super::setup::{Ran, Setup};
use super::{Check, Figure, MS, SECOND};
use crate::config::Adaptive;
use crate::config::Setting;
use crate::rig::Capacity::{self, Collapsing, Pool, Rate, Resized};

const TIMEOUT: Duration = Duration::from_secs(30);

/// A target in addition to goodput and latency.
#[derive(Clone, Copy)]
enum Also {
    /// `Reaches(from, limit)`: goodput must reach 90 % of the final goodput under the best fixed
    /// limit. It has `limit` seconds to do so, counted from second `from` of the run.
    Reaches(usize, f64),
    /// Like `Reaches`, but for 80 % of the final goodput.
    Ramps(usize, f64),
    RejectedPercent(f64),
    Rejected(f64),
    /// In the second half of the run, each consumer gets at least 0.8 of an equal share.
    Fair,
    /// In the second half of the run, at most 1 % of the calls time out.
    InTime,
    /// The second half of the run also meets the goodput target by itself.
    Settles,
}

/// A tuple of the best fixed limit, the minimum goodput in percent, and the maximum latency as a
/// factor. Both bounds are relative to the results under the fixed limit.
type Targets = (usize, f64, f64);

pub(super) fn checks() -> Vec<Check> {
    use Also::{Fair, Ramps, Reaches, Rejected, RejectedPercent};
    const STARTS: &[Also] = &[Reaches(0, 10.0)];
    let (of, pool, unlimited) = (Setup::new, Model::pool, Model::unlimited);
    let hour = Setup { seconds: 3_600, ..of(pool(8)) };
    let knee = of(Model::of(Collapsing(48)));
    let rate = of(Model::of(Rate(1_000)));
    // While the concurrency limit grows at the start, it overshoots the service's rate limit, and
    // the rejections open the breaker many times per second.
    let rate_start = Setup { seconds: 12, ..rate.clone() };
    let capacity = of(Model::of(Resized(&[(0, 64), (100, 32), (200, 128)])));
    let triple = of(Model { factors: &[(100, 3)], ..Model::of(Resized(&[(0, 64), (100, 192)])) });
    let outage = of(Model { outage: 100..160, ..pool(64) });
    let failing = |failures| of(Model { failures, ..pool(64) });
    // If the failures happen to end while the engine is testing a lower concurrency limit, the
    // engine may wrongly conclude that the lower limit has stopped the failures.
    let bad_deploy = Model { failures: 0.85, failing: 20..50, factors: &[(0, 10)], ..pool(128) };
    let shared = |consumers| Setup { consumers, ..of(pool(128)) };
    let two_durations = of(Model { tail: (0.1, 500), speedup: 50, ..pool(32) });
    let few_keys = Setup { key: |offset| offset % 5, ..of(pool(64)) };
    let poison_run = Setup {
        key: |offset| if (100_000..102_000).contains(&offset) { offset } else { offset % 5_000 },
        ..of(Model { poison: 100_000..102_000, ..pool(64) })
    };
    // An endpoint that takes 200 ms, with the forwarder's maximum concurrency of 512.
    let mut remote = of(Model { factors: &[(0, 4)], outage: 60..90, ..unlimited() });
    (remote.seconds, remote.config.flow.concurrency_limit) = (160, Some(512));
    // The initial concurrency limit is already the maximum and overloads the service, so the engine
    // never measures a latency without queueing.
    let mut low_ceiling = of(Model { factors: &[(0, 8)], ..pool(4) });
    (low_ceiling.seconds, low_ceiling.config.flow.concurrency_limit) = (1_800, Some(16));
    // A group of eight members whose calls take 2 s.
    let slow_group = |stagger| {
        let model = Model { factors: &[(0, 40)], ..pool(128) };
        let mut setup = Setup { consumers: 8, stagger, seconds: 900, ..of(model) };
        (setup.key, setup.config.in_flight_max) = (|offset| offset, Setting::Default(1_200));
        setup.config.flow.concurrency_limit = Some(512);
        setup.config.flow.call_timeout = Some(TIMEOUT);
        setup
    };
    vec![
        check("8 members start together", slow_group(Duration::ZERO), (16, 80.0, 8.0), &[]).slow(),
        check("8 members start in turn", slow_group(30 * SECOND), (16, 80.0, 8.0), &[]).slow(),
        check("200 ms", remote, (512, 85.0, 1.1), &[Ramps(0, 15.0), Ramps(90, 15.0)]).slow(),
        check("low ceiling", low_ceiling, (4, 80.0, 3.0), &[]),
        check("pool 8", of(pool(8)), (8, 80.0, 3.0), STARTS),
        check("an hour of pool 8", hour, (8, 80.0, 3.0), STARTS).slow(),
        check("pool 200", of(pool(200)), (200, 80.0, 3.0), STARTS).slow(),
        check("knee", knee, (48, 80.0, 3.0), &[]).slow(),
        check("rate", rate, (50, 80.0, 3.0), &[RejectedPercent(25.0)]).slow(),
        check("first seconds of a rate", rate_start, (50, 80.0, 3.0), &[RejectedPercent(25.0)]),
        check("unlimited", of(unlimited()), (1_000, 92.0, 1.1), STARTS).slow(),
        check("tail", of(Model { tail: (0.01, 100), ..pool(64) }), (64, 80.0, 3.0), &[]).slow(),
        check("two durations", two_durations, (32, 80.0, 3.0), &[]).slow(),
        check("capacity", capacity, (128, 80.0, 3.0), &[Reaches(200, 12.0)]).slow(),
        check("triple", triple, (192, 80.0, 3.0), &[Reaches(100, 35.0)]).slow(),
        check("5 % fail", failing(0.05), (64, 80.0, 3.0), STARTS).slow(),
        check("outage", outage, (64, 80.0, 3.0), &[Rejected(1_500.0), Reaches(160, 5.0)]).slow(),
        check("4 consumers", shared(4), (32, 80.0, 8.0), &[Fair]).slow(),
        check("16 consumers", shared(16), (8, 80.0, 8.0), &[Fair]).slow(),
        check("5 keys", few_keys, (5, 99.0, 1.05), &[]),
        check("50 % fail", failing(0.5), (64, 80.0, 3.0), &[]).slow(),
        check("85 % fail for 30 s", of(bad_deploy), (128, 80.0, 3.0), &[Reaches(50, 15.0)]),
        check("2,000 poison messages", poison_run, (64, 80.0, 3.0), &[]).slow(),
    ]
}

/// Returns checks for each kind of limited endpoint, with 1 and 16 members, and with the
/// forwarder's default maximum concurrency and timeout.
pub(super) fn saturation_checks() -> Vec<Check> {
    const ALSO: &[Also] = &[Also::Settles, Also::InTime, Also::RejectedPercent(25.0)];
    let mut checks = Vec::new();
    for (factors, seconds) in [(&[(0, 4)], 240), (&[(0, 20)], 1_200)] {
        let millis = 50 * factors[0].1;
        let endpoints: [Capacity; 3] = [Pool(96), Collapsing(96), Rate(96_000 / millis)];
        for capacity in endpoints {
            for (consumers, stagger) in [(1, 0), (16, 0), (16, 10 * millis)] {
                let (model, stagger) = (Model { factors, ..Model::of(capacity) }, stagger * MS);
                let mut setup = Setup { consumers, stagger, seconds, ..Setup::new(model) };
                (setup.key, setup.config.in_flight_max) =
                    (|offset| offset, Setting::Default(1_200));
                setup.config.flow.concurrency_limit = Some(512);
                setup.config.flow.call_timeout = Some(TIMEOUT);
                let name =
                    format!("{capacity:?} × {millis} ms, {consumers} members {stagger:?} apart");
                let latency_max = if consumers == 1 { 3.0 } else { 8.0 };
                let targets = (96 / consumers as usize, 80.0, latency_max);
                checks.push(check(&name, setup, targets, ALSO).slow());
            }
        }
    }
    checks
}

fn check(name: &str, setup: Setup, targets: Targets, also: &'static [Also]) -> Check {
    let (limit, goodput_min, latency_max) = targets;
    Check::of_goals(format!("adaptive, {name}"), move |seed| {
        let (mut fixed, mut adaptive) = (setup.clone(), setup.clone());
        fixed.config.flow.concurrency_limit = Some(limit);
        adaptive.config.flow.adaptive = Some(Adaptive::default());
        let (fixed, ran, end) = (fixed.run(seed), adaptive.run(seed), setup.seconds as usize);
        let latency = |ran: &Ran| ran.tally.latency.as_secs_f64() / ran.tally.successes as f64;
        let goodput = 100.0 * ran.goodput(0..end) / fixed.goodput(0..end);
        let rejected = ran.tally.rejected as f64;
        let also = also.iter().map(|also| match *also {
            Also::Reaches(from, most) => {
                let seconds = ran.seconds_to_reach(fixed.goodput(end - 50..end), from);
                Figure::at_most("seconds to 90 %", seconds, most)
            }
            Also::Ramps(from, most) => {
                let seconds = ran.seconds_to_reach(fixed.goodput(end - 50..end) * 8.0 / 9.0, from);
                Figure::at_most("seconds to 80 %", seconds, most)
            }
            Also::RejectedPercent(most) => {
                Figure::at_most("% rejected", 100.0 * rejected / ran.tally.calls as f64, most)
            }
            Also::Rejected(most) => Figure::at_most("rejected", rejected, most),
            Also::InTime => {
                let is_timeout = |call: &&Range<Duration>| {
                    call.end >= call.start + TIMEOUT && call.end > SECOND * setup.seconds / 2
                };
                let timeouts = ran.tally.abandoned.iter().filter(is_timeout).count() as f64;
                Figure::at_most("% timeouts", 200.0 * timeouts / ran.tally.calls as f64, 1.0)
            }
            Also::Settles => {
                let share = ran.goodput(end / 2..end) / fixed.goodput(end / 2..end);
                Figure::at_least("% in the second half", 100.0 * share, goodput_min)
            }
            Also::Fair => {
                let each = ran.tally.messages.iter().map(|it| it[end / 2..].iter().sum::<u64>());
                let equal = each.clone().sum::<u64>() as f64 / f64::from(setup.consumers);
                Figure::at_least("least share", each.min().unwrap_or(0) as f64 / equal, 0.8)
            }
        });
        let figures = [
            Figure::at_least("% goodput", goodput, goodput_min),
            Figure::at_most("latency", latency(&ran) / latency(&fixed), latency_max),
        ];
        figures.into_iter().chain(also).collect()
    })
}
