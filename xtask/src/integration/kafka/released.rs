//! Builds group members from released commits, for the rolling upgrade tests.

use std::fs;
use std::path::{Path, PathBuf};

use crate::ci::shell::{cargo, must_pass, program};
use crate::folders::{root, target_folder};
use crate::outcome::{Ended, Failure, say};
use crate::releases;

/// The variable that names each member to its test, its release, and the folder of its source.
/// Release 2 cannot read commit metadata by key, and release 3 cannot read it by tenant.
pub(super) const MEMBERS: [(&str, usize, &str); 2] = [
    ("KEYLANE_KAFKA_RELEASED_MEMBER", 2, "outputs"),
    ("KEYLANE_KAFKA_RELEASE_3_MEMBER", 3, "upgrade"),
];

/// Returns the program, or `None` in a shallow clone.
pub(super) fn build_member(release: usize, source: &str) -> Ended<Option<PathBuf>> {
    let git = |arguments: &[&str]| must_pass(program(Path::new("git"), arguments));
    let commit = releases::commit(release);
    if !releases::is_in_history(commit) {
        say(&format!("skipped: the rolling upgrade; this clone's history lacks {commit}"));
        return Ok(None);
    }
    let folder = target_folder().join(format!("released-{release}"));
    let failed = |error| Failure::other(folder.display(), error);
    fs::create_dir_all(&folder).map_err(failed)?;
    let archive = folder.join("release.tar").to_string_lossy().into_owned();
    git(&["archive", "--output", &archive, commit])?;
    must_pass(program(Path::new("tar"), &["-xf", &archive, "-C", &folder.to_string_lossy()]))?;
    let example = folder.join("crates/keylane-kafka/examples/released_member.rs");
    let source = format!("crates/keylane-kafka/tests/it/engine/{source}/released_member.rs");
    fs::copy(root().join(source), example).map_err(failed)?;
    let mut build = cargo(&["build", "--locked", "-p", "keylane-kafka"]);
    // Its own target folder: Cargo would confuse the two versions of the workspace's crates.
    build.args(["--example", "released_member", "--target-dir", "target"]).current_dir(&folder);
    must_pass(build)?;
    Ok(Some(folder.join("target/debug/examples/released_member")))
}
