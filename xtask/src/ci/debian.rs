//! Downloads and unpacks Debian or Ubuntu packages. They are not installed, so no service starts
//! and the system is unchanged.

use std::fs;
use std::path::{Path, PathBuf};

use super::shell::{must_pass, output, program};
use crate::outcome::{Ended, Failure};

/// Downloads the packages into the folder and unpacks them there. Returns the paths of the `.deb`
/// files.
pub(crate) fn unpack(packages: &[&str], folder: &Path) -> Ended<Vec<PathBuf>> {
    let failed = |error| Failure::other(folder.display(), error);
    fs::create_dir_all(folder).map_err(failed)?;
    with_lists(|| {
        let mut download = program(Path::new("apt-get"), &["download"]);
        download.args(packages).current_dir(folder);
        must_pass(download)
    })?;
    let entries = fs::read_dir(folder).and_then(|it| it.map(|it| Ok(it?.file_name())).collect());
    let files: Vec<std::ffi::OsString> = entries.map_err(failed)?;
    let unpack_one = |name: &&str| {
        let file = files.iter().find(|it| it.to_string_lossy().starts_with(&format!("{name}_")));
        let file =
            file.ok_or_else(|| Failure::Other(format!("apt-get did not download {name}")))?;
        let mut unpack = program(Path::new("dpkg-deb"), &["--extract"]);
        unpack.arg(folder.join(file)).arg(folder);
        must_pass(unpack).map(|()| folder.join(file))
    };
    packages.iter().map(unpack_one).collect()
}

/// Returns a folder with a program's unpacked package, and the libraries that the system lacks for
/// it. Downloads them on first use.
pub(super) fn program_folder(package: &str) -> Ended<PathBuf> {
    let folder = crate::folders::target_folder().join(package);
    let marker = folder.join("complete");
    if marker.exists() {
        return Ok(folder);
    }
    let simulate = ["install", "--simulate", "--no-install-recommends", package];
    let plan = with_lists(|| output(program(Path::new("apt-get"), &simulate)))?;
    let missing = plan.lines().filter_map(|line| line.strip_prefix("Inst ")?.split(' ').next());
    let mut packages = vec![package];
    packages.extend(missing.filter(|name| name.starts_with("lib")));
    unpack(&packages, &folder)?;
    fs::write(marker, "").map_err(|error| Failure::other(folder.display(), error))?;
    Ok(folder)
}

/// Runs an apt command. If it fails, runs `apt-get update` and retries, because a new machine may
/// lack the package lists.
pub(super) fn with_lists<T>(apt: impl Fn() -> Ended<T>) -> Ended<T> {
    let _lock = crate::folders::lock("apt")?;
    apt().or_else(|_| must_pass(program(Path::new("apt-get"), &["update"])).and_then(|()| apt()))
}
