//! `cargo xtask lab`: builds the lab and its members, and runs it.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use tempfile::TempDir;
use xtask::lab_flags::{LabFlags, Suite};

use crate::ci::built::Built;
use crate::ci::copy::WorkspaceCopy;
use crate::ci::shell::{cargo, must_pass, program};
use crate::folders::{root, target_folder};
use crate::outcome::{Ended, Failure};
use crate::releases::{LATEST, is_in_history};

const MEMBER_SOURCE: &str = "crates/keylane-lab/member";
const MEMBER: &str = "lab-member";

/// Optimized builds of the lab and its members, in a private folder, where no other build can
/// replace them. Unoptimized members would saturate two cores and delay the brokers by seconds.
pub(crate) struct Lab {
    folder: TempDir,
    member: PathBuf,
    baseline: Option<PathBuf>,
}

pub(crate) fn run(flags: &LabFlags) -> Ended {
    let lab = Lab::build(flags)?;
    let status =
        lab.command(flags).status().map_err(|error| Failure::other("run the lab", error))?;
    match status.code() {
        Some(0) => Ok(()),
        Some(1) => Err(Failure::Broken("the lab has found a fault".to_owned())),
        Some(2) => Err(Failure::usage("the lab has refused its arguments")),
        _ => Err(Failure::other("run the lab", status)),
    }
}

/// Returns a command that runs the unoptimized lab and member of the tests' build.
pub(crate) fn unoptimized(flags: &LabFlags) -> Ended<Command> {
    let mut command = Built::program("lab")?.command();
    command.args(flags.arguments()).arg("--member");
    command.arg(Built::program(MEMBER)?.command().get_program());
    Ok(command)
}

impl Lab {
    pub(crate) fn build(flags: &LabFlags) -> Ended<Self> {
        let compares = flags.suite == Suite::Workloads && !flags.quick;
        if flags.against.is_some() && !compares {
            return Err(Failure::usage("--against needs workloads, without --quick"));
        }
        let against = compares.then(|| flags.against.as_deref().unwrap_or(LATEST));
        for commit in flags.release.as_deref().into_iter().chain(against) {
            check_release(commit)?;
        }
        let folder =
            fs::create_dir_all(target_folder()).and_then(|()| TempDir::new_in(target_folder()));
        let folder = folder.map_err(|error| Failure::other("create a folder", error))?;
        let mut build = cargo(&["build", "--locked", "--release", "--package", "keylane-lab"]);
        build.env("CARGO_TARGET_DIR", folder.path()).env("CARGO_BUILD_BUILD_DIR", target_folder());
        must_pass(build)?;
        let member = match &flags.release {
            Some(commit) => build_member(commit, folder.path())?,
            None => folder.path().join("release").join(MEMBER),
        };
        let baseline = against.map(|commit| build_member(commit, folder.path())).transpose()?;
        Ok(Self { folder, member, baseline })
    }

    pub(crate) fn command(&self, flags: &LabFlags) -> Command {
        let mut command = program(&self.folder.path().join("release/lab"), &[]);
        command.args(flags.arguments()).arg("--member").arg(&self.member);
        if let Some(baseline) = &self.baseline {
            command.arg("--baseline").arg(baseline);
        }
        command
    }
}

fn release_file(commit: &str) -> PathBuf {
    root().join(MEMBER_SOURCE).join("releases").join(commit).with_extension("rs")
}

fn check_release(commit: &str) -> Ended {
    if !release_file(commit).exists() {
        let text = format!("{commit} is no release with a file in {MEMBER_SOURCE}/releases");
        return Err(Failure::usage(text));
    }
    if !is_in_history(commit) {
        return Err(Failure::Other(format!("this clone's history lacks {commit}")));
    }
    Ok(())
}

/// Builds this tree's member program on the crates of a release, and copies it into `folder`.
fn build_member(commit: &str, folder: &Path) -> Ended<PathBuf> {
    let copy = WorkspaceCopy::of_commit(commit)?;
    let package = copy.source().join("crates").join(MEMBER);
    let add_package = || {
        fs::create_dir(&package)?;
        for entry in fs::read_dir(root().join(MEMBER_SOURCE))? {
            let entry = entry?;
            if entry.file_type()?.is_file() {
                fs::copy(entry.path(), package.join(entry.file_name()))?;
            }
        }
        fs::copy(release_file(commit).with_file_name("Cargo.toml.in"), package.join("Cargo.toml"))?;
        fs::copy(release_file(commit), package.join("release.rs"))
    };
    add_package().map_err(|error| Failure::other(package.display(), error))?;
    copy.must_pass(cargo(&["build", "--release", "--package", MEMBER]))?;
    let member = folder.join(commit);
    let copied = fs::copy(copy.programs().with_file_name("release").join(MEMBER), &member);
    copied.map(|_| member).map_err(|error| Failure::other("copy a member program", error))
}
