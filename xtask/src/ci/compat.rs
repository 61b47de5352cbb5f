//! The cheap compatibility check: the releases' examples and tests compile unchanged against
//! today's crates, and the names in `compat/names.txt` still exist. The short form compiles only
//! the latest release's programs.

use std::fs;
use std::panic::resume_unwind;
use std::path::{Path, PathBuf};
use std::thread;

use serde_json::Value;
use tempfile::TempDir;

use super::built::{Built, Library};
use super::shell::{cargo, must_pass, output, program};
use super::{Depth, Done, is_gate};
use crate::folders::{root, target_folder};
use crate::outcome::{Ended, Failure};
use crate::releases;

/// The crates with a stable API, each with its features that add API.
const CRATES: [(&str, &str); 7] = [
    ("keylane", "metrics,opentelemetry,serde,tokio"),
    ("keylane-source", ""),
    ("keylane-log", ""),
    ("keylane-kafka", ""),
    ("keylane-rocketmq", "tls"),
    ("keylane-service", "kafka,opentelemetry,rocketmq,schemas"),
    ("keylane-testkit", ""),
];

/// Returns the stable crates that exist in this release, each with the API features that it has in
/// this release.
pub(super) fn crates_of(commit: &str) -> Ended<Vec<(&'static str, Vec<&'static str>)>> {
    let with_features = |(name, features): (&'static str, &'static str)| {
        let manifest = format!("{commit}:crates/{name}/Cargo.toml");
        let manifest = output(program(Path::new("git"), &["show", &manifest]))?;
        let exists = |feature: &&str| manifest.contains(&format!("\n{feature} = ["));
        Ok((name, features.split(',').filter(exists).collect()))
    };
    let folder = format!("{commit}:crates");
    let released = output(program(Path::new("git"), &["ls-tree", "--name-only", &folder]))?;
    let is_released = |(name, _): &(&str, &str)| released.lines().any(|folder| folder == *name);
    CRATES.into_iter().filter(is_released).map(with_features).collect()
}

pub(super) fn run(depth: Depth) -> Ended<Done> {
    check_names()?;
    let earlier = if depth == Depth::Short { releases::compatible().count() - 1 } else { 0 };
    let commits = || releases::compatible().skip(earlier);
    if let Some(commit) = commits().find(|commit| !releases::is_in_history(commit)) {
        let why = format!("this clone's history lacks {commit}");
        return if is_gate() { Err(Failure::Other(why)) } else { Ok(Done::Skipped(why)) };
    }
    let mut libraries = format!("-Ldependency={}\n", target_folder().join("debug/deps").display());
    for Library { name, file } in Library::all()? {
        libraries += &format!("--extern={name}={}\n", file.display());
    }
    let libraries = &libraries;
    thread::scope(|scope| {
        let compile = |commit| scope.spawn(move || compile_programs(commit, libraries));
        let compiling: Vec<_> = commits().map(compile).collect();
        compiling.into_iter().try_for_each(|it| it.join().unwrap_or_else(|it| resume_unwind(it)))
    })?;
    Ok(Done::Passed)
}

/// Compiles a release's examples and tests against the current crates. `libraries` holds the rustc
/// arguments that name those crates.
fn compile_programs(commit: &str, libraries: &str) -> Ended {
    let folder = TempDir::with_prefix(format!("release-{commit}-"));
    let folder = folder.map_err(|error| Failure::other("create a folder", error))?;
    let archive = folder.path().join("release.tar").to_string_lossy().into_owned();
    must_pass(program(Path::new("git"), &["archive", "--output", &archive, commit]))?;
    let mut unpack = program(Path::new("tar"), &["-xf", &archive]);
    unpack.current_dir(folder.path());
    must_pass(unpack)?;

    let arguments = folder.path().join("libraries");
    fs::write(&arguments, libraries).map_err(|error| Failure::other(arguments.display(), error))?;
    for (name, features) in crates_of(commit)? {
        let package = folder.path().join("crates").join(name);
        for source in programs_of(&package) {
            let check = ["--edition=2024", "--emit=metadata", "--cap-lints=allow", "--test"];
            let mut rustc = program(Path::new("rustc"), &check);
            rustc.args(features.iter().map(|feature| format!("--cfg=feature=\"{feature}\"")));
            rustc.arg(format!("@{}", arguments.display())).arg("--out-dir").arg(folder.path());
            rustc.env("CARGO_MANIFEST_DIR", &package).env("CARGO_TARGET_TMPDIR", folder.path());
            rustc.env("CARGO_PKG_NAME", name).env("CARGO_CRATE_NAME", "it");
            rustc.env("CARGO_PKG_VERSION", "0.1.0").env("KEYLANE_BUILD_COMMIT", commit);
            rustc.arg(source);
            must_pass(rustc)?;
        }
    }
    Ok(())
}

/// A package's examples and integration tests.
fn programs_of(package: &Path) -> impl Iterator<Item = PathBuf> {
    let examples = fs::read_dir(package.join("examples")).into_iter().flatten().flatten();
    let tests = package.join("tests/it/main.rs");
    examples.map(|entry| entry.path()).chain([tests]).filter(|path| path.is_file())
}

fn check_names() -> Ended {
    let engine = Built::engine()?;
    let run_engine = |arguments: &[&str]| {
        let mut command = engine.command();
        command.args(arguments);
        output(command)
    };
    let json = run_engine(&["load", "--json", "--messages", "1000", "--mode", "key-sharded"])?;
    let json: Value =
        serde_json::from_str(&json).map_err(|error| Failure::other("load --json", error))?;
    let command = Built::program("keylane")?;
    let help_of_command = |name: &str| {
        let mut command = command.command();
        command.args(name.split('/')).arg("--help");
        output(command)
    };
    // Look for metric names in the manual. A test of the engine ensures that the manual matches the
    // exported metrics.
    let manual = root().join("docs/reference/metrics.md");
    let manual = fs::read_to_string(&manual).map_err(|it| Failure::other(manual.display(), it))?;
    let constants = ["grep", "-hE", r#"const \w+: &str = "keylane"#, "--", "crates/*/src/*"];
    let constants = output(program(Path::new("git"), &constants))?;

    let mut missing = Vec::new();
    for line in include_str!("compat/names.txt").lines() {
        let words: Vec<&str> = line.split_whitespace().collect();
        let absent = match words[..] {
            [] | ["#", ..] => continue,
            ["task", task, ref flags @ ..] => {
                absent(&output(cargo(&["--quiet", "xtask", task, "--help"]))?, flags)
            }
            ["engine-task", task, ref flags @ ..] => absent(&run_engine(&[task, "--help"])?, flags),
            ["command", name, ref flags @ ..] => absent(&help_of_command(name)?, flags),
            ["json", path] if json.pointer(path).is_some() => continue,
            ["json", path] => vec![path],
            ["metric", name] => absent(&manual, &[name]),
            ["header", name] if constants.contains(&format!("{name:?}")) => continue,
            ["header", name] => vec![name],
            _ => return Err(Failure::Other(format!("names.txt: invalid line: {line}"))),
        };
        missing.extend(absent.iter().map(|name| format!("{name} ({})", words[0])));
    }
    if missing.is_empty() {
        return Ok(());
    }
    Err(Failure::Broken(format!("released names are missing: {}", missing.join(", "))))
}

/// Returns the names that do not occur in `text` as whole words.
fn absent<'a>(text: &str, names: &[&'a str]) -> Vec<&'a str> {
    let words = || text.split(|c: char| !c.is_alphanumeric() && !"-_".contains(c));
    names.iter().copied().filter(|name| !words().any(|word| word == *name)).collect()
}
