//! The released commits, from the table in `docs/reference/upgrading.md`.

use std::path::{Path, PathBuf};

use crate::ci::Depth;
use crate::ci::copy::WorkspaceCopy;
use crate::ci::shell::{cargo, must_pass, program};
use crate::outcome::{Ended, say};

const PAGE: &str = include_str!("../../docs/reference/upgrading.md");

/// The oldest release with whose API the current code is compatible.
const FIRST_COMPATIBLE: usize = 2;
const FIRST_WITH_STATE_TOPIC: usize = 5;

/// The commit of each release, oldest first.
fn all() -> impl Iterator<Item = &'static str> {
    let rows = PAGE.lines().skip_while(|line| *line != "| release | commit |").skip(2);
    rows.map_while(|row| row.split('`').nth(1))
}

/// The commit of the release with this number, which counts from 1.
pub(crate) fn commit(number: usize) -> &'static str {
    all().nth(number - 1).expect("docs/reference/upgrading.md lists the release")
}

/// Returns the commits of the releases whose programs must still compile against the current API.
pub(crate) fn compatible() -> impl Iterator<Item = &'static str> {
    all().skip(FIRST_COMPATIBLE - 1)
}

/// Whether this clone has the commit; a shallow one may not.
pub(crate) fn is_in_history(commit: &str) -> bool {
    must_pass(program(Path::new("git"), &["cat-file", "-e", commit])).is_ok()
}

/// Builds the `keylane` command of a release, for tests of a group with mixed versions. It uses the
/// latest release. At [`Depth::Full`], it uses the first release that supports a state topic
/// instead. Returns the environment variable for the tests and the program's path, or `None` in a
/// shallow clone.
pub(crate) fn build_command(depth: Depth) -> Ended<Option<(&'static str, PathBuf)>> {
    let commit = commit(if depth == Depth::Full { FIRST_WITH_STATE_TOPIC } else { all().count() });
    if !is_in_history(commit) {
        say(&format!("skipped: a group of two releases; this clone's history lacks {commit}"));
        return Ok(None);
    }
    let copy = WorkspaceCopy::of_commit(commit)?;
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_row_of_the_table_is_a_release_with_its_number() {
        assert!(compatible().any(|commit| commit == "953a369b"));
        for (number, commit) in (1..).zip(all()) {
            assert!(commit.len() >= 7 && commit.chars().all(|c| c.is_ascii_hexdigit()), "{commit}");
            assert!(PAGE.contains(&format!("\n| {number} | `{commit}` |\n")), "{commit}");
            assert_eq!(PAGE.matches(commit).count(), 1, "{commit}");
        }
    }
}
