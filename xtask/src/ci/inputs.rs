//! Maps a changed file to the stages that it can affect.
//!
//! A file without a rule affects every stage; this covers the engine, the manifests, the lock file
//! and new folders. Stages are selected by substrings of their names, as with `--only`.

use Stages::{AllBut, Only};

#[derive(Clone, Copy)]
enum Stages {
    Only(&'static str),
    AllBut(&'static str),
}

const ALL: Stages = AllBut("");
const NONE: Stages = Only("");

/// The stages that read the whole repository, and so are affected by every file.
const ALWAYS: &str = "format,tidy,clippy,patches,docs,test,compat,scenarios,systems";
const SIMULATOR: Stages = Only("sim,flow,saturation,planted,loom,instructions,fresh-seeds");
const LAB: Stages = Only("narrow,lab-sample,workloads,handover,degraded,waiting,idle");
/// The stages affected by the service and the command. They include the simulator, which compiles
/// in the defaults of the service and the forwarder.
const ABOVE_ADAPTORS: Stages = AllBut(
    "loom,instructions,memcheck,-faults,-secure,chaos,kafka-tls,kafka-acls,kafka-expiry,\
     kafka-restarts,kafka-4.4,kafka-kfake,kafka-slow,kafka-recovery",
);

/// Maps path prefixes to the stages that they affect. The first match applies.
const RULES: &[(&str, Stages)] = &[
    (".ci/", NONE),
    (".github/", NONE),
    ("deny.toml", Only("deny,advisories")),
    ("docs/guide/databases.md", Only("site,receivers,pipeline,bank")),
    ("docs/decisions/", Only("site")),
    ("docs/reference/benchmarks.md", Only("site")),
    ("docs/contributing/degraded-results.md", Only("site")),
    ("docs/pictures/round-trip.svg", Only("site")),
    ("docs/pictures/threads.svg", Only("site")),
    ("docs/guide/start.md", Only("site,pages,dist,deploy,receivers,prometheus,pipeline,bank")),
    ("docs/contributing/testing.md", Only("site")),
    ("docs/reference/upgrading.md", Only("site")),
    ("docs/", Only("site,pages,dist,deploy,receivers,prometheus,pipeline")),
    ("benches/instructions/", Only("instructions,benches")),
    ("benches/peers/decaton/", NONE),
    ("benches/peers/", Only("rocketmq,handover,degraded,waiting,idle")),
    ("benches/results/", NONE),
    ("benches/lib.rs", ALL),
    ("benches/usage.rs", ALL),
    ("benches/", Only("benches")),
    ("crates/example-bank/", Only("bank")),
    ("crates/keylane-docs/", Only("examples,pages,bank")),
    ("crates/keylane-fuzz/", Only("fuzz")),
    ("crates/keylane-lab/tests/it/chaos.rs", Only("chaos,kafka-recovery")),
    ("crates/keylane-lab/tests/", Only("kafka,chaos,shared,rocketmq-mock")),
    ("crates/keylane-lab/src/suites", LAB),
    (
        "crates/keylane-lab/",
        Only(
            "narrow,lab-sample,workloads,handover,degraded,waiting,idle,kafka,chaos,shared,\
             rocketmq-mock",
        ),
    ),
    ("crates/keylane-verify/goals.tsv", Only("sim,flow,saturation")),
    ("crates/keylane-verify/seeds.txt", Only("sim,planted")),
    ("crates/keylane-verify/", SIMULATOR),
    // The adaptors' tests include the engine's crash scenarios.
    ("crates/keylane/tests/", Only("shared,kfake")),
    ("crates/keylane-kafka/tests/it/log_texts.rs", NONE),
    ("crates/keylane-kafka/tests/", Only("kafka")),
    (
        "crates/keylane-kafka/",
        AllBut("rocketmq,sim,flow,saturation,planted,loom,instructions,crash,readme"),
    ),
    ("crates/keylane-rocketmq/tests/", Only("rocketmq")),
    (
        "crates/keylane-rocketmq/",
        AllBut("kafka,pipeline,sim,flow,saturation,planted,loom,instructions,memcheck"),
    ),
    ("crates/keylane-service/benches/", Only("benches")),
    ("crates/keylane-service/tests/", Only("browser")),
    ("crates/keylane-service/", ABOVE_ADAPTORS),
    ("crates/keylane-cli/benches/", Only("benches")),
    ("crates/keylane-cli/tests/it/group/state/upgrade", Only("upgrade")),
    ("crates/keylane-cli/tests/it/group/state", Only("kafka-state,proxy,upgrade")),
    ("crates/keylane-cli/tests/pipelines/", Only("pipeline")),
    (
        "crates/keylane-cli/tests/",
        Only("receivers,prometheus,balancers,schemas,shared,state,proxy,upgrade"),
    ),
    ("crates/keylane-cli/", ABOVE_ADAPTORS),
    ("xtask/engine/data/", Only("load,readme,benches,examples,rocketmq")),
    ("xtask/engine/", Only("load,readme,crash,fuzz")),
    ("xtask/src/ci/compat.rs", NONE),
    ("xtask/src/ci/dist", Only("dist,deploy")),
    ("xtask/src/ci/inputs.rs", NONE),
    ("xtask/src/ci/lab.rs", LAB),
    ("xtask/src/ci/oldest.rs", Only("oldest")),
    ("xtask/src/ci/pages", Only("pages,dist")),
    ("xtask/src/ci/pipelines", Only("pipeline")),
    ("xtask/src/ci/planted.rs", Only("planted")),
    ("xtask/src/ci/publish.rs", Only("publish,packaged")),
    ("xtask/src/ci/record.rs", NONE),
    ("xtask/src/ci/sim.rs", Only("sim,flow,saturation,fresh-seeds")),
    ("xtask/src/ci/systems.rs", Only("systems")),
    ("xtask/src/ci/tests.rs", NONE),
    ("xtask/src/dist", Only("dist,deploy")),
    ("xtask/src/figures", NONE),
    ("xtask/src/integration/kafka", Only("kafka,chaos")),
    ("xtask/src/integration/rocketmq", Only("rocketmq")),
    ("xtask/src/lab", LAB),
    ("xtask/src/release.rs", NONE),
    ("xtask/src/release/", NONE),
    ("xtask/src/report.rs", Only("handover,degraded,waiting,idle")),
    ("xtask/src/tidy", NONE),
];

pub(super) fn affects(file: &str, stage: &str) -> bool {
    let is_in = |list: &str| list.split_terminator(',').any(|part| stage.contains(part));
    let stages = if file.ends_with("Cargo.toml") {
        // Features are unified across the workspace.
        ALL
    } else if file.starts_with("crates/keylane/src/") && file.ends_with("/tests.rs") {
        NONE
    } else if file.ends_with(".md") && !file.starts_with("docs/") {
        Only(if file.starts_with("crates/") { "site,publish,packaged" } else { "site,pages" })
    } else {
        RULES.iter().find(|(start, _)| file.starts_with(start)).map_or(ALL, |rule| rule.1)
    };
    match stages {
        Only(list) => is_in(ALWAYS) || is_in(list),
        AllBut(list) => is_in(ALWAYS) || !is_in(list),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ci::stages::select;
    use crate::flags::CiFlags;

    #[test]
    fn a_change_affects_the_stages_that_use_the_file() {
        let stages = ["test", "sim", "kafka-faults", "rocketmq-5.3-proxy", "pipeline-cdc"];
        for (file, expected) in [
            ("crates/keylane/src/lib.rs", [1, 1, 1, 1, 1]),
            ("crates/keylane/src/pipeline/shard/tests.rs", [1, 0, 0, 0, 0]),
            ("a/new/file", [1, 1, 1, 1, 1]),
            ("benches/Cargo.toml", [1, 1, 1, 1, 1]),
            ("crates/keylane-kafka/src/transactions/activity.rs", [1, 0, 1, 0, 1]),
            ("crates/keylane-service/src/defaults.rs", [1, 1, 0, 1, 1]),
            ("xtask/engine/data/flights-2013.csv.gz", [1, 0, 0, 1, 0]),
            ("docs/service/forwarder.md", [1, 0, 0, 0, 1]),
            ("xtask/src/figures/page.md.in", [1, 0, 0, 0, 0]),
            ("CHANGELOG.md", [1, 0, 0, 0, 0]),
        ] {
            assert_eq!(stages.map(|stage| u8::from(affects(file, stage))), expected, "{file}");
        }
    }

    #[test]
    fn every_rule_is_reachable_and_names_existing_stages() {
        for (index, (start, Only(list) | AllBut(list))) in RULES.iter().enumerate() {
            select(&CiFlags { only: Some((*list).to_owned()), ..CiFlags::default() }).unwrap();
            assert!(!RULES[..index].iter().any(|rule| start.starts_with(rule.0)), "{start}");
        }
    }
}
