//! The process's Prometheus recorder, and the metrics that the service adds to the engine's.

use std::sync::OnceLock;
use std::time::Duration;

use keylane::ProblemKind;
use metrics::{Label, counter, describe_counter, describe_gauge, gauge};
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle};
use parking_lot::Mutex;

use super::{Node, problems};
use crate::problem::Problem;
use crate::state::record::Ignored;
use crate::version::{COMMIT, VERSION};

/// The interval of the recorder's upkeep. Without upkeep, samples would pile up between scrapes.
const UPKEEP: Duration = Duration::from_secs(10);

static INSTALLING: Mutex<()> = Mutex::new(());
static RECORDER: OnceLock<Option<PrometheusHandle>> = OnceLock::new();

/// Installs the global metrics recorder once. Returns `None` if the program has installed its own.
pub(crate) fn install_recorder() -> Option<&'static PrometheusHandle> {
    let install = || {
        let ours = Matcher::Prefix("keylane_".to_owned());
        let builder = PrometheusBuilder::new().set_buckets_for_metric(ours, keylane::BUCKETS);
        let recorder = builder.and_then(PrometheusBuilder::install_recorder).ok()?;
        let kept = recorder.clone();
        let upkeep = move || {
            loop {
                std::thread::sleep(UPKEEP);
                kept.run_upkeep();
            }
        };
        let thread = std::thread::Builder::new().name("keylane-metrics".to_owned()).spawn(upkeep);
        thread.err().inspect(|error| log::warn!("start the upkeep of metrics: {error}"));
        Some(recorder)
    };
    let _installing = INSTALLING.lock();
    RECORDER.get_or_init(install).as_ref()
}

fn set_problems(node: &Node, kind: &'static str, count: usize) {
    let consumer = node.consumer.thread_name().to_owned();
    gauge!("keylane_problems", "consumer" => consumer, "kind" => kind).set(count as f64);
}

/// Records the service's metrics if the program has installed its own recorder, in which case
/// [`render`] produces no output.
pub(super) fn export(node: &Node) {
    let problems = export_problems(node);
    // Keep the service's recorder from being installed meanwhile. It would receive these series,
    // and `render` would then print them twice.
    let _installing = INSTALLING.lock();
    if !matches!(RECORDER.get(), Some(Some(_))) {
        record(
            node,
            &problems,
            vec![Label::new("consumer", node.consumer.thread_name().to_owned())],
        );
    }
}

/// Adds the service's problems to the engine's gauge, and returns them.
fn export_problems(node: &Node) -> Vec<Problem> {
    let all: Vec<_> = problems::review(node).into_iter().map(|(problem, _)| problem).collect();
    for kind in problems::KINDS {
        set_problems(node, kind, all.iter().filter(|problem| problem.kind == kind).count());
    }
    all
}

/// Renders the metrics in Prometheus' text format. Returns `None` if the program has its own
/// recorder.
pub(crate) fn render(node: &Node) -> Option<String> {
    let of_process = install_recorder()?;
    let problems = export_problems(node);
    // The engine reports skip and dead-letter rules as a problem even if they are spent (no
    // remaining message matches them). Clear the gauge if only such rules are left.
    if node.spent.lock().covers_all_temporary(&node.consumer.rules()) {
        set_problems(node, "rule", 0);
    }
    // Render this member's series with a temporary recorder. They have no label for the member, so
    // in the global recorder they would collide with those of other members in this process.
    let of_member = PrometheusBuilder::new().build_recorder();
    metrics::with_local_recorder(&of_member, || record(node, &problems, Vec::new()));
    Some(of_process.render() + &of_member.handle().render())
}

fn key_problems(node: &Node, of_service: &[Problem]) -> usize {
    if node.member.watches.is_none() {
        return 0;
    }
    let kinds = node.consumer.health().problems.into_iter().map(|problem| problem.kind);
    let of_engine =
        kinds.filter(|it| matches!(it, ProblemKind::KeyMissing | ProblemKind::KeysNeverRepeat));
    of_service.iter().filter(|problem| problem.concerns_keys).count() + of_engine.count()
}

fn record(node: &Node, problems: &[Problem], labels: Vec<Label>) {
    let set = |name: &'static str, help: &'static str, value: usize| {
        describe_gauge!(name, help);
        gauge!(name, labels.clone()).set(value as f64);
    };
    set(
        "keylane_rules_file_invalid",
        "Whether the rules file is unreadable or invalid.",
        problems.iter().any(|problem| problem.kind == "rules_file").into(),
    );
    set(
        "keylane_key_problems",
        "Problems with keys or tenants that are missing or never repeat.",
        key_problems(node, problems),
    );
    let info = "keylane_build_info";
    describe_gauge!(info, "Always 1; the labels have Keylane's version and commit.");
    let build = [Label::new("version", VERSION), Label::new("commit", COMMIT)];
    gauge!(info, [&labels[..], &build].concat()).set(1.0);
    let missing = "keylane_keys_missing_total";
    describe_counter!(missing, "Messages without the key field or header.");
    counter!(missing, labels.clone()).absolute(node.member.keys_missing());
    node.member.routes.record(&node.consumer, &labels);

    let Some(link) = node.member.group.as_ref().map(|group| group.link()) else { return };
    set(
        "keylane_state_topic_available",
        "Whether this member reads and writes the state topic.",
        link.problem().is_none().into(),
    );
    let ignored = "keylane_state_records_ignored_total";
    describe_counter!(ignored, "Records of the state topic that this member cannot use.");
    for why in Ignored::ALL {
        let count = link.view().ignored.get(&why).copied().unwrap_or(0);
        let labels = [&labels[..], &[Label::new("reason", why.name())]].concat();
        counter!(ignored, labels).absolute(count);
    }
}
