//! The process that copies a topic in one way. It runs until it is killed, or its standard input
//! closes.

use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use benches::Usage;
use clap::Args;
use keylane::{IntoListener, Message, Outcome, Output, listen};
use parking_lot::Mutex;

use super::check::Check;
use super::{Bench, Case, THREADS, Way};
use crate::brokers::Broker;
use crate::outcome::{Ended, Failure};
use crate::peers::unique_name;

/// How long a broker may take to expose what a killed copier has stored.
const SETTLE: Duration = Duration::from_millis(200);

/// Copies one topic to another for `peers --what outputs`
#[derive(Debug, Args)]
pub(crate) struct CopierFlags {
    broker: Broker,
    pub(super) way: Way,
    pub(super) address: String,
    pub(super) input: String,
    pub(super) group: String,
    pub(super) output: String,
    pub(super) threads: usize,
    /// How long the listener sleeps per message, in microseconds
    work: u64,
}

pub(crate) fn run(flags: &CopierFlags) -> Ended {
    std::thread::spawn(|| {
        _ = std::io::stdin().read_line(&mut String::new());
        std::process::exit(0);
    });
    let copied = match flags.broker {
        #[cfg(feature = "kafka")]
        Broker::Kafka => super::kafka::copy(flags),
        #[cfg(feature = "rocketmq")]
        Broker::Rocketmq => super::rocketmq::copy(flags),
        #[cfg(not(all(feature = "kafka", feature = "rocketmq")))]
        missing => return Err(crate::again::with(missing.name())),
    };
    copied.map_err(|error| Failure::other("copy the topic", error))
}

impl CopierFlags {
    pub(super) fn work(&self) -> Duration {
        Duration::from_micros(self.work)
    }

    /// Returns the listener of [`Way::Outputs`], which is the same for every broker. Like the other
    /// ways, it copies only the key and the payload.
    pub(super) fn outputs(&self) -> impl IntoListener + use<> {
        let topic = self.output.clone();
        let work = self.work();
        listen::handler(move |message: &Message| {
            std::thread::sleep(work);
            let key = message.key_bytes().cloned().unwrap_or_default();
            let payload = message.payload_bytes().cloned().unwrap_or_default();
            Outcome::DoneWith(vec![Output::to(&topic).with_key(key).with_payload(payload)])
        })
    }
}

/// A running copier, with a new group and a new output topic.
pub(super) struct Copier {
    case: Case,
    process: Child,
    input: String,
    group: String,
    output: String,
}

impl Copier {
    /// Starts a copier that reaches the broker at `address`.
    pub(super) fn start(bench: &Bench, case: Case, address: &str, input: &str) -> Ended<Self> {
        let failed = |error| Failure::other(format!("start {}", case.name()), error);
        let output = bench.topics.create()?;
        let group = unique_name("g");
        let mut command = match case.way {
            Way::Java => java(bench),
            way => {
                let mut command = Command::new(std::env::current_exe().map_err(failed)?);
                command.args(["copier", bench.broker.name(), &way.name()]);
                command
            }
        };
        command.args([address, input, &group, &output]);
        command.args([THREADS.to_string(), case.work.as_micros().to_string()]);
        let process =
            command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().map_err(failed)?;
        Ok(Self { case, process, input: input.to_owned(), group, output })
    }

    pub(super) fn output(&self) -> &str {
        &self.output
    }

    /// Returns the CPU time so far, which is zero where it is unknown. Fails if the process has exited.
    pub(super) fn cpu_time(&mut self) -> Ended<Duration> {
        if let Ok(Some(status)) = self.process.try_wait() {
            return Err(Failure::other(self.case.name(), status));
        }
        Ok(Usage::of(self.process.id()).cpu_time().unwrap_or_default())
    }

    /// Kills the process, checks all its outputs, and deletes them.
    pub(super) fn kill_and_check(mut self, bench: &Bench) -> Ended<Check> {
        self.kill();
        let committed = bench.topics.committed(&self.group, &self.input)?;
        let mut readable = None;
        while readable.replace(bench.topics.readable(&self.output)?) != readable {
            std::thread::sleep(SETTLE);
        }
        let check = Arc::new(Mutex::new(Check::new()));
        bench.topics.read(&self.output, None, &check)?;
        let check = std::mem::replace(&mut *check.lock(), Check::new());
        let broken = |violation| Failure::Broken(format!("{}: {violation}", self.case.name()));
        check.verdict(&committed).map_err(broken)?;
        if self.case.way == Way::Transactions && check.repeats() > 0 {
            return Err(broken(format!("{} outputs are stored twice", check.repeats())));
        }
        bench.topics.delete(&self.output)?;
        Ok(check)
    }

    fn kill(&mut self) {
        _ = self.process.kill();
        _ = self.process.wait();
    }
}

impl Drop for Copier {
    fn drop(&mut self) {
        self.kill();
    }
}

fn java(bench: &Bench) -> Command {
    let class = match bench.broker {
        Broker::Kafka => "peer.ProducingPeer",
        Broker::Rocketmq => "peer.SendingPeer",
    };
    let mut java = Command::new("java");
    // Keep the client's logs out of the user's home folder.
    let home = crate::folders::target_folder().join("peers");
    java.arg(format!("-Duser.home={}", home.display()));
    java.args(["-cp", &bench.class_path, class]);
    java
}
