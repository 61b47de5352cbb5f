//! The latest release, with which the compatibility check and the upgrade tests compare.

use std::path::{Path, PathBuf};

use crate::ci::copy::WorkspaceCopy;
use crate::ci::shell::{cargo, must_pass, program};
use crate::outcome::{Ended, say};

/// The commit of the latest release, 0.2.0.
pub(crate) const LATEST: &str = "78cd51a2";

/// Whether this clone has the commit; a shallow one may not.
pub(crate) fn is_in_history(commit: &str) -> bool {
    must_pass(program(Path::new("git"), &["cat-file", "-e", commit])).is_ok()
}

/// Builds the `keylane` command of the latest release, for tests of a group with mixed versions.
/// Returns the environment variable for the tests and the program's path, or `None` in a shallow
/// clone.
pub(crate) fn build_command() -> Ended<Option<(&'static str, PathBuf)>> {
    if !is_in_history(LATEST) {
        say(&format!("skipped: a group of two releases; this clone's history lacks {LATEST}"));
        return Ok(None);
    }
    let copy = WorkspaceCopy::of_commit(LATEST)?;
    // Building an example too makes Cargo choose the same features as `cargo test --workspace`, so
    // that it reuses those libraries.
    copy.must_pass(cargo(&[
        "build",
        "--locked",
        "--workspace",
        "--example",
        "hello",
        "--bin",
        "keylane",
    ]))?;
    Ok(Some(("KEYLANE_RELEASED", copy.programs().join("keylane"))))
}
