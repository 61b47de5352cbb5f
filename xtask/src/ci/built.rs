//! Locates the programs that `cargo test --workspace` builds. Building with `--package` instead
//! would select different features for shared dependencies, and recompile them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::process::Command;
use std::sync::OnceLock;

use serde::Deserialize;

use super::shell::{cargo, output, program};
use crate::outcome::{Ended, Failure};

/// The kind of a Cargo target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Example,
    Bench,
    /// A binary target.
    Program,
}

/// A compiled program of the workspace.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Built {
    /// The folder of the program's package.
    pub(crate) folder: PathBuf,
    pub(crate) name: String,
    program: PathBuf,
}

/// The fields that are needed from a line of Cargo's `--message-format=json` output.
#[derive(Debug, Deserialize)]
struct Line {
    manifest_path: Option<PathBuf>,
    target: Option<Target>,
    executable: Option<PathBuf>,
    profile: Option<Profile>,
    #[serde(default)]
    filenames: Vec<PathBuf>,
    #[serde(default)]
    features: Vec<String>,
}

#[derive(Debug, Deserialize)]
struct Profile {
    /// Whether the target was built with a test harness.
    test: bool,
}

#[derive(Debug, Deserialize)]
struct Target {
    name: String,
    kind: Vec<String>,
}

impl Built {
    /// All default targets of a kind, in the order of their packages.
    pub(crate) fn all(kind: Kind) -> Ended<Vec<Self>> {
        assert_ne!(kind, Kind::Bench, "benchmarks are not default targets");
        // The default targets include the examples as programs; `--examples` would replace each
        // `main` with a test harness.
        listed(default_targets()?, kind)
    }

    /// Builds and returns the benchmarks that match this glob. Benchmarks are not default targets.
    pub(crate) fn benches(names: &str) -> Ended<Vec<Self>> {
        listed(&build(&["--bench", names, "--features", "benches/kafka"])?, Kind::Bench)
    }

    /// Returns `xtask-engine`, the program that implements the tasks which run the engine.
    pub(crate) fn engine() -> Ended<Self> {
        Self::program("xtask-engine")
    }

    /// The program with this name.
    pub(crate) fn program(name: &str) -> Ended<Self> {
        let found = Self::all(Kind::Program)?.into_iter().find(|built| built.name == name);
        found.ok_or_else(|| Failure::Broken(format!("there is no program {name}")))
    }

    /// Returns a command that runs the program in its package's folder, as Cargo does for tests.
    pub(crate) fn command(&self) -> Command {
        let mut command = program(&self.program, &[]);
        command.current_dir(&self.folder);
        command
    }
}

/// A compiled library of the workspace, or a dependency.
#[derive(Debug)]
pub(crate) struct Library {
    pub(crate) name: String,
    pub(crate) file: PathBuf,
}

impl Library {
    /// Returns one library for each crate name. Build scripts and macros get separate copies of
    /// some crates, with fewer features, so the copy with the most features is chosen.
    pub(crate) fn all() -> Ended<Vec<Self>> {
        let lines = default_targets()?;
        let mut lines = lines.lines().map(parse).collect::<Ended<Vec<_>>>()?;
        lines.sort_by_key(|line| line.features.len());
        let is_rlib = |file: &PathBuf| file.extension().is_some_and(|it| it == "rlib");
        let rlib =
            |line: Line| Some((line.target?.name, line.filenames.into_iter().find(is_rlib)?));
        let by_name: BTreeMap<_, _> = lines.into_iter().filter_map(rlib).collect();
        Ok(by_name.into_iter().map(|(name, file)| Self { name, file }).collect())
    }

    /// Returns the arguments, one per line, with which rustc finds the libraries' dependencies.
    /// Cargo builds each in a folder of its own.
    pub(crate) fn search_path() -> Ended<String> {
        let lines = default_targets()?.lines().map(parse).collect::<Ended<Vec<_>>>()?;
        let libraries = lines.iter().filter(|line| line.executable.is_none());
        let files = libraries.flat_map(|line| &line.filenames);
        let folders: BTreeSet<_> = files.filter_map(|file| file.parent()).collect();
        Ok(folders.iter().map(|folder| format!("-Ldependency={}\n", folder.display())).collect())
    }
}

/// Builds the default targets and returns Cargo's messages. The result is cached, because even a
/// no-op build blocks while another process holds Cargo's lock.
fn default_targets() -> Ended<&'static str> {
    static MESSAGES: OnceLock<String> = OnceLock::new();
    match MESSAGES.get() {
        Some(messages) => Ok(messages),
        None => build(&[]).map(|messages| MESSAGES.get_or_init(|| messages).as_str()),
    }
}

/// Builds these targets and returns cargo's messages.
fn build(which: &[&str]) -> Ended<String> {
    let build = ["test", "--workspace", "--no-run", "--locked", "--quiet"];
    let format = ["--message-format", "json-render-diagnostics"];
    output(cargo(&[&build[..], &format, which].concat()))
}

fn parse(line: &str) -> Ended<Line> {
    serde_json::from_str(line).map_err(|error| Failure::other("what cargo has built", error))
}

/// The programs of a kind in cargo's JSON messages.
pub(crate) fn listed(lines: &str, kind: Kind) -> Ended<Vec<Built>> {
    let needs_main = matches!(kind, Kind::Example | Kind::Program);
    let kind = match kind {
        Kind::Example => "example",
        Kind::Bench => "bench",
        Kind::Program => "bin",
    };
    let mut all = Vec::new();
    for line in lines.lines() {
        let line = parse(line)?;
        let (Some(manifest), Some(target), Some(program)) =
            (line.manifest_path, line.target, line.executable)
        else {
            continue;
        };
        let is_harness = line.profile.is_some_and(|profile| profile.test);
        if target.kind.iter().any(|one| one == kind) && !(needs_main && is_harness) {
            let folder = manifest.parent().map(PathBuf::from).unwrap_or_default();
            all.push(Built { folder, name: target.name, program });
        }
    }
    all.sort();
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn programs_are_found_in_what_cargo_says() {
        let lines = concat!(
            r#"{"reason":"compiler-artifact","manifest_path":"/b/Cargo.toml","executable":"/t/x-1","#,
            r#""target":{"name":"x","kind":["example"],"edition":"2024"}}"#,
            "\n",
            r#"{"reason":"compiler-artifact","manifest_path":"/a/Cargo.toml","executable":null,"#,
            r#""target":{"name":"a","kind":["lib"]}}"#,
            "\n",
            r#"{"reason":"compiler-artifact","manifest_path":"/a/Cargo.toml","executable":"/t/it-2","#,
            r#""target":{"name":"it","kind":["test"]}}"#,
            "\n",
            r#"{"manifest_path":"/b/Cargo.toml","executable":"/t/x-2","profile":{"test":true},"#,
            r#""target":{"name":"x","kind":["example"]}}"#,
            "\n",
            r#"{"reason":"build-finished","success":true}"#,
        );
        let built = |folder: &str, name: &str, program: &str| Built {
            folder: folder.into(),
            name: name.to_owned(),
            program: program.into(),
        };
        assert_eq!(listed(lines, Kind::Example).unwrap(), [built("/b", "x", "/t/x-1")]);
        assert!(listed("no JSON", Kind::Example).is_err());
    }
}
