//! The command lines of a group's members.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::OnceLock;

use crate::protocol::{Program, Work};
use tempfile::TempDir;
use xtask::brokers::{self, Broker};
use xtask::folders::target_folder;
use xtask::outcome::{Ended, Failure};

pub(crate) struct Launcher {
    logs: PathBuf,
    /// A folder with a link to the member program, because another build could replace the original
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
    /// among several RocketMQ brokers.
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
    /// Confluent's Parallel Consumer on Kafka.
    Parallel,
}

impl Client {
    pub(crate) fn broker(self) -> Broker {
        if matches!(self, Self::Kafka | Self::Loop | Self::Parallel) {
            Broker::Kafka
        } else {
            Broker::Rocketmq
        }
    }

    pub(crate) fn is_keylane(self) -> bool {
        !self.is_java() && self != Self::Loop
    }

    pub(crate) fn is_java(self) -> bool {
        matches!(self, Self::Java | Self::Parallel)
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
pub(crate) struct Seat {
    pub(crate) address: String,
    pub(crate) client: Client,
    /// See [`Program::seat`].
    pub(crate) number: usize,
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
    pub(crate) fn new(folder: &str, program: &Path) -> Ended<Self> {
        let logs = target_folder().join("lab").join(folder);
        let copy = fs::create_dir_all(&logs).and_then(|()| TempDir::new_in(&logs));
        let copy = copy.map_err(|error| Failure::other(logs.display(), error))?;
        let member = copy.path().join("member");
        fs::hard_link(program, &member)
            .or_else(|_| fs::copy(program, &member).map(drop))
            .map_err(|error| Failure::other(format!("copy {}", program.display()), error))?;
        Ok(Self { logs, copy })
    }

    /// Builds the broker's Java member unless this process has, and returns its class path.
    pub(crate) fn build_java(broker: Broker) -> io::Result<&'static str> {
        static BUILT: [OnceLock<Result<String, String>>; 2] = [const { OnceLock::new() }; 2];
        let built = BUILT[broker as usize].get_or_init(|| brokers::peers(broker));
        built.as_deref().map_err(|error| io::Error::other(format!("build Java's member: {error}")))
    }

    pub(crate) fn last_log_line(&self, setup: &Setup, index: usize) -> String {
        let log = fs::read_to_string(self.log(setup, index)).unwrap_or_default();
        log.lines().last().unwrap_or_default().to_owned()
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

    /// Starts a member process: a Java client, or the member program.
    pub(crate) fn spawn(&self, setup: &Setup, index: usize, seat: &Seat) -> io::Result<Child> {
        let mut program =
            Program { address: seat.address.clone(), seat: seat.number, ..setup.program.clone() };
        if seat.pace == Pace::Instant {
            program.work = Work::default();
        }
        program.client_id = match setup.client_ids {
            ClientIds::Default => None,
            ClientIds::Ascending => Some(format!("{}-{}", program.group, index)),
            ClientIds::OfGroup => Some(program.group.clone()),
        };
        let mut command;
        if seat.client.is_java() {
            command = self.java(seat.client, &program, &self.java_logs(setup, index))?;
        } else {
            command = Command::new(self.copy.path().join("member"));
            command.arg(serde_json::to_string(&program)?);
        }
        let log = File::create(self.log(setup, index))?;
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(log).spawn()
    }

    fn java(&self, client: Client, program: &Program, logs: &Path) -> io::Result<Command> {
        let Program { address, topics, group, client_id, work, queues, .. } = program;
        let mut command = Command::new("java");
        command.args(["-Xmx256m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1"]);
        // Keep the client's files out of the user's home folder.
        command.arg(format!("-Duser.home={}", self.copy.path().display()));
        // The client would append to an earlier run's log.
        _ = fs::remove_dir_all(logs);
        command.arg(format!("-Drocketmq.log.root={}", logs.display()));
        command.args(client_id.as_ref().map(|id| format!("-Drocketmq.client.name={id}")));
        let class = if client == Client::Java { "peer.GroupMember" } else { "peer.ParallelMember" };
        command.args(["-cp", Self::build_java(client.broker())?, class]);
        command.args([address, &topics.join(","), group, &work.call.as_millis().to_string()]);
        command.args([work.failing_keys.to_string(), work.failing_percent.to_string()]);
        let queues: Vec<_> = queues.iter().map(|it| format!("{}:{}", it.topic, it.index)).collect();
        command.args([queues.join(","), work.hanging_queues.to_string()]);
        Ok(command)
    }
}
