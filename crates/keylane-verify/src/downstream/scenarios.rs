//! Checks the circuit breaker, timeouts and rate limits.

use super::service::Model;
use super::setup::Setup;
use super::{Check, Figure, SECOND};
use crate::config::{CircuitBreaker, DeadLetterBudget, FailurePolicy, Mode, Rate};
use crate::rig::Kind;

type Scenario = fn(Setup, u64) -> Vec<Figure>;

pub(super) fn checks() -> Vec<Check> {
    let scenarios: [(&str, Scenario); 9] = [
        ("outage, 5 attempts", |setup, seed| outage(setup, attempts(5), seed)),
        ("outage, 1 attempt", |setup, seed| outage(setup, attempts(1), seed)),
        ("outage, default policy", |setup, seed| outage(setup, FailurePolicy::default(), seed)),
        ("outage, few messages", outage_with_few_messages),
        ("dead key", dead_key),
        ("poison run", poison_run),
        ("only poison", only_poison),
        ("rate limit", rate_limit),
        ("key rate limit", key_rate_limit),
    ];
    let mut checks = vec![
        Check::new("outage, no breaker", outage_without_breaker).slow(),
        Check::new("outage, whole batches", whole_batches),
        Check::new("outage, hanging calls", hanging_calls),
        Check::new("outage, timeouts from overload", overload),
        Check::new("partial outage, dead-letter budget", partial_outage),
        Check::new("partial outage, blocked keys fill the window", blocked_keys),
        Check::new("outage of one key, dead-letter budget", outage_of_one_key),
        Check::new("only poison, dead-letter budget", poison_drains),
        Check::new("ten million rate-limited keys", |_| many_keys()),
    ];
    for (name, scenario) in scenarios {
        for mode in [Mode::KeySharded, Mode::QueueLocked, Mode::Concurrent] {
            for kind in [Kind::AsyncEach, Kind::AsyncBatches, Kind::Each, Kind::Batches] {
                let is_blocking = matches!(kind, Kind::Each | Kind::Batches);
                // Skip the combinations that queue-locked mode does not support here: blocking
                // listeners and poison messages. A poison message blocks its whole queue, so no
                // later message can probe the service.
                if mode == Mode::QueueLocked && (is_blocking || name == "poison run") {
                    continue;
                }
                let mut setup = Setup { kind, ..Setup::new(Model::unlimited()) };
                (setup.config.mode, setup.config.shards) = (mode, if is_blocking { 16 } else { 2 });
                setup.config.batch_max = 4;
                let name = format!("{name}, {mode:?}, {kind:?}");
                let check = Check::new(name, move |seed| scenario(setup.clone(), seed));
                let is_usual = (mode, kind) == (Mode::KeySharded, Kind::AsyncEach);
                checks.push(if is_usual { check } else { check.slow() });
            }
        }
    }
    checks
}

fn attempts(attempts: u32) -> FailurePolicy {
    FailurePolicy::default().attempts_max(attempts)
}

fn with_breaker(mut setup: Setup, failure: FailurePolicy) -> Setup {
    setup.config.failure = failure;
    setup.config.flow.circuit_breaker = Some(CircuitBreaker::default());
    setup
}

/// 200,000 messages of 50,000 keys; the service is down for 60 s.
fn with_outage(setup: Setup) -> Setup {
    let model = Model { outage: 1..61, ..setup.model };
    Setup { model, queues: 8, messages: 25_000, key: |offset| offset % 6_250, seconds: 66, ..setup }
}

fn outage(setup: Setup, failure: FailurePolicy, seed: u64) -> Vec<Figure> {
    let mut setup = with_breaker(with_outage(setup), failure);
    // The breaker stays closed while calls that began before the outage still succeed. So the
    // number of failures depends on the seed: about 1,100 to 1,400, or 1,200 to 1,600 with async
    // batches.
    let failed_max = if setup.kind == Kind::AsyncBatches { 1_700.0 } else { 1_500.0 };
    if setup.kind == Kind::AsyncBatches {
        setup.messages *= 2; // Or the topic would end before the throughput is measured.
    }
    let ran = setup.run(seed);
    vec![
        Figure::exactly("dead letters", ran.metrics.dead_lettered, 0),
        Figure::at_most("failed calls", ran.tally.rejected as f64, failed_max),
        Figure::at_most("seconds to 90 %", ran.seconds_to_reach(ran.goodput(0..1), 61), 5.0),
        Figure::exactly("openings", ran.metrics.flow.breaker_openings, 1),
    ]
}

/// The control experiment: without a breaker, the same outage causes many dead letters.
fn outage_without_breaker(seed: u64) -> Vec<Figure> {
    let mut setup = with_outage(Setup::new(Model::unlimited()));
    setup.config.failure = attempts(5);
    let ran = setup.run(seed);
    vec![
        Figure::at_least("dead letters", ran.metrics.dead_lettered as f64, 10_000.0),
        Figure::at_least("failed calls", ran.tally.rejected as f64, 50_000.0),
    ]
}

/// An outage with only two messages. Their retries would run out before the breaker has seen the 20
/// failures that normally open it, but they must still succeed. If the outage outlasts
/// `give_up_after` and not yet the second wait, it costs one of them.
fn outage_with_few_messages(setup: Setup, seed: u64) -> Vec<Figure> {
    let model = Model { outage: 0..50, ..Model::unlimited() };
    let setup = Setup { model, queues: 2, messages: 1, seconds: 52, ..setup };
    let ran = with_breaker(setup.clone(), attempts(3)).run(seed);
    let timed = with_breaker(setup, FailurePolicy::default().give_up_after(20 * SECOND)).run(seed);
    vec![
        Figure::exactly("succeeded", ran.metrics.succeeded, 2),
        Figure::exactly("after give_up_after", timed.metrics.succeeded, 1),
    ]
}

fn whole_batches(seed: u64) -> Vec<Figure> {
    let mut setup = Setup::new(Model { outage: 0..3, ..Model::unlimited() });
    (setup.kind, setup.messages, setup.seconds) = (Kind::Batches, 4_000, 120);
    (setup.config.shards, setup.config.batch_max) = (4, 64);
    let (without, ran) = (setup.run(seed), with_breaker(setup, attempts(5)).run(seed));
    vec![
        Figure::exactly("succeeded", ran.metrics.succeeded, 4_000),
        Figure::at_most("successful calls", ran.tally.successes as f64, 80.0),
        Figure::at_most("failed calls", ran.tally.rejected as f64, 50.0),
        Figure::at_least("calls without breaker", without.tally.calls as f64, 4_000.0),
    ]
}

fn hanging_calls(seed: u64) -> Vec<Figure> {
    let mut setup = with_outage(Setup::new(Model { hangs: true, ..Model::unlimited() }));
    setup.config.flow.concurrency_limit = Some(20);
    setup.config.flow.call_timeout = Some(2 * SECOND);
    outage(setup, attempts(5), seed)
}

/// A service with 40 servers slows from 20 to 200 ms per call for 30 s. It can serve 6,000 calls
/// during that time.
fn overload(seed: u64) -> Vec<Figure> {
    let model = Model { factors: &[(0, 2), (3, 20), (33, 2)], speedup: 5, ..Model::pool(40) };
    let mut setup = Setup { seconds: 40, ..Setup::new(model) };
    setup.config.flow.call_timeout = Some(SECOND);
    let ran = with_breaker(setup, FailurePolicy::default()).run(seed);
    vec![
        Figure::at_least("% of capacity", ran.goodput(3..33) / 2.0, 80.0),
        Figure::at_most("seconds to 90 %", ran.seconds_to_reach(2_000.0, 33), 3.0),
    ]
}

/// 30 % of 200,000 keys are down for 30 s. Healthy keys succeed as fast as the limits allow.
fn with_partial_outage(failure: FailurePolicy) -> Setup {
    let model = Model { outage: 2..32, tenths: 3, ..Model::unlimited() };
    let setup = Setup { key: |offset| offset % 200_000, seconds: 75, ..Setup::new(model) };
    with_breaker(setup, failure)
}

fn with_budget(mut setup: Setup) -> Setup {
    setup.config.flow.dead_letter_budget = Some(DeadLetterBudget::default());
    setup
}

fn partial_outage(seed: u64) -> Vec<Figure> {
    let mut setup = Setup { messages: 34_000, ..with_partial_outage(attempts(5)) };
    // This rate leaves room for 1,000 new messages per second, plus the retries of the failing
    // messages.
    setup.config.flow.rate_limit = Some(Rate::per_second(2_200));
    let (without, ran) = (setup.run(seed), with_budget(setup).run(seed));
    vec![
        Figure::at_least("dead letters without", without.metrics.dead_lettered as f64, 8_000.0),
        Figure::at_most("dead letters", ran.metrics.dead_lettered as f64, 300.0),
        Figure::exactly("finished", ran.metrics.dead_lettered + ran.metrics.succeeded, 34_000),
    ]
}

/// 18,000 keys are blocked, which is more than `in_flight_max`.
fn blocked_keys(seed: u64) -> Vec<Figure> {
    let mut setup = with_partial_outage(FailurePolicy::default().give_up_after(600 * SECOND));
    (setup.messages, setup.seconds, setup.model.outage) = (60_000, 20, 0..20);
    vec![Figure::exactly("healthy messages", setup.run(seed).metrics.succeeded, 42_000)]
}

/// An outage while the topic has a single key. The breaker cannot distinguish this outage from a
/// key whose messages always fail, so only the dead-letter budget limits the dead letters.
fn outage_of_one_key(seed: u64) -> Vec<Figure> {
    let model = Model { outage: 2..32, ..Model::unlimited() };
    let mut setup = Setup { key: |_| 0, seconds: 75, ..Setup::new(model) };
    setup.config.flow.dead_key_after = Some(3);
    let setup = with_breaker(setup, attempts(5));
    let (without, ran) = (setup.run(seed), with_budget(setup).run(seed));
    vec![
        Figure::at_least("dead letters without", without.metrics.dead_lettered as f64, 300.0),
        Figure::at_most("dead letters", ran.metrics.dead_lettered as f64, 30.0),
        Figure::at_least("msg/s afterwards", ran.goodput(70..75), 15.0),
    ]
}

/// 40 poison messages on an idle topic. The budget allows a burst of dead letters, then one every
/// 10 s.
fn poison_drains(seed: u64) -> Vec<Figure> {
    let model = Model { poison: 0..40, ..Model::unlimited() };
    let mut setup = with_budget(Setup { messages: 40, seconds: 100, ..Setup::new(model) });
    setup.config.failure = attempts(2);
    let (early, late) = (setup.run(seed), Setup { seconds: 300, ..setup }.run(seed));
    vec![
        Figure("dead letters after 100 s", early.metrics.dead_lettered as f64, 26.0..=30.0),
        Figure::exactly("after 300 s", late.metrics.dead_lettered, 40),
    ]
}

/// The first 100 messages of a key fail, and there is no other traffic.
fn dead_key(setup: Setup, seed: u64) -> Vec<Figure> {
    let model = Model { poison: 0..100, ..Model::unlimited() };
    let mut setup = Setup { model, messages: 100, key: |_| 0, seconds: 30, ..setup };
    setup.config.flow.dead_key_after = Some(3);
    // In concurrent mode, all messages use up their attempts at the same time, so `dead_key_after`
    // may not reduce the number of attempts.
    let most = if setup.config.mode == Mode::Concurrent { 500.0 } else { 3.0 * 5.0 + 97.0 };
    let ran = with_breaker(setup, attempts(5)).run(seed);
    vec![
        Figure::exactly("openings", ran.metrics.flow.breaker_openings, 0),
        Figure::exactly("dead letters", ran.metrics.dead_lettered, 100),
        Figure("attempts", ran.metrics.failed as f64, 112.0..=most),
    ]
}

/// 2,000 poison messages, followed by as many healthy ones, or by an endless stream.
fn poison_run(setup: Setup, seed: u64) -> Vec<Figure> {
    let model = Model { poison: 0..2_000, ..Model::unlimited() };
    let mut setup =
        with_breaker(Setup { model, key: |offset| offset, seconds: 90, ..setup }, attempts(5));
    let ran = Setup { messages: 4_000, ..setup.clone() }.run(seed);
    // Limit the service to 320 calls per second, so that the retries compete with the healthy
    // messages.
    (setup.config.flow.concurrency_limit, setup.seconds) = (Some(16), 240);
    vec![
        Figure::exactly("succeeded", ran.metrics.succeeded, 2_000),
        Figure::exactly("dead letters under traffic", setup.run(seed).metrics.dead_lettered, 2_000),
    ]
}

fn only_poison(setup: Setup, seed: u64) -> Vec<Figure> {
    let model = Model { poison: 0..25, ..Model::unlimited() };
    let mut setup = Setup { model, queues: 4, messages: 25, seconds: 59, ..setup };
    setup = with_breaker(setup, attempts(2));
    let waiting = setup.run(seed);
    let later = Setup { seconds: 400, ..setup.clone() }.run(seed);
    setup.config.flow.circuit_breaker = Some(CircuitBreaker::default().open_time_max(30 * SECOND));
    vec![
        Figure::exactly("dead letters", waiting.metrics.dead_lettered, 0),
        Figure("calls", waiting.tally.calls as f64, 100.0..=300.0),
        Figure::exactly("after six times stall_after", later.metrics.dead_lettered, 2),
        Figure::exactly("with open_time_max", setup.run(seed).metrics.dead_lettered, 100),
    ]
}

fn many_keys() -> Vec<Figure> {
    let (bytes, tokens) = crate::pipeline::flow::rate::audit::flood(10_000_000);
    vec![Figure::at_most("MB", bytes as f64 / 1e6, 13.0), Figure::exactly("busy key", tokens, 2)]
}

fn within_two_percent(name: &'static str, value: f64, expected: f64) -> Figure {
    Figure(name, value, 0.98 * expected..=1.02 * expected)
}

fn rate_limit(setup: Setup, seed: u64) -> Vec<Figure> {
    let mut setup = Setup { queues: 16, seconds: 40, ..setup };
    setup.config.flow.rate_limit = Some(Rate::per_second(50).burst(1));
    setup.change = Some(|flow, now| flow.set_rate_limit(Some(Rate::per_second(200)), now));
    let ran = setup.run(seed);
    vec![
        within_two_percent("msg/s", ran.goodput(1..20), 50.0),
        within_two_percent("after the change", ran.goodput(21..40), 200.0),
        Figure("seconds throttled", ran.metrics.flow.throttled.as_secs_f64(), 38.0..=40.1),
    ]
}

/// Eight keys share a concurrency limit of four, so a throttled key must not occupy a permit while
/// it waits.
fn key_rate_limit(setup: Setup, seed: u64) -> Vec<Figure> {
    let mut setup = Setup { queues: 8, messages: 500, key: |_| 0, seconds: 80, ..setup };
    setup.config.flow.concurrency_limit = Some(4);
    setup.config.flow.key_rate_limit = Some(Rate::per_second(2).burst(3));
    setup.change =
        Some(|flow, now| flow.set_key_rate_limit(Some(Rate::per_second(5).burst(3)), now));
    let ran = setup.run(seed);
    vec![
        within_two_percent("msg/s per key", ran.goodput(2..40) / 8.0, 2.0),
        within_two_percent("after the change", ran.goodput(42..80) / 8.0, 5.0),
        Figure::at_least("seconds throttled", ran.metrics.flow.key_throttled.as_secs_f64(), 300.0),
    ]
}
