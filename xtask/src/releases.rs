//! The released commits, from the table in `docs/upgrading.md`.

use std::path::Path;

use crate::ci::shell::{must_pass, program};

const PAGE: &str = include_str!("../../docs/upgrading.md");

/// The first release whose API has no conflict with a later one.
const FIRST_COMPATIBLE: usize = 2;

/// The commit of each release, oldest first.
fn all() -> impl Iterator<Item = &'static str> {
    let rows = PAGE.lines().skip_while(|line| *line != "| release | commit |").skip(2);
    rows.map_while(|row| row.split('`').nth(1))
}

/// The commit of the release with this number, which counts from 1.
pub(crate) fn commit(number: usize) -> &'static str {
    all().nth(number - 1).expect("docs/upgrading.md lists the release")
}

/// The commits whose programs must still compile.
pub(crate) fn compatible() -> impl Iterator<Item = &'static str> {
    all().skip(FIRST_COMPATIBLE - 1)
}

/// Whether this clone has the commit; a shallow one may not.
pub(crate) fn is_in_history(commit: &str) -> bool {
    must_pass(program(Path::new("git"), &["cat-file", "-e", commit])).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_row_of_the_table_is_a_release_with_its_number() {
        assert!(compatible().count() >= 2);
        for (number, commit) in (1..).zip(all()) {
            assert!(commit.len() >= 7 && commit.chars().all(|c| c.is_ascii_hexdigit()), "{commit}");
            assert!(PAGE.contains(&format!("\n| {number} | `{commit}` |\n")), "{commit}");
            assert_eq!(PAGE.matches(commit).count(), 1, "{commit}");
        }
    }
}
