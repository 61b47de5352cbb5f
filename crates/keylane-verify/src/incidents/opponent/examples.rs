//! The fixed cases: those that a release has lost to the loop, and those that the protections must win.

use std::time::Duration;

use super::case::{Capacity, Case, Spread, What, Whom};
use crate::downstream::driver::Kind;
use crate::incidents::examples::service;
use crate::incidents::scenario::{MS, Product, SECOND, Scenario};

pub(super) const ALL: &[fn() -> Case] = &[
    || healthy(10.0, 5 * SECOND),
    || with_backlog(3_000, Case { spread: Spread::LogNormal, ..healthy(0.0, 5 * SECOND) }),
    || incident(What::Slow(20 * SECOND), Whom::EventType, 0.05),
    || Case { outlier: Some(16 * SECOND), ..incident(What::Hangs, Whom::ScatteredKeys, 0.05) },
    || incident(What::Status(500, None), Whom::EventType, 0.3),
    || incident(What::Status(429, Some(20 * SECOND)), Whom::Messages(1), 0.0),
    run_of_unavailable_messages,
    rejections_on_few_keys,
    || with_tenants(incident(What::Hangs, Whom::ScatteredKeys, 0.1)),
    mixed_batches_beside_a_hanging_tenant,
    || wins(0.05, Capacity::Collapsing(30), SECOND),
    || wins(0.3, Capacity::Quota(200, 10 * SECOND), 100 * MS),
    || outage(What::Status(503, None)),
    || outage(What::Status(429, Some(20 * SECOND))),
    || errors_on_a_busy_machine(300 * MS),
    || errors_on_a_busy_machine(600 * MS),
    || errors_on_a_busy_machine(1_000 * MS),
];

/// Seed 1 is the first one.
pub(super) fn of_seed(seed: u64) -> Option<Case> {
    ALL.get(usize::try_from(seed.checked_sub(1)?).ok()?).map(|example| example())
}

fn healthy(rate: f64, latency: Duration) -> Case {
    let product = Product::Forwarder;
    Case {
        workload: Scenario { product, rate, latency, keys: 4_000, ..service([]) },
        has_sink: true,
        spread: Spread::Uniform,
        capacity: Capacity::Unlimited,
        what: What::Hangs,
        whom: Whom::Nobody,
        share: 0.0,
        time: 10 * SECOND..130 * SECOND,
        has_slow_errors: false,
        outlier: None,
        stalls: None,
        advantage: None,
    }
}

fn incident(what: What, whom: Whom, share: f64) -> Case {
    let mut case = Case { what, whom, share, ..healthy(50.0, 100 * MS) };
    case.workload.keys = 500;
    case
}

fn with_backlog(backlog: u32, case: Case) -> Case {
    Case { workload: Scenario { backlog, ..case.workload }, ..case }
}

fn with_tenants(case: Case) -> Case {
    Case { workload: Scenario { tenants: 10, keys: 50, ..case.workload }, ..case }
}

fn run_of_unavailable_messages() -> Case {
    let mut case = incident(What::Status(503, Some(30 * SECOND)), Whom::Messages(25), 0.0);
    case.workload.rate = 10.0;
    case
}

fn errors_on_a_busy_machine(stalls: Duration) -> Case {
    let mut case = incident(What::Status(500, None), Whom::EventType, 0.3);
    (case.workload.keys, case.spread, case.stalls) = (1_000_000, Spread::Constant, Some(stalls));
    case
}

fn rejections_on_few_keys() -> Case {
    let mut case = incident(What::Status(400, None), Whom::EventType, 0.05);
    case.workload.keys = 100;
    case
}

fn mixed_batches_beside_a_hanging_tenant() -> Case {
    let mut case = with_tenants(incident(What::Hangs, Whom::Tenant, 0.0));
    (case.workload.kind, case.workload.mixes_batches) = (Kind::AsyncBatches, true);
    case
}

/// A backlog meets an endpoint of limited capacity.
fn wins(advantage: f64, capacity: Capacity, latency: Duration) -> Case {
    with_backlog(1_000, Case { capacity, advantage: Some(advantage), ..healthy(5.0, latency) })
}

fn outage(what: What) -> Case {
    Case { advantage: Some(0.1), ..incident(what, Whom::Everyone, 0.0) }
}
