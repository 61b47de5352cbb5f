//! The ordered list of stages, and their selection from the command line.

use xtask::brokers::RocketmqVersion::{Before5, Latest, V5_5};

use super::{
    Depth, Done, balancers, benches, browser, code, compat, crash, deny, dist, examples, features,
    fuzz, install, instructions, lab, load, loom, memcheck, oldest, pages, pipelines, planted,
    prometheus, publish, receivers, scenarios, schemas, sim, site, systems, tests,
};
use crate::flags::CiFlags;
use crate::integration::{kafka::stages as kafka, rocketmq::stages as rocketmq};
use crate::outcome::{Ended, Failure};
use Group::{Long, Named, Quick, Release, Search, Short};

type Run = fn(Depth) -> Ended<Done>;

/// A named check.
pub(super) struct Stage {
    pub(super) group: Group,
    pub(super) name: &'static str,
    pub(super) what: &'static str,
    pub(super) run: Run,
    pub(super) lane: Lane,
}

/// How a stage may overlap with other stages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Lane {
    Foreground,
    /// The stage mostly waits, so it runs concurrently with the later foreground stages.
    Second,
    /// The stage is CPU-bound and insensitive to timing, so it runs at low priority while others
    /// wait.
    Background,
    /// The stage asserts on timings, so no other stage runs concurrently.
    Alone,
}

/// Which runs include a stage. The short run consists of the groups before `Release`, and has a
/// budget of 30 minutes from a cold build on two cores.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Group {
    /// Runs first. `--quick` runs only this group.
    Quick,
    /// The rest of the short run.
    Short,
    /// Added to the short run by the release check, whose total budget is two hours.
    Release,
    /// Too slow for the release check, so only `cargo xtask search` runs it.
    Long,
    /// Uses new random input each time, so a failure may predate the change. Only `cargo xtask
    /// search` runs it.
    Search,
    /// Runs only if it is selected by name.
    Named,
}

impl Group {
    pub(super) fn label(self) -> &'static str {
        match self {
            Quick => "quick",
            Short => "short",
            Release => "deep",
            Long | Search => "search",
            Named => "by name",
        }
    }
}

pub(super) const fn stage(group: Group, name: &'static str, what: &'static str, run: Run) -> Stage {
    Stage { group, name, what, run, lane: Lane::Foreground }
}

const fn background(group: Group, name: &'static str, what: &'static str, run: Run) -> Stage {
    Stage { lane: Lane::Background, ..stage(group, name, what, run) }
}

const fn second(group: Group, name: &'static str, what: &'static str, run: Run) -> Stage {
    Stage { lane: Lane::Second, ..stage(group, name, what, run) }
}

const fn alone(name: &'static str, what: &'static str, run: Run) -> Stage {
    Stage { lane: Lane::Alone, ..stage(Release, name, what, run) }
}

const STAGES: &[Stage] = &[
    stage(Quick, "format", "cargo fmt --check", code::format),
    stage(Quick, "tidy", "rules that no other tool checks", code::tidy),
    background(Quick, "clippy", "lints, warnings denied", code::clippy),
    background(Quick, "patches", "the planted faults and the models, linted", code::patches),
    stage(Quick, "test", "the README's test command, and the other crates' tests", tests::run),
    stage(Quick, "compat", "the Rust blocks of the latest release's manual", compat::run),
    second(Quick, "scenarios", "the long tests, which cargo test ignores", scenarios::run),
    stage(Short, "examples", "each example, its output checked", examples::run),
    stage(Short, "load", "the load generator, its JSON checked", load::run),
    stage(Short, "benches", "memory is bounded; in the long form, every benchmark", benches::run),
    stage(Short, "crash", "kill -9 and restart", crash::run),
    stage(Short, "rocketmq-narrow", "a backlog behind a narrow link", lab::narrow_link),
    stage(Short, "lab-sample", "each kind of listener in a group, on both brokers", lab::sample),
    stage(Short, "receivers", "keylane forward against Python", receivers::run),
    stage(Short, "kafka-shared", "adaptor, engine and command on one broker", kafka::shared),
    second(Short, "rocketmq-5.3-shared", "the same", |depth| rocketmq::shared(Latest, depth)),
    stage(Short, "pages", "the commands of the tutorial and the guides", pages::run),
    stage(Short, "prometheus", "dashboard and alerts", prometheus::run),
    background(Short, "sim", "the simulator: the corpus, and fixed seeds", sim::run),
    background(Short, "publish", "the crates as they would be published", publish::run),
    background(Release, "deny", "licences, bans, sources", deny::run),
    background(Release, "site", "the documentation site", site::run),
    background(Release, "packaged", "each crate, compiled from its package", |_| {
        publish::run(Depth::Deep)
    }),
    background(Release, "planted faults", "each is found", planted::run),
    background(Release, "loom", "models of what threads share", loom::run),
    background(Release, "instructions", "counts against the baseline", instructions::run),
    background(Release, "flow-control", "the schedule, services and the plain loop", sim::flow),
    background(Release, "saturation", "the adaptive limit against its goals", sim::saturation),
    background(Release, "features", "each Cargo feature alone", features::run),
    background(Release, "docs", "documentation, warnings denied", code::docs),
    stage(Release, "memcheck", "memory shared with C code", memcheck::run),
    stage(Release, "kafka-restarts", "the broker is killed", kafka::restarts),
    stage(Release, "kafka-4.4", "outputs on the newest release", kafka::newest),
    stage(Release, "kafka-upgrade", "from the latest release, and back", kafka::upgrade),
    stage(Release, "rocketmq-5.3-upgrade", "the same, with a state topic", rocketmq::upgrade),
    stage(Release, "pipeline-effects", "each message once in PostgreSQL", pipelines::effects),
    stage(Release, "bank", "the database recipes through faults, on both brokers", examples::bank),
    stage(Release, "dist", "the tarball, the wheel and the image, without Rust", dist::run),
    stage(Release, "readme", "the README's first command", load::readme),
    alone("workloads", "ordinary workloads, beside the latest release", lab::workloads),
    alone("handover", "stops, joins and kills, beside the usual clients", lab::handover),
    alone("degraded", "bad networks and troubled brokers, beside the same", lab::degraded),
    alone("waiting", "messages beside backlogs and hanging calls", lab::waiting),
    alone("idle", "the requests of a member without messages", lab::idle),
    alone("rocketmq-5.3-proxy", "two brokers", |depth| rocketmq::proxy(Latest, depth)),
    alone("kafka-state", "a state topic, also beside an earlier release", kafka::state),
    alone("kafka-faults", "the fault matrix on three nodes", kafka::faults),
    alone("kafka-recovery", "takeovers, twins, recreated topics", kafka::recovery),
    alone("kafka-chaos", "a fixed schedule of faults", kafka::chaos),
    stage(Long, "kafka-tls", "TLS, SASL, OIDC, IAM and Kerberos", kafka::tls),
    stage(Long, "kafka-acls", "least privilege", kafka::acls),
    stage(Long, "kafka-expiry", "commits of quiet partitions", kafka::expiry),
    stage(Long, "kafka-kfake", "a second implementation of the broker", kafka::kfake),
    stage(Long, "kafka-mock-faults", "the fault matrix on the mock cluster", kafka::mock_faults),
    stage(Long, "kafka-slow-requests", "each request type stays slow", kafka::slow_requests),
    stage(Long, "rocketmq-mock-faults", "the fault matrix on mock brokers", rocketmq::mock_faults),
    stage(Long, "rocketmq-5.3-secure", "TLS and ACLs", |depth| rocketmq::secure(Latest, depth)),
    stage(Long, "rocketmq-4.9-shared", "one broker", |depth| rocketmq::shared(Before5, depth)),
    stage(Long, "rocketmq-4.9-secure", "TLS and ACLs", |depth| rocketmq::secure(Before5, depth)),
    stage(Long, "rocketmq-5.5-shared", "one broker", |depth| rocketmq::shared(V5_5, depth)),
    stage(Long, "rocketmq-5.5-secure", "TLS and ACLs", |depth| rocketmq::secure(V5_5, depth)),
    stage(Long, "rocketmq-5.5-proxy", "two brokers", |depth| rocketmq::proxy(V5_5, depth)),
    stage(Long, "install", "a project that depends on the git URL", install::run),
    stage(Long, "deploy", "the example deployments against Kubernetes' schemas", dist::deploy),
    stage(Long, "browser", "the status page in headless Chromium", browser::run),
    stage(Long, "balancers", "keylane forward behind nginx and HAProxy", balancers::run),
    stage(Long, "schemas", "Confluent's serializers, and a fake registry", schemas::run),
    stage(Long, "pipeline-cdc", "Debezium to a replica, as JSON and Avro", pipelines::cdc),
    stage(Long, "pipeline-growth", "partitions are added behind a backlog", pipelines::growth),
    stage(Long, "systems", "compiled for Windows and macOS", systems::run),
    stage(Long, "oldest", "the oldest Rust and dependencies", oldest::run),
    stage(Search, "fresh-seeds", "the simulator, from a random seed", sim::search),
    stage(Search, "fresh-chaos", "a random schedule of faults on Kafka", kafka::fresh_chaos),
    stage(Search, "fuzz", "parsers of untrusted input", fuzz::run),
    stage(Named, "advisories", "known vulnerabilities of dependencies", deny::advisories),
];

/// Substrings of the names of the release check's stages that do more work at [`Depth::Full`].
/// `cargo xtask search` repeats these stages.
const REPEATED: &str = "test,load,benches,crash,receivers,shared,pages,sim,planted,instructions,\
                        kafka-restarts,proxy,kafka-faults,kafka-chaos";

/// Returns the stages of `cargo xtask search`. `only` is a comma-separated list of substrings that
/// filters them by name.
pub(super) fn of_search(only: Option<&str>) -> Ended<Vec<&'static Stage>> {
    let is_in = |list: &str, stage: &Stage| list.split(',').any(|part| stage.name.contains(part));
    let all = || {
        STAGES.iter().filter(|stage| matches!(stage.group, Long | Search) || is_in(REPEATED, stage))
    };
    let only = only.unwrap_or_default();
    if let Some(part) = only.split(',').find(|part| !all().any(|stage| is_in(part, stage))) {
        let names = all().map(|stage| stage.name).collect::<Vec<_>>().join(", ");
        return Err(Failure::usage(format!("unknown search {part:?}; the searches are: {names}")));
    }
    let mut stages: Vec<_> = all().filter(|stage| is_in(only, stage)).collect();
    stages.sort_by_key(|stage| stage.group != Search);
    Ok(stages)
}

/// The first stage whose name starts with `name`.
pub(super) fn named(name: &str) -> Ended<&'static Stage> {
    STAGES.iter().find(|stage| stage.name.starts_with(name)).ok_or_else(|| unknown(name))
}

pub(super) fn select(flags: &CiFlags) -> Ended<Vec<&'static Stage>> {
    let only: Vec<&str> = flags.only.iter().flat_map(|names| names.split(',')).collect();
    let exists = |part: &str| STAGES.iter().any(|stage| stage.name.contains(part));
    if let Some(part) = only.iter().find(|part| !exists(part)) {
        return Err(unknown(part));
    }
    let first = named(flags.from.as_deref().unwrap_or_default())?;
    // A deep run that starts after the release check continues with the long stages.
    let last = if first.group == Long { Long } else { Release };
    let is_selected = |stage: &&Stage| match stage.group {
        _ if !only.is_empty() => only.iter().any(|part| stage.name.contains(part)),
        group if flags.quick => group == Quick,
        group => group < Release || (group <= last && flags.deep) || flags.list,
    };
    let rest = STAGES.iter().skip_while(|stage| stage.name != first.name);
    let selected: Vec<_> = rest.filter(is_selected).collect();
    if selected.is_empty() {
        return Err(Failure::usage(format!("--from {}: no selected stage is left", first.name)));
    }
    Ok(selected)
}

/// Splits the selected stages by the depth at which they run. The release check runs the short
/// run's stages in their short form, then its own stages in their long form. A stage of the short
/// run gets its long form only if it is selected with `--only`.
pub(super) fn passes(flags: &CiFlags) -> Ended<Vec<(Depth, Vec<&'static Stage>)>> {
    let is_short = |stage: &&Stage| !flags.deep || (flags.only.is_none() && stage.group < Release);
    let (short, deep): (Vec<_>, _) = select(flags)?.into_iter().partition(is_short);
    let passes = [(Depth::Short, short), (Depth::Deep, deep)];
    Ok(passes.into_iter().filter(|(_, stages)| !stages.is_empty()).collect())
}

fn unknown(name: &str) -> Failure {
    let names: Vec<_> = STAGES.iter().map(|stage| stage.name).collect();
    Failure::usage(format!("unknown stage {name:?}; the stages are: {}", names.join(", ")))
}

#[cfg(test)]
mod selection {
    use super::*;

    fn names(quick: bool, from: Option<&str>, only: Option<&str>) -> Option<Vec<&'static str>> {
        let (from, only) = (from.map(str::to_owned), only.map(str::to_owned));
        let stages = select(&CiFlags { quick, from, only, ..CiFlags::default() }).ok()?;
        Some(stages.iter().map(|stage| stage.name).collect())
    }

    #[test]
    fn flags_select_stages() {
        assert_eq!(names(false, Some("sim"), None).unwrap(), ["sim", "publish"]);
        assert_eq!(names(false, None, Some("fuzz,tidy")).unwrap(), ["tidy", "fuzz"]);
        assert!(!names(true, None, None).unwrap().contains(&"kafka-shared"));
    }

    #[test]
    fn the_release_check_is_the_short_run_and_then_its_own_stages() {
        let ends = |only: Option<&str>| {
            let flags = CiFlags { deep: true, only: only.map(str::to_owned), ..CiFlags::default() };
            let passes = passes(&flags).unwrap().into_iter();
            passes.map(|(depth, it)| (depth, it[0].name, it[it.len() - 1].name)).collect::<Vec<_>>()
        };
        let expected = [(Depth::Short, "format", "publish"), (Depth::Deep, "deny", "kafka-chaos")];
        assert_eq!(ends(None), expected);
        assert_eq!(ends(Some("sim,oldest")), [(Depth::Deep, "sim", "oldest")]);
        assert!(STAGES.is_sorted_by_key(|stage| stage.group));
    }

    #[test]
    fn the_search_has_fresh_input_first_and_then_the_full_repetitions() {
        let stages = of_search(Some("chaos")).unwrap();
        let names: Vec<_> = stages.iter().map(|stage| stage.name).collect();
        assert_eq!(names, ["fresh-chaos", "kafka-chaos"]);
        assert!(of_search(Some(REPEATED)).is_ok() && of_search(Some("tidy")).is_err());
    }

    #[test]
    fn the_workflow_runs_every_stage() {
        let workflow = crate::folders::root().join(".github/workflows/deep.yml");
        let workflow = std::fs::read_to_string(workflow).unwrap();
        assert!(workflow.contains("cargo xtask release --check"));
        let jobs = workflow.split_once("only:\n").unwrap().1.lines();
        let jobs: Vec<_> = jobs.map_while(|line| line.trim().strip_prefix("- ")).collect();
        let searched = of_search(Some(&jobs.join(","))).unwrap();
        assert_eq!(searched.len(), of_search(None).unwrap().len());
        for Stage { name, .. } in STAGES.iter().filter(|stage| stage.group > Release) {
            let is_searched = searched.iter().any(|stage| stage.name == *name);
            assert!(is_searched || workflow.contains(&format!("--only {name}")), "{name}");
        }
    }

    #[test]
    fn a_misspelt_stage_or_an_empty_selection_is_an_error() {
        assert_eq!(names(false, None, Some("tidy,clipy")), None);
        assert_eq!(names(false, Some("clipy"), None), None);
        assert_eq!(names(true, Some("kafka"), None), None);
    }
}
