//! Checks what a listener per key gains, and that it costs nothing with even keys.

use keylane_harness::workload::Keys;

use super::backlog;
use super::case::Case;
use super::topic::Record;
use crate::config::{Calls, IndependentTopic, Tenants};
use crate::downstream::{Check, Figure, MS, SECOND};
use crate::rig::Kind;

/// Each listener per key, with the handler that it is compared with.
const KINDS: [(Kind, Kind); 2] = [(Kind::PerKey, Kind::Each), (Kind::AsyncPerKey, Kind::AsyncEach)];

pub(in crate::downstream) fn checks() -> Vec<Check> {
    vec![
        Check::new("per key, three quick messages", three_quick_messages),
        Check::new("per key, hot key", |seed| gains(seed, 1, 3_000, 25.0)),
        Check::new("per key, even keys", |seed| gains(seed, 100_000, 20_000, 0.95)),
    ]
}

/// Makes the case's topic a route of a service.
fn as_route(mut case: Case, calls: Calls) -> Case {
    case.kind = if calls == Calls::Each { Kind::AsyncEach } else { Kind::AsyncBatches };
    case.config.restart_on_newer = 0;
    case.config.tenants = Some(Tenants::by_topic());
    case.config.independent_topics =
        vec![IndependentTopic { calls, is_limit_exact: true, ..IndependentTopic::new("t", 30) }];
    case
}

fn three_quick_messages(seed: u64) -> Vec<Figure> {
    let case = || {
        let mut case = backlog(Kind::AsyncPerKey, &Keys::uniform(1), 0, 11 * SECOND);
        case.config.restart_on_newer = 3;
        case.records = (1..=3).map(|nth| Record::new(1, nth * 700 * MS)).collect();
        case
    };
    let figures = |case: Case| {
        let ran = case.run(seed);
        [
            Figure::at_most("wait", ran.live_wait(100).as_secs_f64(), 0.5),
            Figure::exactly("completed calls", ran.completed.into(), 1),
        ]
    };
    let route = as_route(case(), Calls::PerKey { restarts_max: 3 });
    [case(), route].into_iter().flat_map(figures).collect()
}

/// Compares the rates in a backlog with calls of 10 ms.
fn gains(seed: u64, keys: u64, messages: u64, least: f64) -> Vec<Figure> {
    let case = |kind| backlog(kind, &Keys::uniform(keys), messages, 10 * MS);
    let route = |calls| as_route(case(Kind::AsyncEach), calls);
    let of_routes = (route(Calls::PerKey { restarts_max: 3 }), route(Calls::Each));
    let pairs = KINDS.map(|(per_key, handler)| (case(per_key), case(handler)));
    let gain = |(per_key, handler): (Case, Case)| {
        let ratio = per_key.run(seed).per_second() / handler.run(seed).per_second();
        Figure::at_least("per key / handler", ratio, least)
    };
    pairs.into_iter().chain([of_routes]).map(gain).collect()
}
