//! Builds group members from released commits, for the rolling upgrade tests.

use std::fs;
use std::path::PathBuf;

use crate::ci::copy::WorkspaceCopy;
use crate::ci::shell::cargo;
use crate::folders::root;
use crate::outcome::{Ended, Failure, say};
use crate::releases;

/// For each released member: the environment variable that passes it to its test, its commit,
/// and the folder of its source. The first cannot read commit metadata by key, and the second cannot
/// read it by tenant.
pub(super) const MEMBERS: [(&str, &str, &str); 2] = [
    ("KEYLANE_KAFKA_RELEASED_MEMBER", "7122b99", "outputs"),
    ("KEYLANE_KAFKA_RELEASE_3_MEMBER", "7723efb", "upgrade"),
];

/// Builds a member from a release. Returns its path, or `None` if a shallow clone lacks the commit.
pub(super) fn build_member(commit: &str, source: &str) -> Ended<Option<PathBuf>> {
    if !releases::is_in_history(commit) {
        say(&format!("skipped: the rolling upgrade; this clone's history lacks {commit}"));
        return Ok(None);
    }
    let copy = WorkspaceCopy::of_commit(commit)?;
    let example = copy.source().join("crates/keylane-kafka/examples/released_member.rs");
    let source = format!("crates/keylane-kafka/tests/it/engine/{source}/released_member.rs");
    fs::copy(root().join(&source), example).map_err(|error| Failure::other(source, error))?;
    let build = ["build", "--locked", "-p", "keylane-kafka", "--example", "released_member"];
    copy.must_pass(cargo(&build))?;
    Ok(Some(copy.programs().join("examples/released_member")))
}
