//! The fixed scenarios: incidents that have harmed healthy messages in a release, or that random
//! seeds rarely generate.

use std::time::Duration;

use super::scenario::{Incident, MS, NEVER, Product, SECOND, Scenario, Traffic, What, Who};
use crate::config::{Config, IndependentTopic, Rate, Tenants};
use crate::rig::Kind;

const FOREVER: u64 = NEVER.as_secs();

const EXAMPLES: &[fn() -> Scenario] = &[
    pause_before_catching_up,
    kills_beside_hanging_keys,
    handovers_during_the_first_commit,
    tenants_have_left,
    forwarder_with_a_hanging_tenant,
    hanging_tenants_on_threads,
    throttled_tenant_under_a_rate_limit,
    one_instance_is_unavailable,
    format_change,
    everything_is_rejected,
    hold_for_an_hour,
    fatal_barrier,
    expired_lease,
    entities_are_not_found,
    fatal_message_beside_hanging_keys,
    tenant_is_down_for_an_hour,
    outage_with_a_long_retry_after,
    crashes_expire_behind_a_stuck_key,
    mixed_batches_beside_a_hanging_tenant,
    instant_calls_beside_a_hanging_tenant,
    tenants_hang_after_recovering,
    tenants_hang_after_their_holds,
    rebalance_outlasts_the_lease,
    poison_through_rebalances,
    tenant_is_down_through_rebalances,
    outage_through_rebalances,
    rebalance_delays_the_crash_mark,
    gradual_outage_through_rebalances,
    missing_column_beside_a_lagging_queue,
    invalid_messages_on_every_key,
    rejected_messages_on_every_key,
    invalid_run_beside_healthy_traffic,
    routing_field_is_renamed,
    release_finds_half_invalid,
    permanent_fault_pauses_beside_a_backlog,
    one_topic_fails,
    one_topic_is_unavailable,
    one_route_fails,
    one_route_is_unavailable,
    one_route_hangs,
    one_route_is_throttled,
    one_of_two_batch_routes_fails,
    long_outage_on_few_keys,
    long_outage_of_tenants_through_rebalances,
    long_unavailability_on_few_keys,
    all_routes_fail,
];

/// Returns the fixed scenario of this seed, if it has one. The fixed scenarios are numbered from 1.
pub(super) fn of_seed(seed: u64) -> Option<Scenario> {
    EXAMPLES.get(usize::try_from(seed.checked_sub(1)?).ok()?).map(|example| example())
}

pub(super) fn service(incidents: impl IntoIterator<Item = Incident>) -> Scenario {
    Scenario {
        product: Product::Service,
        kind: Kind::AsyncEach,
        queues: 2,
        has_two_topics: false,
        has_route_by: false,
        has_metadata: true,
        tenants: 0,
        is_skewed: false,
        mixes_batches: false,
        keys: 200,
        traffic: Traffic::Uniform,
        rate: 30.0,
        backlog: 0,
        latency: 50 * MS,
        length: 140 * SECOND,
        give_up_after: None,
        rebalance_every: None,
        has_decodable: false,
        lag: Duration::ZERO,
        options: None,
        incidents: incidents.into_iter().collect(),
    }
}

fn forwarder(incidents: impl IntoIterator<Item = Incident>) -> Scenario {
    Scenario { product: Product::Forwarder, ..service(incidents) }
}

/// A tenant is down, so the commit metadata lists it as unfinished. After a rebalance, the new
/// owner is paused and then killed before it has caught up. Small fetches make the catching up
/// slow.
fn pause_before_catching_up() -> Scenario {
    let incidents = [
        Incident::new(What::Fails, Who::Tenants(0..1), 0..40),
        Incident::at(What::Handover, 30 * SECOND),
        Incident { what: What::Pause, who: Who::All, time: 31_020 * MS..31_100 * MS },
        Incident::at(What::Kill, 31_160 * MS),
    ];
    let options = |config: &mut Config| {
        config.commit_interval = 5 * SECOND;
        config.fetch_max = 16;
        config.isolate_crashes = None;
    };
    Scenario {
        tenants: 2,
        keys: 600,
        queues: 1,
        rate: 20.0,
        backlog: 8_000,
        length: 115 * SECOND,
        latency: MS,
        options: Some(options),
        ..service(incidents)
    }
}

fn kills_beside_hanging_keys() -> Scenario {
    let kills = [15, 20, 25].map(|second| Incident::at(What::Kill, second * SECOND));
    let hangs = Incident::new(What::Hangs(30 * SECOND), Who::Keys(50), 0..FOREVER);
    Scenario { keys: 500, rate: 100.0, ..service(kills.into_iter().chain([hangs])) }
}

/// Each new owner starts a second after the handover, and loses its queues 5 ms later.
fn handovers_during_the_first_commit() -> Scenario {
    let times =
        (0..8).map(|number| 10 * SECOND + 1_060 * MS * (number % 2) + 5 * SECOND * (number / 2));
    let quick = (0..20).map(|number| 40 * SECOND + (1_003 + number) * MS * number);
    service(times.chain(quick).map(|time| Incident::at(What::Handover, time)))
}

fn tenants_have_left() -> Scenario {
    let incidents = [Incident::new(What::Fails, Who::Tenants(0..100), 0..FOREVER)];
    let give_up_after = Some(20 * SECOND);
    let options = |config: &mut Config| config.flow.dead_letter_budget = None;
    Scenario {
        tenants: 2_000,
        keys: 5,
        rate: 60.0,
        give_up_after,
        options: Some(options),
        ..service(incidents)
    }
}

fn forwarder_with_a_hanging_tenant() -> Scenario {
    let incidents = [
        Incident::new(What::Hangs(30 * SECOND), Who::Tenants(0..1), 20..60),
        Incident::new(What::Floods(300), Who::Tenants(0..1), 20..21),
    ];
    Scenario { tenants: 11, rate: 50.0, latency: 200 * MS, ..forwarder(incidents) }
}

fn hanging_tenants_on_threads() -> Scenario {
    let incidents = [Incident::new(What::Hangs(15 * SECOND), Who::Tenants(0..20), 5..120)];
    Scenario {
        kind: Kind::Each,
        tenants: 500,
        rate: 60.0,
        length: 200 * SECOND,
        ..service(incidents)
    }
}

fn throttled_tenant_under_a_rate_limit() -> Scenario {
    let incidents = [
        Incident::new(What::Throttles(5 * SECOND), Who::Tenants(0..1), 10..60),
        Incident::new(What::Floods(4_000), Who::Tenants(0..1), 10..11),
    ];
    let options = |config: &mut Config| config.flow.rate_limit = Some(Rate::per_second(200));
    Scenario { tenants: 2, rate: 60.0, options: Some(options), ..service(incidents) }
}

fn one_instance_is_unavailable() -> Scenario {
    let unavailable = |seconds| What::Unavailable(Some(seconds * SECOND));
    let incidents = [
        Incident::new(unavailable(5), Who::Calls(3), 5..35),
        Incident::new(unavailable(3_600), Who::Calls(3), 35..65),
    ];
    Scenario { keys: 30, ..forwarder(incidents) }
}

fn format_change() -> Scenario {
    service([Incident::new(What::Undecodable, Who::All, 10..FOREVER)])
}

/// All messages are rejected for long enough that the dead-letter budget could refill several
/// times.
fn everything_is_rejected() -> Scenario {
    let incidents = [Incident::new(What::Rejects, Who::All, 0..600)];
    Scenario { rate: 1.0, length: 680 * SECOND, ..forwarder(incidents) }
}

fn hold_for_an_hour() -> Scenario {
    forwarder([
        Incident::new(What::Throttles(3_600 * SECOND), Who::All, 10..11),
        Incident::at(What::Release, 50 * SECOND),
    ])
}

fn fatal_barrier() -> Scenario {
    let incidents = [Incident::new(What::Fatal { is_barrier: true }, Who::All, 10..50)];
    Scenario { queues: 1, rate: 5.0, ..service(incidents) }
}

fn expired_lease() -> Scenario {
    Scenario { length: 160 * SECOND, ..service([Incident::new(What::CutOff, Who::All, 10..80)]) }
}

fn rebalance_outlasts_the_lease() -> Scenario {
    let incidents = [Incident::new(What::LongRebalance, Who::All, 10..62)];
    Scenario { latency: 500 * MS, ..service(incidents) }
}

fn rebalance_delays_the_crash_mark() -> Scenario {
    service([Incident::new(What::LongRebalance, Who::All, 0..40)])
}

/// Adds a rebalance every 15 s, and a `give_up_after` that spans two of these intervals. That
/// option is set through `options`, so that the checks do not accept it as a reason for dead
/// letters.
fn with_rebalances(incident: Incident) -> Scenario {
    Scenario {
        rebalance_every: Some(15 * SECOND),
        options: Some(|config| config.failure.give_up_after = Some(30 * SECOND)),
        length: 180 * SECOND,
        ..service([incident])
    }
}

fn poison_through_rebalances() -> Scenario {
    with_rebalances(Incident::new(What::Fails, Who::Keys(50), 0..FOREVER))
}

fn tenant_is_down_through_rebalances() -> Scenario {
    let incident = Incident::new(What::Fails, Who::Tenants(0..1), 0..FOREVER);
    Scenario { tenants: 20, ..with_rebalances(incident) }
}

fn gradual_outage_through_rebalances() -> Scenario {
    let mut scenario = Scenario { length: 180 * SECOND, ..service([]) };
    scenario.make_outage_gradual(5 * SECOND..8 * SECOND, 15 * SECOND);
    scenario
}

fn outage_through_rebalances() -> Scenario {
    with_rebalances(Incident::new(What::Fails, Who::All, 14..100))
}

fn missing_column_beside_a_lagging_queue() -> Scenario {
    let incidents = [Incident::new(What::LacksColumn, Who::All, 10..40)];
    Scenario { has_decodable: true, lag: 3_600 * SECOND, ..service(incidents) }
}

fn invalid_messages_on_every_key() -> Scenario {
    let incidents = [Incident::new(What::Invalid { is_rejected: false }, Who::All, 10..40)];
    Scenario { has_decodable: true, keys: 20, ..service(incidents) }
}

fn rejected_messages_on_every_key() -> Scenario {
    let incidents = [Incident::new(What::Invalid { is_rejected: true }, Who::All, 10..40)];
    Scenario { has_decodable: true, keys: 20, ..forwarder(incidents) }
}

/// A thousand undecodable messages share one lane. Without `decodable`, the successes of the other
/// keys release only some of them.
fn invalid_run_beside_healthy_traffic() -> Scenario {
    service([Incident::new(What::Undecodable, Who::All, 10..45)])
}

fn routing_field_is_renamed() -> Scenario {
    Scenario {
        has_route_by: true,
        options: Some(|config| config.failure.give_up_after = Some(10 * SECOND)),
        ..service([Incident::new(What::Undecodable, Who::All, 5..40)])
    }
}

fn release_finds_half_invalid() -> Scenario {
    service([Incident::new(What::LacksColumn, Who::Keys(2), 10..40)])
}

fn permanent_fault_pauses_beside_a_backlog() -> Scenario {
    let fault = |time| Incident { what: What::LacksColumn, who: Who::All, time };
    let incidents = [fault(Duration::ZERO..1_000 * MS), fault(1_500 * MS..30 * SECOND)];
    Scenario { backlog: 5_000, keys: 3_000, latency: 300 * MS, ..service(incidents) }
}

/// The second topic's service is down for three times `give_up_after`.
fn with_topic_outage(what: What) -> Scenario {
    Scenario {
        has_two_topics: true,
        options: Some(|config| config.failure.give_up_after = Some(20 * SECOND)),
        length: 160 * SECOND,
        ..service([Incident::new(what, Who::OtherTopic, 10..70)])
    }
}

fn one_topic_fails() -> Scenario {
    with_topic_outage(What::Fails)
}

fn one_topic_is_unavailable() -> Scenario {
    Scenario { rebalance_every: Some(15 * SECOND), ..with_topic_outage(What::Unavailable(None)) }
}

/// As [`with_topic_outage`], in a service that has a route for each topic.
fn with_route_outage(what: What) -> Scenario {
    let options = |config: &mut Config| {
        let route = |name| IndependentTopic::new(name, 100);
        config.failure.give_up_after = Some(20 * SECOND);
        config.tenants = Some(Tenants::by_topic());
        config.independent_topics = vec![route("incidents"), route("other")];
    };
    Scenario { options: Some(options), ..with_topic_outage(what) }
}

fn one_route_fails() -> Scenario {
    with_route_outage(What::Fails)
}

fn one_route_is_unavailable() -> Scenario {
    Scenario { rebalance_every: Some(15 * SECOND), ..with_route_outage(What::Unavailable(None)) }
}

/// The hanging route has more keys than the consumer has workers.
fn one_route_hangs() -> Scenario {
    Scenario { keys: 5_000, rate: 150.0, ..with_route_outage(What::Hangs(30 * SECOND)) }
}

fn one_route_is_throttled() -> Scenario {
    with_route_outage(What::Throttles(10 * SECOND))
}

fn one_of_two_batch_routes_fails() -> Scenario {
    Scenario { kind: Kind::AsyncBatches, ..with_route_outage(What::Fails) }
}

/// An outage of eight times `give_up_after`. On so few keys, it looks like poison on each of them.
fn with_long_outage(what: What) -> Scenario {
    Scenario {
        keys: 4,
        rate: 4.0,
        options: Some(|config| config.failure.give_up_after = Some(20 * SECOND)),
        length: 250 * SECOND,
        ..service([Incident::new(what, Who::All, 10..170)])
    }
}

fn long_outage_on_few_keys() -> Scenario {
    with_long_outage(What::Fails)
}

fn long_outage_of_tenants_through_rebalances() -> Scenario {
    let rebalance_every = Some(15 * SECOND);
    Scenario { tenants: 2, keys: 2, rebalance_every, ..with_long_outage(What::Fails) }
}

fn long_unavailability_on_few_keys() -> Scenario {
    with_long_outage(What::Unavailable(None))
}

fn all_routes_fail() -> Scenario {
    let incidents = vec![Incident::new(What::Fails, Who::All, 10..70)];
    Scenario { incidents, ..with_route_outage(What::Fails) }
}

fn entities_are_not_found() -> Scenario {
    let incidents = [Incident::new(What::Unavailable(None), Who::Keys(10), 0..FOREVER)];
    Scenario { keys: 3_000, give_up_after: Some(60 * SECOND), ..forwarder(incidents) }
}

fn fatal_message_beside_hanging_keys() -> Scenario {
    let incidents = [
        Incident::new(What::Hangs(30 * SECOND), Who::Keys(50), 0..FOREVER),
        Incident::new(What::Fatal { is_barrier: false }, Who::All, 20..160),
    ];
    Scenario { length: 240 * SECOND, ..service(incidents) }
}

/// A tenant stays down for longer than the default `give_up_after`.
fn tenant_is_down_for_an_hour() -> Scenario {
    let incidents = [Incident::new(What::Unavailable(None), Who::Tenants(0..1), 0..FOREVER)];
    Scenario { tenants: 20, rate: 0.5, length: 4_000 * SECOND, ..forwarder(incidents) }
}

fn outage_with_a_long_retry_after() -> Scenario {
    forwarder([Incident::new(What::Unavailable(Some(3_600 * SECOND)), Who::All, 10..30)])
}

/// The process is killed three times while some keys are stuck. Crash marks are kept in a directory
/// here, so each change is stored at once, without waiting for a commit.
fn crashes_expire_behind_a_stuck_key() -> Scenario {
    let kills = [10, 14, 18].map(|second| Incident::at(What::Kill, second * SECOND));
    let stuck = Incident::new(What::Fails, Who::Keys(50), 0..90);
    Scenario {
        has_metadata: false,
        length: 170 * SECOND,
        ..service(kills.into_iter().chain([stuck]))
    }
}

/// A tenant's calls hang while batches mix tenants. Batches wait for more messages (`linger`), so
/// that nearly all of them contain several tenants.
fn mixed_batches_beside_a_hanging_tenant() -> Scenario {
    let incidents = [Incident::new(What::Hangs(30 * SECOND), Who::Tenants(0..1), 5..100)];
    let options = |config: &mut Config| {
        config.shards = 2;
        config.linger = 200 * MS;
    };
    Scenario {
        kind: Kind::AsyncBatches,
        tenants: 50,
        mixes_batches: true,
        length: 180 * SECOND,
        options: Some(options),
        ..service(incidents)
    }
}

/// A tenant floods the topic while its calls hang. Healthy calls take no time, so the engine skips
/// fair queuing, even for the flood's first calls. The flood has more keys than `open_max` allows
/// concurrent futures.
fn instant_calls_beside_a_hanging_tenant() -> Scenario {
    let incidents = [
        Incident::new(What::Hangs(30 * SECOND), Who::Tenants(0..1), 20..60),
        Incident::new(What::Floods(1_500), Who::Tenants(0..1), 20..21),
    ];
    Scenario { tenants: 11, backlog: 2_000, latency: Duration::ZERO, ..service(incidents) }
}

/// Some tenants are slow, recover, and later hang. After recovering they no longer count as slow,
/// so the limit on slow tenants applies only once their calls are overdue again.
fn tenants_hang_after_recovering() -> Scenario {
    let incidents = [
        Incident::new(What::Slow(SECOND), Who::Tenants(0..4), 5..7),
        Incident::new(What::Hangs(5 * SECOND), Who::Tenants(0..4), 30..40),
    ];
    Scenario { kind: Kind::Each, tenants: 10, rate: 100.0, latency: 4 * MS, ..service(incidents) }
}

/// Two tenants are throttled, and their calls hang afterwards. Their throttling ends at about the
/// same time, and each tenant has a backlog by then.
fn tenants_hang_after_their_holds() -> Scenario {
    let incidents = [
        Incident::new(What::Throttles(10 * SECOND), Who::Tenants(0..2), 5..10),
        Incident::new(What::Hangs(30 * SECOND), Who::Tenants(0..2), 10..40),
    ];
    Scenario { kind: Kind::Each, tenants: 5, rate: 60.0, latency: 10 * MS, ..service(incidents) }
}
