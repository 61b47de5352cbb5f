//! The tasks as users run them: the built program, its exit status, and what it prints.
#![expect(clippy::unwrap_used, reason = "tests")]

mod compare;
mod crash;
#[cfg(unix)]
mod interrupt;
mod load;
mod options;
mod output;
mod resume;
mod shapes;

use std::io::Write;
use std::process::{Command, Output, Stdio};

use serde_json::Value;
use tempfile::TempDir;

/// A finished run of the program.
struct Run {
    output: Output,
}

impl Run {
    fn new(arguments: &str) -> Self {
        let folder = TempDir::new().unwrap();
        let output = command(arguments, &folder).output().unwrap();
        Self { output }
    }

    /// Runs the program with `input` piped to its standard input.
    fn piped(arguments: &str, folder: &TempDir, input: &str) -> Self {
        let mut command = command(arguments, folder);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().unwrap();
        child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
        Self { output: child.wait_with_output().unwrap() }
    }

    fn status(&self) -> i32 {
        self.output.status.code().unwrap()
    }

    fn errors(&self) -> String {
        String::from_utf8(self.output.stderr.clone()).unwrap()
    }

    /// Parses the standard output, which must be exactly one JSON object.
    #[track_caller]
    fn object(&self) -> Value {
        let text = String::from_utf8(self.output.stdout.clone()).unwrap();
        let parsed = serde_json::from_str(&text);
        parsed.unwrap_or_else(|error| panic!("{error}: {text:?}\n{}", self.errors()))
    }
}

/// Returns a command that runs the program in `folder`, with `arguments` split at spaces.
fn command(arguments: &str, folder: &TempDir) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_xtask-engine"));
    command.args(arguments.split_whitespace());
    if arguments.starts_with("load") && !arguments.contains("--report") {
        command.arg("--report").arg(folder.path().join("report.html"));
    }
    command.current_dir(folder.path()).stdin(Stdio::null());
    command
}
