//! Tools that are written in Rust: taken from `PATH`, or else compiled below the target folder.

use std::fs;
use std::path::PathBuf;

use super::shell::{cargo, must_pass, program};
use crate::folders::target_folder;
use crate::outcome::{Ended, Failure, say};

/// A program from the registry.
pub(crate) struct Tool {
    pub(crate) name: &'static str,
    pub(crate) version: &'static str,
    /// The oldest version that is accepted on `PATH`.
    pub(crate) oldest: &'static str,
    /// More arguments of `cargo install`.
    pub(crate) options: &'static [&'static str],
}

impl Tool {
    /// Where the program is. Installs it first, unless a suitable version is there.
    pub(crate) fn path(&self) -> Ended<PathBuf> {
        let Self { name, version, options, .. } = self;
        if let Ok(found) = program(name.as_ref(), &["--version"]).output()
            && self.accepts(&String::from_utf8_lossy(&found.stdout))
        {
            return Ok(PathBuf::from(name));
        }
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

    /// Judges the output of `--version`. A version after the pinned one may have other rules.
    fn accepts(&self, printed: &str) -> bool {
        let numbers = |version: &str| -> Option<Vec<u32>> {
            version.trim_start_matches('v').split('.').map(|part| part.parse().ok()).collect()
        };
        let found = printed.split_whitespace().nth(1).and_then(numbers);
        (numbers(self.oldest)..=numbers(self.version)).contains(&found)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tool_on_the_path_needs_a_version_in_the_range() {
        let tool = Tool { name: "a", version: "0.10.2", oldest: "0.9.0", options: &[] };
        let printed = ["a v0.9.0\n", "a 0.10.2", "a 0.8.9", "a 0.11.0", "no version", ""];
        assert_eq!(printed.map(|it| tool.accepts(it)), [true, true, false, false, false, false]);
    }
}
