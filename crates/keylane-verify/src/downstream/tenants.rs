//! Checks the fairness between tenants, and their circuit breakers.

use keylane_source::Message;

use super::service::Model;
use super::setup::Setup;
use super::{Check, Figure};
use crate::config::{CircuitBreaker, Effect, FailurePolicy, Limits, Rate, Rule, Subject, Tenants};
use crate::rig::Kind;

type Scenario = fn(Setup, u64) -> Vec<Figure>;

pub(super) fn checks() -> Vec<Check> {
    let scenarios: [(&str, Scenario); 6] = [
        ("weights 9 : 1", weights),
        ("calls of 10 times the duration", slow_calls),
        ("alone", alone),
        ("rate and concurrency limits", limits),
        ("30 % of the keys are down", outage),
        ("180 of 181 are down", most_are_down),
    ];
    let mut checks = Vec::new();
    for (name, scenario) in scenarios {
        for kind in [Kind::Each, Kind::AsyncEach, Kind::Batches, Kind::AsyncBatches] {
            let mut setup =
                Setup { kind, queues: 2, seconds: 60, ..Setup::new(Model::unlimited()) };
            match kind {
                Kind::Each | Kind::Batches => setup.config.shards = 16,
                _ => setup.config.flow.concurrency_limit = Some(64),
            }
            (setup.config.batch_max, setup.config.in_flight_bytes_max) = (4, 8 << 20);
            setup.config.tenants = Some(by(|message| message.queue().index().into()));
            let name = format!("tenants, {name}, {kind:?}");
            let check = Check::new(name, move |seed| scenario(setup.clone(), seed));
            checks.push(if kind == Kind::Batches { check } else { check.slow() });
        }
    }
    checks
}

fn by(number: fn(&Message) -> u64) -> Tenants {
    Tenants::by(move |message| Ok(Some(number(message).to_string().into())))
}

fn limit_first(setup: &mut Setup, limits: Limits) {
    setup.config.rules = vec![Rule::new(Subject::tenant("0"), Effect::Limit(limits))];
}

/// The listener time of tenant 0, relative to that of tenant 1.
fn ratio(setup: &Setup, seed: u64) -> f64 {
    let tally = setup.run(seed).tally;
    tally.first_queue.div_duration_f64(tally.latency - tally.first_queue)
}

fn weights(mut setup: Setup, seed: u64) -> Vec<Figure> {
    limit_first(&mut setup, Limits::default().weight(9));
    setup.seconds = 180; // Until the backlog has gathered on the shards with the most keys.
    vec![Figure("ratio of listener time", ratio(&setup, seed), 8.1..=9.9)]
}

fn slow_calls(mut setup: Setup, seed: u64) -> Vec<Figure> {
    setup.model.first_queue = 10;
    let with = ratio(&setup, seed);
    setup.config.tenants = None;
    vec![
        Figure("ratio of listener time", with, 0.8..=1.2),
        Figure::at_least("without tenants", ratio(&setup, seed), 5.0),
    ]
}

fn alone(mut setup: Setup, seed: u64) -> Vec<Figure> {
    setup.queues = 1;
    let with = setup.run(seed).goodput(5..60);
    setup.config.tenants = None;
    vec![Figure::at_least(
        "% of the throughput",
        100.0 * with / setup.run(seed).goodput(5..60),
        95.0,
    )]
}

fn limits(mut setup: Setup, seed: u64) -> Vec<Figure> {
    setup.queues = 1;
    limit_first(&mut setup, Limits::default().rate(Rate::per_second(100).burst(8)));
    let rate = setup.run(seed).goodput(5..60);
    limit_first(&mut setup, Limits::default().concurrency(3));
    let calls = setup.run(seed).tally.latency.as_secs_f64() / 60.0;
    vec![Figure("msg/s", rate, 98.0..=102.0), Figure("concurrent calls", calls, 2.9..=3.0)]
}

/// 30 % of the keys belong to one tenant, which is down for 30 s.
fn outage(mut setup: Setup, seed: u64) -> Vec<Figure> {
    setup.model = Model { outage: 2..32, tenths: 3, ..Model::unlimited() };
    (setup.queues, setup.messages, setup.key) = (1, 10_000, |offset| offset);
    setup.config.tenants = Some(by(|message| u64::from(message.offset().get() % 10 < 3)));
    setup.config.failure = FailurePolicy::default().attempts_max(5);
    setup.config.flow.circuit_breaker = Some(CircuitBreaker::default());
    setup.config.flow.rate_limit = Some(Rate::per_second(300));
    let ran = setup.run(seed);
    vec![
        Figure::exactly("succeeded", ran.metrics.succeeded, 10_000),
        Figure::at_most("failed calls", ran.tally.rejected as f64, 300.0),
        Figure::at_least("others' msg/s", ran.goodput(5..20), 250.0),
    ]
}

/// 180 tenants are down. A failure takes as long as a success, so their probes alone could occupy
/// all 16 workers.
fn most_are_down(mut setup: Setup, seed: u64) -> Vec<Figure> {
    setup.model.poison = 0..900;
    (setup.queues, setup.key, setup.config.batch_max) = (1, |offset| offset, 1);
    setup.config.tenants = Some(by(|message| match message.offset().get() {
        offset @ 0..900 => offset % 180,
        _ => 180,
    }));
    setup.config.failure = FailurePolicy::default().attempts_max(1_000);
    setup.config.flow.circuit_breaker = Some(CircuitBreaker::default());
    setup.config.flow.concurrency_limit = Some(16);
    let ran = setup.run(seed);
    vec![Figure::at_least("the healthy one's msg/s", ran.goodput(15..30), 40.0)]
}
