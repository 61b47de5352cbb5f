//! The dashboard and the alerts, against a real Prometheus that scrapes the example service.

use std::path::{Path, PathBuf};
use std::time::Duration;

use super::built::Built;
use super::harness::must_pass_within;
use super::shell::{must_pass, program};
use super::{Depth, Done, is_gate};
use crate::folders::target_folder;
use crate::outcome::{Ended, Failure};

const LIMIT: Duration = Duration::from_secs(600);

pub(super) fn run(_: Depth) -> Ended<Done> {
    let programs = match programs() {
        Ok(programs) => programs,
        Err(failure) if is_gate() => return Err(failure),
        Err(failure) => return Ok(Done::Skipped(failure.to_string())),
    };
    let mut test = Built::tests_of("example-service")?.command();
    test.args(["--nocapture", "dashboard"]);
    test.env("KEYLANE_PROMETHEUS", programs);
    must_pass_within(test, LIMIT).map(|()| Done::Passed)
}

/// The folder with `prometheus` and `promtool`, taken from Debian's package. It is unpacked and not
/// installed: nothing is started, and nothing of the system is changed.
fn programs() -> Ended<PathBuf> {
    let folder = target_folder().join("prometheus");
    let programs = folder.join("usr/bin");
    if programs.join("promtool").exists() {
        return Ok(programs);
    }
    std::fs::create_dir_all(&folder).map_err(|error| Failure::other(folder.display(), error))?;
    if download(&folder).is_err() {
        must_pass(program(Path::new("apt-get"), &["update"]))?;
        download(&folder)?;
    }
    let entries = std::fs::read_dir(&folder);
    let entries = entries.map_err(|error| Failure::other(folder.display(), error))?;
    let is_package = |path: &PathBuf| path.extension().is_some_and(|extension| extension == "deb");
    let package = entries.filter_map(Result::ok).map(|entry| entry.path()).find(is_package);
    let package = package.ok_or_else(|| Failure::Other("apt-get brought no package".to_owned()))?;
    let mut unpack = program(Path::new("dpkg-deb"), &["--extract"]);
    unpack.arg(package).arg(&folder);
    must_pass(unpack)?;
    Ok(programs)
}

fn download(folder: &Path) -> Ended {
    let mut download = program(Path::new("apt-get"), &["download", "prometheus"]);
    download.current_dir(folder);
    must_pass(download)
}
