//! The dashboard and the alerts, against a real Prometheus that scrapes a forwarder.

use std::path::PathBuf;
use std::time::Duration;

use super::built::Built;
use super::harness::must_pass_within;
use super::{Depth, Done, debian, is_gate};
use crate::folders::target_folder;
use crate::outcome::Ended;

const LIMIT: Duration = Duration::from_secs(600);

pub(super) fn run(_: Depth) -> Ended<Done> {
    let programs = match programs() {
        Ok(programs) => programs,
        Err(failure) if is_gate() => return Err(failure),
        Err(failure) => return Ok(Done::Skipped(failure.to_string())),
    };
    let mut test = Built::tests_of("keylane-cli")?.command();
    test.args(["--nocapture", "forward::dashboard::"]);
    test.env("KEYLANE_PROMETHEUS", programs);
    must_pass_within(test, LIMIT).map(|()| Done::Passed)
}

/// The folder with `prometheus` and `promtool`, taken from Debian's package.
fn programs() -> Ended<PathBuf> {
    let folder = target_folder().join("prometheus");
    let programs = folder.join("usr/bin");
    if !programs.join("promtool").exists() {
        debian::unpack(&["prometheus"], &folder)?;
    }
    Ok(programs)
}
