//! The command lines of a case's members.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use tempfile::TempDir;

use super::case::Client;
use super::member::{Failures, Protocol};
use crate::brokers::Broker;
use crate::folders::target_folder;
use crate::outcome::{Ended, Failure};
use crate::peers::class_path;

pub(crate) struct Launcher {
    class_path: String,
    logs: PathBuf,
    /// A folder with a copy of this program, because another build could replace the original
    /// mid-run.
    copy: TempDir,
}

/// What all members of a group have in common.
pub(crate) struct Program {
    /// The case's name, with which the names of the group and its logs begin.
    pub(crate) name: String,
    pub(crate) client: Client,
    pub(crate) address: String,
    /// The topics, separated by commas.
    pub(crate) topics: String,
    /// If set, a call's queue is its key's remainder by this number. A queue's index is ambiguous
    /// among several topics or RocketMQ brokers.
    pub(crate) keyed_queues: Option<u32>,
    pub(crate) call: Duration,
    pub(crate) failures: Failures,
    pub(crate) client_ids: ClientIds,
    pub(crate) protocol: Option<Protocol>,
    pub(crate) has_tenants: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ClientIds {
    Default,
    /// The ids sort in the order of the members' starts.
    Ascending,
    /// Every member uses the group's name.
    OfGroup,
}

/// The parameters of one group member.
pub(crate) struct Seat<'a> {
    pub(crate) address: &'a str,
    pub(crate) group: &'a str,
    pub(crate) index: usize,
    pub(crate) pace: Pace,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Pace {
    /// Calls sleep and fail as the case says.
    OfCase,
    /// Calls succeed at once.
    Instant,
}

impl Launcher {
    /// The logs go to `folder`, below `peers` in the target folder. Rust members run `program`, by
    /// default this one.
    pub(crate) fn new(
        folder: &str,
        mut clients: impl Iterator<Item = Client>,
        program: Option<&Path>,
    ) -> Ended<Self> {
        let logs = target_folder().join("peers").join(folder);
        let copy = fs::create_dir_all(&logs).and_then(|()| TempDir::new_in(&logs));
        let copy = copy.map_err(|error| Failure::other(logs.display(), error))?;
        let program = program.map_or_else(std::env::current_exe, |path| Ok(path.to_owned()));
        let program = program.map_err(|error| Failure::other("find this program", error))?;
        fs::copy(&program, copy.path().join("member"))
            .map_err(|error| Failure::other(format!("copy {}", program.display()), error))?;
        let has_java = clients.any(|client| client == Client::Java);
        let class_path = if has_java { class_path(Broker::Rocketmq)? } else { String::new() };
        Ok(Self { class_path, logs, copy })
    }

    pub(crate) fn logs(&self) -> &Path {
        &self.logs
    }

    fn log(&self, program: &Program, index: usize) -> PathBuf {
        self.logs.join(format!("{}.{index}.log", program.name))
    }

    /// The folder in which Java's client writes its log, which does not go to standard error.
    fn java_logs(&self, program: &Program, index: usize) -> PathBuf {
        self.log(program, index).with_extension("java")
    }

    /// Counts the warnings and errors that a member has logged.
    pub(crate) fn log_lines(&self, program: &Program, index: usize) -> io::Result<usize> {
        let file = match program.client {
            Client::Java => self.java_logs(program, index).join("rocketmq_client.log"),
            _ => self.log(program, index),
        };
        let is_entry = |line: &&str| {
            line.split([' ', '[']).take(3).any(|word| word == "WARN" || word == "ERROR")
        };
        Ok(String::from_utf8_lossy(&fs::read(file)?).lines().filter(is_entry).count())
    }

    /// Starts a member process: `GroupMember.java`, or this program's `group-member` subcommand.
    pub(crate) fn spawn(&self, program: &Program, seat: &Seat<'_>) -> io::Result<Child> {
        let (millis, Failures { failing_keys, failing_percent }) = match seat.pace {
            Pace::OfCase => (program.call.as_millis(), program.failures),
            Pace::Instant => Default::default(),
        };
        let mut command;
        let id = match program.client_ids {
            ClientIds::Default => None,
            ClientIds::Ascending => Some(format!("{}-{}", seat.group, seat.index)),
            ClientIds::OfGroup => Some(seat.group.to_owned()),
        };
        if program.client == Client::Java {
            command = Command::new("java");
            command.args(["-Xmx256m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1"]);
            // Keep the client's files out of the user's home folder.
            command.arg(format!("-Duser.home={}", self.copy.path().display()));
            let logs = self.java_logs(program, seat.index);
            // The client would append to an earlier run's log.
            _ = fs::remove_dir_all(&logs);
            command.arg(format!("-Drocketmq.log.root={}", logs.display()));
            command.args(id.map(|id| format!("-Drocketmq.client.name={id}")));
            command.args(["-cp", &self.class_path, "peer.GroupMember"]);
        } else {
            command = Command::new(self.copy.path().join("member"));
            command.arg("group-member");
            command.args(match program.client {
                Client::State => Some(format!("--state-topic={}", state_topic(seat.group))),
                Client::Control => Some("--plain-stop".to_owned()),
                Client::Loop => Some("--plain".to_owned()),
                _ => None,
            });
            command.args(id.map(|id| format!("--client-id={id}")));
            command.args(program.protocol.map(|it| format!("--protocol={}", it.name())));
            command.args(program.has_tenants.then_some("--tenants"));
            command.arg(program.client.broker().name());
            command.env("RUST_LOG", std::env::var_os("RUST_LOG").unwrap_or_else(|| "warn".into()));
        }
        command.args([seat.address, &program.topics, seat.group, &millis.to_string()]);
        command.args([failing_keys.to_string(), failing_percent.to_string()]);
        let log = File::create(self.log(program, seat.index))?;
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(log).spawn()
    }
}

pub(crate) fn state_topic(group: &str) -> String {
    format!("{group}-state")
}
