//! Static checks: formatting, tidy, clippy and rustdoc.

use std::path::{Path, PathBuf};

use super::shell::{cargo, must_pass, program};
use super::{Depth, Done};
use crate::folders::root;
use crate::outcome::{Ended, Failure};

pub(super) fn format(_: Depth) -> Ended<Done> {
    must_pass(cargo(&["fmt", "--all", "--check"]))?;
    // `cargo fmt` misses the files that `keylane-verify` adds to its copy of the engine, because
    // they are in no crate's module tree.
    let mut laid_over = Vec::new();
    files_below(&root().join("crates/keylane-verify/inside"), &mut laid_over)?;
    let mut rustfmt = program(Path::new("rustfmt"), &["--check", "--edition", "2024"]);
    rustfmt.args(laid_over);
    must_pass(rustfmt).map(|()| Done::Passed)
}

/// Collects the Rust files under `folder`, recursively.
fn files_below(folder: &Path, found: &mut Vec<PathBuf>) -> Ended {
    let unreadable = |error| Failure::other(folder.display(), error);
    for entry in std::fs::read_dir(folder).map_err(unreadable)? {
        let path = entry.map_err(unreadable)?.path();
        if path.is_dir() {
            files_below(&path, found)?;
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            found.push(path);
        }
    }
    Ok(())
}

pub(super) fn tidy(_: Depth) -> Ended<Done> {
    crate::tidy::run().map(|()| Done::Passed)
}

pub(super) fn clippy(_: Depth) -> Ended<Done> {
    // Enable the non-default features too.
    let features = "benches/kafka,example-bank/kafka,xtask-engine/kafka,xtask-engine/rocketmq,\
                    xtask-engine/watch";
    let all = ["clippy", "--workspace", "--all-targets", "--features", features];
    must_pass(cargo(&[&all[..], &["--locked", "--", "-Dwarnings"]].concat())).map(|()| Done::Passed)
}

/// Lints the engine's copy with its planted faults, which fails if a patch no longer applies. The
/// models are linted separately, because they replace the locks with loom's.
pub(super) fn patches(_: Depth) -> Ended<Done> {
    for features in ["sim,faults", "models"] {
        let copy =
            ["clippy", "-p", "keylane-verify", "--no-default-features", "--features", features];
        must_pass(cargo(&[&copy[..], &["--locked", "--", "-Dwarnings"]].concat()))?;
    }
    Ok(Done::Passed)
}

pub(super) fn docs(_: Depth) -> Ended<Done> {
    let mut docs = cargo(&["doc", "--workspace", "--no-deps", "--locked"]);
    docs.env("RUSTDOCFLAGS", "-Dwarnings");
    must_pass(docs).map(|()| Done::Passed)
}
