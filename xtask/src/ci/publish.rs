//! Packages every crate for publishing; with `--deep`, compiles each from its package. Uploads nothing.

use super::shell::{cargo, must_pass};
use super::{Depth, Done, is_gate};
use crate::folders::target_folder;
use crate::outcome::Ended;

/// A package has no workspace, and so not its profile. With the same settings it finds its dependencies
/// compiled.
const PROFILE: [&str; 2] =
    [r#"profile.dev.debug="line-tables-only""#, r#"profile.dev.package."*".debug=false"#];

pub(super) fn run(depth: Depth) -> Ended<Done> {
    let mut publish = cargo(&["publish", "--workspace", "--dry-run", "--locked"]);
    publish.args(PROFILE.iter().flat_map(|setting| ["--config", setting]));
    publish.env("CARGO_TARGET_DIR", target_folder());
    if depth == Depth::Short {
        publish.arg("--no-verify");
    }
    if !is_gate() {
        publish.arg("--allow-dirty");
    }
    must_pass(publish).map(|()| Done::Passed)
}
