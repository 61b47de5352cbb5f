//! The command lines of a group's members.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use keylane_lab_member::{Program, Work};
use tempfile::TempDir;
use xtask::brokers::{self, Broker};
use xtask::folders::target_folder;
use xtask::outcome::{Ended, Failure};

pub(crate) struct Launcher {
    class_path: String,
    logs: PathBuf,
    /// A folder with a copy of the member program, because another build could replace the original
    /// mid-run.
    copy: TempDir,
}

/// What all members of a group have in common.
pub(crate) struct Setup {
    /// The case's name, with which the names of the group and its logs begin.
    pub(crate) name: String,
    pub(crate) client: Client,
    /// The group fills in the broker, its own name, and what follows from the client.
    pub(crate) program: Program,
    /// If set, a call's queue is its key's remainder by this number. A queue's index is ambiguous
    /// among several RocketMQ brokers, and Java's member reports no topic.
    pub(crate) keyed_queues: Option<u32>,
    pub(crate) client_ids: ClientIds,
}

impl Setup {
    pub(crate) fn new(name: String, client: Client, program: Program) -> Self {
        Self { name, client, program, keyed_queues: None, client_ids: ClientIds::Default }
    }
}

/// The program that a group runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Client {
    /// Keylane on RocketMQ with a state topic.
    State,
    /// Keylane on RocketMQ without a state topic, so that handovers rely on levelling.
    Level,
    /// Like `Level`, but SIGTERM calls `stop` instead of `stop_gracefully`.
    Control,
    /// Java's orderly consumer on RocketMQ.
    Java,
    /// Keylane on Kafka.
    Kafka,
    /// A plain loop on rdkafka.
    Loop,
}

impl Client {
    pub(crate) fn broker(self) -> Broker {
        if matches!(self, Self::Kafka | Self::Loop) { Broker::Kafka } else { Broker::Rocketmq }
    }

    pub(crate) fn is_keylane(self) -> bool {
        !matches!(self, Self::Java | Self::Loop)
    }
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
    /// The logs go to `folder`, below `lab` in the target folder. Rust members run `program`.
    pub(crate) fn new(folder: &str, program: &Path, has_java: bool) -> Ended<Self> {
        let logs = target_folder().join("lab").join(folder);
        let copy = fs::create_dir_all(&logs).and_then(|()| TempDir::new_in(&logs));
        let copy = copy.map_err(|error| Failure::other(logs.display(), error))?;
        fs::copy(program, copy.path().join("member"))
            .map_err(|error| Failure::other(format!("copy {}", program.display()), error))?;
        let mut class_path = String::new();
        if has_java {
            class_path = brokers::peers(Broker::Rocketmq)
                .map_err(|error| Failure::other("build the Java clients", error))?;
        }
        Ok(Self { class_path, logs, copy })
    }

    pub(crate) fn logs(&self) -> &Path {
        &self.logs
    }

    fn log(&self, setup: &Setup, index: usize) -> PathBuf {
        self.logs.join(format!("{}.{index}.log", setup.name))
    }

    /// The folder in which Java's client writes its log, which does not go to standard error.
    fn java_logs(&self, setup: &Setup, index: usize) -> PathBuf {
        self.log(setup, index).with_extension("java")
    }

    /// Counts the warnings and errors that a member has logged.
    pub(crate) fn log_lines(&self, setup: &Setup, index: usize) -> io::Result<usize> {
        let file = match setup.client {
            Client::Java => self.java_logs(setup, index).join("rocketmq_client.log"),
            _ => self.log(setup, index),
        };
        let is_entry = |line: &&str| {
            line.split([' ', '[']).take(3).any(|word| word == "WARN" || word == "ERROR")
        };
        Ok(String::from_utf8_lossy(&fs::read(file)?).lines().filter(is_entry).count())
    }

    /// Starts a member process: `GroupMember.java`, or the member program.
    pub(crate) fn spawn(&self, setup: &Setup, seat: &Seat<'_>) -> io::Result<Child> {
        let mut program = Program { address: seat.address.to_owned(), ..setup.program.clone() };
        if seat.pace == Pace::Instant {
            program.work = Work::default();
        }
        program.client_id = match setup.client_ids {
            ClientIds::Default => None,
            ClientIds::Ascending => Some(format!("{}-{}", program.group, seat.index)),
            ClientIds::OfGroup => Some(program.group.clone()),
        };
        let mut command;
        if setup.client == Client::Java {
            command = self.java(&program, &self.java_logs(setup, seat.index));
        } else {
            command = Command::new(self.copy.path().join("member"));
            command.arg(serde_json::to_string(&program)?);
        }
        let log = File::create(self.log(setup, seat.index))?;
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(log).spawn()
    }

    fn java(&self, program: &Program, logs: &Path) -> Command {
        let Program { address, topics, group, client_id, work, .. } = program;
        let mut command = Command::new("java");
        command.args(["-Xmx256m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1"]);
        // Keep the client's files out of the user's home folder.
        command.arg(format!("-Duser.home={}", self.copy.path().display()));
        // The client would append to an earlier run's log.
        _ = fs::remove_dir_all(logs);
        command.arg(format!("-Drocketmq.log.root={}", logs.display()));
        command.args(client_id.as_ref().map(|id| format!("-Drocketmq.client.name={id}")));
        command.args(["-cp", &self.class_path, "peer.GroupMember"]);
        command.args([address, &topics.join(","), group, &work.call.as_millis().to_string()]);
        command.args([work.failing_keys.to_string(), work.failing_percent.to_string()]);
        command
    }
}
