//! Runs the README's test command and the tests of the unpublished crates, and checks that a stage
//! runs every test that needs a broker.

use std::fs;

use serde::Deserialize;

use super::built::Built;
use super::shell::{cargo, must_pass_or_quote};
use super::{Depth, Done, ignored, nextest};
use crate::integration;
use crate::outcome::{Ended, Failure};

pub(super) fn run(depth: Depth) -> Ended<Done> {
    if depth == Depth::Full {
        return run_long_forms().map(|()| Done::Passed);
    }
    // Build first, before another stage can take cargo's lock.
    Built::program("keylane")?;
    nextest::build()?;
    must_pass_or_quote(cargo(&["test"]))?;
    run_unpublished()?;
    let ignored = ignored::all()?;
    let problems: Vec<_> =
        integration::suites().flat_map(|suite| suite.problems(&ignored)).collect();
    if problems.is_empty() {
        return Ok(Done::Passed);
    }
    Err(Failure::Broken(format!(
        "no broker stage runs these tests; select them in xtask/src/integration:\n{}",
        problems.join("\n")
    )))
}

/// The part of `cargo metadata` that is needed.
#[derive(Deserialize)]
struct Workspace {
    packages: Vec<Package>,
    workspace_default_members: Vec<String>,
}

#[derive(Deserialize)]
struct Package {
    id: String,
    name: String,
}

/// Runs the tests that the README's command leaves out. They come from the whole workspace's build,
/// because selecting their packages would change the features of dependencies, and recompile those.
fn run_unpublished() -> Ended {
    let [_, file] = nextest::build()?;
    let text = fs::read_to_string(file).map_err(|error| Failure::other(file.display(), error))?;
    let Workspace { mut packages, workspace_default_members } =
        serde_json::from_str(&text).map_err(|error| Failure::other(file.display(), error))?;
    packages.retain(|package| !workspace_default_members.contains(&package.id));
    let filters: Vec<_> = packages.iter().map(|it| format!("package(={})", it.name)).collect();
    nextest::run(nextest::workspace(&["-E", &filters.join(" | ")])?)?;
    // `--doc` overrides `doctest = false`, and the engine's examples do not compile in its copy.
    must_pass_or_quote(cargo(&["test", "--workspace", "--doc", "--exclude", "keylane-verify"]))
}

/// Runs the tests that have a long form and belong to no other stage.
fn run_long_forms() -> Ended {
    for (binary, filter) in
        [("keylane-rocketmq", "handover::checker::"), ("keylane::it", "crashes::on_log::")]
    {
        let mut tests = nextest::binary(binary)?;
        tests.arg(filter).envs(Depth::Full.variables());
        nextest::run(tests)?;
    }
    Ok(())
}
