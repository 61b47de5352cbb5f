//! Collects a member's problems into a single list, which the log, probes, status and metrics
//! all use.

use std::time::{Duration, Instant};

use keylane::ProblemKind;

use super::{Node, text};
use crate::problem::{Problem, Severity};
use crate::protocol::{self, Health};
use list::{ProblemList, Update};

mod list;

/// The problem kinds that the service adds to the engine's. A test checks that the manual has a
/// remedy for each, and either an alert or a reason why there is none.
pub(super) const KINDS: [&str; 11] = [
    "rules_file",
    "rule_warning",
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

/// What the previous review of the problems has found.
#[derive(Default)]
pub(crate) struct Reviewed {
    list: ProblemList,
    /// The problems of the rules and limits, for a review that cannot lock them.
    of_controls: Vec<Problem>,
}

/// Runs every detector, and logs the problems that have begun or ended. Returns the problems that
/// health lists, with their ages.
pub(crate) fn review(node: &Node) -> Vec<(Problem, Duration)> {
    let of_controls = node.controls.try_lock_for(LOCK_TIMEOUT).map(|controls| controls.problems());
    // Hold the lock while the detectors run. Otherwise a slower review could apply an older result,
    // which would end a problem and have it logged again. Hold it while logging, too, so that the
    // last review before an exit waits for the lines of an earlier one.
    let mut reviewed = node.problems.lock();
    if let Some(problems) = of_controls {
        reviewed.of_controls = problems;
    }
    let mut all = reviewed.of_controls.clone();
    all.extend(node.member.group.iter().flat_map(|group| group.problems()));
    all.extend(node.member.key_watches().flat_map(|watch| watch.problems()));
    all.extend(node.member.reports.problems.iter().flat_map(|detect| detect()));
    let Update { listed, begun, ended } = reviewed.list.update(all, Instant::now());
    for (kind, lasted) in ended {
        log::info!("a problem of the kind {kind} has ended after {lasted:.1?}");
    }
    for problem in begun {
        problem.log();
    }
    debug_assert!(listed.iter().all(|(problem, _)| KINDS.contains(&problem.kind)), "{listed:?}");
    listed
}

/// Returns the health, listing the service's problems first, and a short summary of the member's
/// state.
pub(crate) fn health(node: &Node) -> (Health, String) {
    let mut engine = node.consumer.health();
    if node.spent.lock().covers_all_temporary(&node.consumer.rules()) {
        engine.problems.retain(|problem| problem.kind != ProblemKind::Rule);
    }
    let severity = |is_error| Some(if is_error { "error" } else { protocol::NOTICE }.to_owned());
    let own = review(node).into_iter().map(|(problem, age)| protocol::Problem {
        kind: problem.kind.to_owned(),
        severity: severity(problem.severity == Severity::Error),
        what: problem.what,
        lasting: Some(age.as_secs_f64()),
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
