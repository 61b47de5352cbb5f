//! Runs a stage's tests with nextest, each in its own process. `.config/nextest.toml` has the timeouts.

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
    version: "0.9.132",
    oldest: "0.9.132",
    options: &["--no-default-features", "--features", "default-no-update"],
};

/// The variable for the number of tests that run at once.
pub(crate) const THREADS: &str = "NEXTEST_TEST_THREADS";
/// The variables that also show what passed tests print, such as seeds and times.
pub(crate) const SHOW_OUTPUT: [(&str, &str); 1] = [("NEXTEST_SUCCESS_OUTPUT", "immediate")];

/// nextest with these arguments. Installs it first if necessary.
pub(crate) fn command(arguments: &[&str]) -> Ended<Command> {
    let _installing = lock("nextest")?;
    Ok(program(&NEXTEST.path()?, &[&["nextest"], arguments].concat()))
}

/// The tests of `PACKAGE::NAME`, or the unit tests of `PACKAGE`, including the long scenarios. Name
/// filters and `--skip` may follow.
pub(crate) fn binary(id: &str) -> Ended<Command> {
    workspace(&["--run-ignored=all", "-E", &format!("binary_id(={id})"), "--"])
}

/// The tests that these options select, as `cargo test --workspace` builds them.
pub(super) fn workspace(options: &[&str]) -> Ended<Command> {
    let (mut tests, [binaries, packages]) = (command(&["run"])?, build()?);
    tests.arg("--binaries-metadata").arg(binaries).arg("--cargo-metadata").arg(packages);
    tests.args(options);
    Ok(tests)
}

/// Builds once per process, and returns the files that let nextest run without cargo. Even a build
/// with nothing to do would wait for that of another stage.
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

/// Fails if a test fails, if one is skipped for lack of a variable, or if none runs.
pub(crate) fn run(mut tests: Command) -> Ended {
    let is_deep = tests.get_envs().any(|it| it == ("KEYLANE_DEEP".as_ref(), Some("1".as_ref())));
    tests.env("NEXTEST_PROFILE", if is_deep { "deep" } else { "default" });
    // A developer's own settings must not turn a failure into a recorded pass.
    tests.env("NEXTEST_RETRIES", "0").env("NEXTEST_NO_TESTS", "fail");
    skips::check(&skips::collect(tests)?, is_deep)
}
