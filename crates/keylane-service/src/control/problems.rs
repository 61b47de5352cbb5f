//! Collects a member's problems into a single list, which probes, status and metrics all use.

use std::time::Duration;

use keylane::ProblemKind;

use super::{Node, text};
use crate::protocol::{self, Health};

/// The problem kinds that the service adds to the engine's. A test checks that the manual has a
/// remedy for each, and either an alert or a reason why there is none.
pub(super) const KINDS: [&str; 10] = [
    "rules_file",
    "state_topic",
    "state_lost",
    "tenant_missing",
    "key_changed",
    "tombstones_unordered",
    "keys_merged",
    "keys_spread",
    "selector",
    "unused_filter",
];

/// The timeout for locking the controls, since the rules file may be on a file system that hangs.
const LOCK_TIMEOUT: Duration = Duration::from_millis(200);

/// A problem that only the service can see.
#[derive(Debug)]
pub(crate) struct Problem {
    /// The problem's kind, which is one of [`KINDS`].
    pub(crate) kind: &'static str,
    pub(crate) what: String,
}

pub(super) fn of_service(node: &Node) -> Vec<Problem> {
    let file_error = node.controls.try_lock_for(LOCK_TIMEOUT).and_then(|it| it.file_error());
    let mut all = Vec::from_iter(file_error.map(|error| Problem {
        kind: "rules_file",
        what: format!("the previous rules and limits stay in force: {error}"),
    }));
    all.extend(node.member.group.iter().flat_map(|group| group.problems()));
    all.extend(node.member.key_watches().flat_map(|watch| watch.problems()));
    let selectors = node.member.reports.selectors.iter().flat_map(|problems| problems());
    all.extend(selectors.map(|what| Problem { kind: "selector", what }));
    let filters = node.member.reports.unused_filters.iter().flat_map(|problems| problems());
    all.extend(filters.map(|what| Problem { kind: "unused_filter", what }));
    debug_assert!(all.iter().all(|it| KINDS.contains(&it.kind)), "an unlisted kind: {all:?}");
    all
}

/// Returns the health, listing the service's problems first, and a short summary of the member's
/// state.
pub(crate) fn health(node: &Node) -> (Health, String) {
    let mut engine = node.consumer.health();
    if node.spent.lock().covers_all_temporary(&node.consumer.rules()) {
        engine.problems.retain(|problem| problem.kind != ProblemKind::Rule);
    }
    let severity = |is_error| Some(if is_error { "error" } else { protocol::NOTICE }.to_owned());
    let own = of_service(node).into_iter().map(|Problem { kind, what }| protocol::Problem {
        kind: kind.to_owned(),
        what,
        severity: severity(kind != "unused_filter"),
        ..Default::default()
    });
    let of_engine = engine.problems.drain(..).map(|it| protocol::Problem {
        kind: text(it.kind).unwrap_or_default(),
        queue: it.queue.map(|queue| queue.to_string()),
        severity: severity(it.kind.is_error()),
        what: it.what,
        lasting: it.lasting.map(|lasting| lasting.as_secs_f64()),
        cause: it.cause,
        ..Default::default()
    });
    let health = Health {
        problems: own.chain(of_engine).collect(),
        live: engine.live,
        ready: engine.ready,
        source: text(engine.source).unwrap_or_default(),
        source_for: engine.source_for.as_secs_f64(),
        ..Health::default()
    };
    let is_degraded = engine.is_well() && health.has_errors();
    (health, if is_degraded { "degraded".to_owned() } else { engine.to_string() })
}
