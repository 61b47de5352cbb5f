//! The built command: its output and its exit status.
#![expect(clippy::unwrap_used, reason = "tests")]

mod analyze;
mod append;
#[cfg(all(feature = "kafka", feature = "rocketmq"))]
mod brokers;
#[cfg(feature = "forward")]
mod forward;
#[cfg(feature = "forward")]
mod giving_up;
mod group;
mod log;
mod scenario;
#[cfg(all(feature = "forward", feature = "kafka", feature = "rocketmq"))]
mod service_brokers;

use std::path::PathBuf;
use std::process::Command;

use serde_json::Value;
use tempfile::TempDir;

/// Runs the command in a temporary folder.
struct Shell(TempDir);

impl Shell {
    fn new() -> Self {
        Self(TempDir::new().unwrap())
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn command(&self, arguments: &str) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_keylane"));
        command.args(arguments.split_whitespace()).current_dir(&self.0);
        command.env("XDG_STATE_HOME", self.path("state")).env_remove("KEYLANE_KAFKA_PROPERTIES");
        command.env_remove("KEYLANE_ADMIN").env_remove("KEYLANE_ADMIN_TOKEN");
        command
    }

    /// Returns standard output and standard error.
    #[track_caller]
    fn run(&self, arguments: &str, status: i32) -> [String; 2] {
        let output = self.command(arguments).output().unwrap();
        let texts = [output.stdout, output.stderr].map(|bytes| String::from_utf8(bytes).unwrap());
        assert_eq!(output.status.code(), Some(status), "{arguments}: {texts:?}");
        texts
    }

    #[track_caller]
    fn json(&self, arguments: &str) -> Vec<Value> {
        let [text, _] = self.run(&format!("{arguments} --json"), 0);
        text.lines().map(|line| serde_json::from_str(line).unwrap()).collect()
    }

    #[track_caller]
    fn fails(&self, arguments: &str, status: i32, expected: &str) {
        let [_, errors] = self.run(arguments, status);
        assert!(errors.contains(expected), "{arguments}: {errors}");
    }
}

#[track_caller]
fn assert_fields(object: &Value, expected: Value) {
    for (field, value) in expected.as_object().unwrap() {
        assert_eq!(&object[field], value, "{field} of {object}");
    }
}

#[test]
fn completions_know_the_commands_and_their_options() {
    for name in ["bash", "fish", "zsh"] {
        let [script, _] = Shell::new().run(&format!("completions {name}"), 0);
        assert!(script.contains("dead-letters") && script.contains("handler-time"), "{name}");
    }
}
