//! `keylane forward` behind real nginx and HAProxy, with instances that fail, hang and restart.

use std::path::{Path, PathBuf};
use std::time::Duration;

use super::built::Built;
use super::harness::must_pass_within;
use super::shell::{must_pass, output, program};
use super::{Depth, Done, is_gate};
use crate::folders::target_folder;
use crate::outcome::{Ended, Failure};

const PROGRAMS: [&str; 2] = ["nginx", "haproxy"];
const LIMIT: Duration = Duration::from_secs(900);

pub(super) fn run(_: Depth) -> Ended<Done> {
    let folder = match programs() {
        Ok(folder) => folder,
        Err(failure) if is_gate() => return Err(failure),
        Err(failure) => return Ok(Done::Skipped(failure.to_string())),
    };
    let mut tests = Built::tests_of("keylane-cli")?.command();
    // The tests hold the sockets of their instances, and two at once can exceed 1,024 open files.
    tests.args(["forward::balancers::", "--test-threads", "1"]).env("KEYLANE_BALANCERS", folder);
    must_pass_within(tests, LIMIT).map(|()| Done::Passed)
}

/// The folder with Debian's packages of both programs, and of the libraries that the system lacks. They
/// are unpacked and not installed: nothing is started, and nothing of the system is changed.
fn programs() -> Ended<PathBuf> {
    let folder = target_folder().join("balancers");
    let marker = folder.join("complete");
    if marker.exists() {
        return Ok(folder);
    }
    let failed = |error| Failure::other(folder.display(), error);
    std::fs::create_dir_all(&folder).map_err(failed)?;
    if download(&folder).is_err() {
        must_pass(program(Path::new("apt-get"), &["update"]))?;
        download(&folder)?;
    }
    for entry in std::fs::read_dir(&folder).map_err(failed)? {
        let path = entry.map_err(failed)?.path();
        if path.extension().is_some_and(|extension| extension == "deb") {
            let mut unpack = program(Path::new("dpkg-deb"), &["--extract"]);
            unpack.arg(path).arg(&folder);
            must_pass(unpack)?;
        }
    }
    std::fs::write(marker, "").map_err(failed)?;
    Ok(folder)
}

fn download(folder: &Path) -> Ended {
    let mut plan =
        program(Path::new("apt-get"), &["install", "--simulate", "--no-install-recommends"]);
    plan.args(PROGRAMS);
    let plan = output(plan)?;
    let missing = plan.lines().filter_map(|line| line.strip_prefix("Inst ")?.split(' ').next());
    let mut download = program(Path::new("apt-get"), &["download"]);
    download.args(PROGRAMS).args(missing.filter(|name| name.starts_with("lib")));
    download.current_dir(folder);
    must_pass(download)
}
