//! The cheap compatibility check: the last release's examples and tests compile unchanged against
//! today's crates, and the names in `compat/names.txt` still exist.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::Value;
use tempfile::TempDir;

use super::built::{Built, Library};
use super::shell::{cargo, must_pass, output, program};
use super::{Depth, Done, is_gate};
use crate::folders::{root, target_folder};
use crate::outcome::{Ended, Failure};

/// The last release.
pub(super) const BASELINE: &str = "7122b99";

/// The published crates, each with its features that add API.
pub(super) const CRATES: [(&str, &str); 6] = [
    ("keylane", "metrics,opentelemetry,tokio"),
    ("keylane-source", ""),
    ("keylane-log", ""),
    ("keylane-kafka", ""),
    ("keylane-rocketmq", "tls"),
    ("keylane-testkit", ""),
];

pub(super) fn run(_: Depth) -> Ended<Done> {
    check_names()?;
    let git = |arguments: &[&str]| program(Path::new("git"), arguments);
    if must_pass(git(&["cat-file", "-e", BASELINE])).is_err() {
        let why = format!("this clone's history lacks {BASELINE}");
        return if is_gate() { Err(Failure::Other(why)) } else { Ok(Done::Skipped(why)) };
    }
    let folder = TempDir::new().map_err(|error| Failure::other("create a folder", error))?;
    let archive = folder.path().join("release.tar").to_string_lossy().into_owned();
    must_pass(git(&["archive", "--output", &archive, BASELINE]))?;
    let mut unpack = program(Path::new("tar"), &["-xf", &archive]);
    unpack.current_dir(folder.path());
    must_pass(unpack)?;

    let arguments = folder.path().join("libraries");
    let mut lines = format!("-Ldependency={}\n", target_folder().join("debug/deps").display());
    for Library { name, file } in Library::all()? {
        lines += &format!("--extern={name}={}\n", file.display());
    }
    fs::write(&arguments, lines).map_err(|error| Failure::other(arguments.display(), error))?;
    for (name, features) in CRATES {
        let package = folder.path().join("crates").join(name);
        for source in programs_of(&package) {
            let check = ["--edition=2024", "--emit=metadata", "--cap-lints=allow", "--test"];
            let mut rustc = program(Path::new("rustc"), &check);
            rustc.args(features.split(',').map(|feature| format!("--cfg=feature=\"{feature}\"")));
            rustc.arg(format!("@{}", arguments.display())).arg("--out-dir").arg(folder.path());
            rustc.env("CARGO_MANIFEST_DIR", &package).env("CARGO_TARGET_TMPDIR", folder.path());
            rustc.arg(source);
            must_pass(rustc)?;
        }
    }
    Ok(Done::Passed)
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
    // A test of the engine compares this page with the metrics that are exported.
    let manual = root().join("docs/operations.md");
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

/// The names that are not a whole word of the text.
fn absent<'a>(text: &str, names: &[&'a str]) -> Vec<&'a str> {
    let words = || text.split(|c: char| !c.is_alphanumeric() && !"-_".contains(c));
    names.iter().copied().filter(|name| !words().any(|word| word == *name)).collect()
}
