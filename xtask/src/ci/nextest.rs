//! Runs a stage's tests with nextest, each in its own process. `.config/nextest.toml` sets the
//! timeouts.

use std::fs;
use std::path::PathBuf;
use std::process::Command;
use std::sync::OnceLock;

use super::shell::{cargo, output, program};
use super::skips;
use super::tools::Tool;
use crate::folders::{lock, target_folder};
use crate::outcome::{Ended, Failure};

const NEXTEST: Tool = Tool {
    name: "cargo-nextest",
    version: "0.9.155",
    oldest: "0.9.132",
    options: &["--no-default-features", "--features", "default-no-update"],
};

/// The environment variable that sets how many tests run concurrently.
pub(crate) const THREADS: &str = "NEXTEST_TEST_THREADS";
/// The environment variables that make nextest show the output of passing tests, such as seeds and
/// timings.
pub(crate) const SHOW_OUTPUT: [(&str, &str); 1] = [("NEXTEST_SUCCESS_OUTPUT", "immediate")];

/// Returns a nextest command with these arguments. Installs nextest first if necessary.
pub(crate) fn command(arguments: &[&str]) -> Ended<Command> {
    let _installing = lock("nextest")?;
    Ok(program(&NEXTEST.path()?, &[&["nextest"], arguments].concat()))
}

/// Returns a command that runs the test binary `PACKAGE::NAME`, or the unit tests of `PACKAGE`,
/// including the ignored ones. The caller may append name filters and `--skip`.
pub(crate) fn binary(id: &str) -> Ended<Command> {
    binaries(&[id])
}

/// Like [`binary`], for several binaries, whose tests then run side by side.
pub(crate) fn binaries(ids: &[&str]) -> Ended<Command> {
    let filters: Vec<_> = ids.iter().map(|id| format!("binary_id(={id})")).collect();
    workspace(&["--run-ignored=all", "-E", &filters.join(" | "), "--"])
}

/// Returns a command that runs the tests that these options select, from the same build as `cargo
/// test --workspace`.
pub(super) fn workspace(options: &[&str]) -> Ended<Command> {
    let (mut tests, [binaries, packages]) = (command(&["run"])?, build()?);
    tests.arg("--binaries-metadata").arg(binaries).arg("--cargo-metadata").arg(packages);
    tests.args(options);
    Ok(tests)
}

/// Builds the tests once per process, and returns the metadata files that let nextest run without
/// cargo. This matters because even a no-op build waits for cargo's lock, which another stage may
/// hold.
pub(crate) fn build() -> Ended<&'static [PathBuf; 2]> {
    static FILES: OnceLock<[PathBuf; 2]> = OnceLock::new();
    if let Some(files) = FILES.get() {
        return Ok(files);
    }
    let mut list = command(&["list", "--workspace", "--locked", "--cargo-quiet"])?;
    list.args(["--list-type=binaries-only", "--message-format=json"]);
    let metadata = cargo(&["metadata", "--format-version=1", "--no-deps"]);
    let files = [save("nextest-binaries", list)?, save("nextest-packages", metadata)?];
    Ok(FILES.get_or_init(|| files))
}

/// Stores a command's output atomically, since other stages may be reading the file.
fn save(name: &str, command: Command) -> Ended<PathBuf> {
    let path = target_folder().join(name).with_extension("json");
    let partial = path.with_extension(std::process::id().to_string());
    let saved = fs::write(&partial, output(command)?).and_then(|()| fs::rename(&partial, &path));
    saved.map_err(|error| Failure::other(path.display(), error)).map(|()| path)
}

/// Runs the tests. Fails if a test fails, if the long form skips one of its own, or if none
/// runs.
pub(crate) fn run(mut tests: Command) -> Ended {
    let is_deep = tests.get_envs().any(|it| it == ("KEYLANE_DEEP".as_ref(), Some("1".as_ref())));
    tests.env("NEXTEST_PROFILE", if is_deep { "deep" } else { "default" });
    // A developer's own settings must not turn a failure into a recorded pass.
    tests.env("NEXTEST_RETRIES", "0").env("NEXTEST_NO_TESTS", "fail");
    skips::run(tests, is_deep)
}
