//! Cargo's own tools, installed below the target folder: a new machine has none of them.

use std::fs;
use std::path::PathBuf;

use super::shell::{cargo, must_pass};
use crate::folders::target_folder;
use crate::outcome::{Ended, Failure, say};

/// A program from the registry.
pub(crate) struct Tool {
    pub(crate) name: &'static str,
    pub(crate) version: &'static str,
    /// More arguments of `cargo install`.
    pub(crate) options: &'static [&'static str],
}

impl Tool {
    /// Where the program is. Installs it first, unless this version is there.
    pub(crate) fn path(&self) -> Ended<PathBuf> {
        let Self { name, version, options } = self;
        let folder = target_folder().join("tools");
        let program = folder.join("bin").join(name).with_extension(std::env::consts::EXE_EXTENSION);
        let installed = fs::read_to_string(folder.join(".crates.toml")).unwrap_or_default();
        if program.exists() && installed.contains(&format!("\"{name} {version} ")) {
            return Ok(program);
        }
        say(&format!("installing {name} {version}; this takes a few minutes"));
        let root = folder.to_string_lossy();
        // It runs for seconds; to compile it with optimizations would take minutes more.
        let install =
            ["install", name, "--locked", "--version", version, "--root", &root, "--debug"];
        let mut install = cargo(&[&install[..], options].concat());
        // Overrides a tool's own profile for its dependencies.
        install.args(["--config", r#"profile.dev.package."*".opt-level=0"#]);
        install.env("CARGO_PROFILE_DEV_DEBUG", "false");
        must_pass(install)?;
        if program.exists() {
            return Ok(program);
        }
        Err(Failure::Other(format!("cargo install left no {}", program.display())))
    }
}
