//! `cargo xtask peers BROKER --what handover`: the same deployments for Keylane and for the broker's
//! usual client. It counts duplicates and overlapping calls, and times each join and stop.
//!
//! Calls sleep, so all contestants run at the same time, each in its own consumer groups.

mod calls;
mod group;
mod member;
mod session;
mod topic;

use std::process::Command;
use std::thread;
use std::time::Duration;

use keylane_testkit::workload::Prng;

use super::{class_path, contest, write};
use crate::brokers::Broker;
use crate::outcome::{Ended, Failure};
use calls::Faults;
use group::Group;
use member::Protocol;
pub(crate) use member::{GroupMemberFlags, run as run_member};

const QUEUES: u32 = 8;
const KEYS: u64 = 2_000;
/// Outlasts the script for the fastest contestant.
const BACKLOG: usize = 50_000;
const CALL: Duration = Duration::from_millis(100);
/// Longer than Java's client keeps a revoked queue's lock (20 s), shorter than its lease (30 s).
const SLOW_CALL: Duration = Duration::from_secs(25);
/// How long the group runs undisturbed after each step.
const STEADY: Duration = Duration::from_secs(3);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Client {
    Keylane,
    /// Java's orderly consumer on RocketMQ, a loop on rdkafka on Kafka.
    Usual,
}

/// One row of the table.
struct Contestant<'a> {
    broker: Broker,
    address: &'a str,
    class_path: &'a str,
    client: Client,
    /// Only Kafka has one.
    protocol: Option<Protocol>,
}

/// What one script measured.
struct Measured {
    faults: Faults,
    /// From a member's start to its first call.
    joins: Vec<Duration>,
    /// From the request to stop to the exit of the process.
    stops: Vec<Duration>,
}

/// The task.
pub(super) fn run(broker: Broker) -> Ended {
    let address = &contest::address(broker)?;
    let mut drawn = Prng::new(1);
    let keys: Vec<u64> = (0..BACKLOG).map(|_| drawn.next_u64() % KEYS).collect();
    let backlog = &topic::create(broker, address, QUEUES, &keys)?;
    // Each key's second message shows when the next owner starts.
    let two_keys = &topic::create(broker, address, 2, &[0, 1, 0, 1])?;
    let (protocols, class_path) = match broker {
        Broker::Kafka => (Protocol::ALL.map(Some).to_vec(), String::new()),
        Broker::Rocketmq => (vec![None], class_path(broker)?),
    };
    let mut contestants = Vec::new();
    for protocol in protocols {
        for client in [Client::Usual, Client::Keylane] {
            contestants.push(Contestant {
                broker,
                address,
                class_path: &class_path,
                client,
                protocol,
            });
        }
    }
    let rows = thread::scope(|scope| {
        let mut running = Vec::new();
        for contestant in &contestants {
            let deploys = scope.spawn(|| deploys(contestant, backlog));
            running.push((deploys, scope.spawn(|| slow_calls(contestant, two_keys))));
        }
        let result = |script: thread::ScopedJoinHandle<'_, Ended<Measured>>| {
            script.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        };
        let rows = running.into_iter().map(|(deploys, slow)| Ok((result(deploys)?, result(slow)?)));
        rows.collect::<Ended<Vec<_>>>()
    })?;
    write(&table(&contestants, &rows))?;
    judge(&contestants, &rows)
}

/// Behind a backlog: a join, a leave, and a rolling deploy of two members.
fn deploys(contestant: &Contestant<'_>, topic: &topic::Topic) -> Ended<Measured> {
    let mut group = Group::new(contestant, topic, "deploys")?;
    let first = group.start(CALL)?;
    group.until_called(first)?;
    thread::sleep(STEADY);
    let join = |group: &mut Group<'_>| group.join(CALL).inspect(|_| thread::sleep(STEADY));
    let stop = |group: &mut Group<'_>, member| group.stop(member).map(|()| thread::sleep(STEADY));
    let visitor = join(&mut group)?;
    stop(&mut group, visitor)?;
    let second = join(&mut group)?;
    let mut replacements = Vec::new();
    for old in [first, second] {
        replacements.push(join(&mut group)?);
        stop(&mut group, old)?;
    }
    replacements.into_iter().try_for_each(|member| group.stop(member))?;
    // Whatever the last stops left behind is delivered to a member whose calls take no time.
    group.start(Duration::ZERO)?;
    group.finish()
}

/// A member joins while the only other one is in slow calls.
fn slow_calls(contestant: &Contestant<'_>, topic: &topic::Topic) -> Ended<Measured> {
    let mut group = Group::new(contestant, topic, "slow")?;
    let slow = group.start(SLOW_CALL)?;
    group.until_called(slow)?;
    group.join(Duration::ZERO)?;
    group.stop(slow)?;
    group.finish()
}

impl Contestant<'_> {
    fn name(&self) -> String {
        let client = match (self.client, self.broker) {
            (Client::Keylane, _) => "Keylane",
            (Client::Usual, Broker::Kafka) => "rdkafka loop",
            (Client::Usual, Broker::Rocketmq) => "Java, MessageListenerOrderly",
        };
        match self.protocol {
            Some(protocol) => format!("{client}, {}", protocol.name()),
            None => client.to_owned(),
        }
    }

    /// A process that behaves as the module `member` describes.
    fn member(&self, topic: &str, group: &str, call: Duration) -> Command {
        let mut command;
        if (self.client, self.broker) == (Client::Usual, Broker::Rocketmq) {
            command = Command::new("java");
            // Its logs would go into the user's own folder.
            let home = crate::folders::target_folder().join("peers");
            command.arg(format!("-Duser.home={}", home.display()));
            command.args(["-Xmx256m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1"]);
            command.args(["-cp", self.class_path, "peer.GroupMember"]);
        } else {
            command = Command::new(std::env::current_exe().unwrap_or_else(|_| "xtask".into()));
            command.arg("group-member");
            command.args((self.client == Client::Usual).then_some("--plain"));
            command.args(self.protocol.map(|protocol| format!("--protocol={}", protocol.name())));
            command.arg(self.broker.name());
        }
        command.args([self.address, topic, group, &call.as_millis().to_string()]);
        command
    }
}

fn table(contestants: &[Contestant<'_>], rows: &[(Measured, Measured)]) -> String {
    let spread = |times: &[Duration]| {
        let mut seconds: Vec<f64> = times.iter().map(Duration::as_secs_f64).collect();
        seconds.sort_by(f64::total_cmp);
        match seconds[..] {
            [] => String::new(),
            [only] => format!("{only:.1} s"),
            [.., longest] => format!("{:.1} s; {longest:.1} s", seconds[seconds.len() / 2]),
        }
    };
    let mut text = "| client | deploys: duplicates | overlaps | join: median; longest \
                    | stop: median; longest | slow calls: duplicates | overlaps | join |\n\
                    | --- | --- | --- | --- | --- | --- | --- | --- |\n"
        .to_owned();
    for (contestant, (deploys, slow)) in contestants.iter().zip(rows) {
        let cells = [
            contestant.name(),
            deploys.faults.duplicates.to_string(),
            deploys.faults.overlaps.to_string(),
            spread(&deploys.joins),
            spread(&deploys.stops),
            slow.faults.duplicates.to_string(),
            slow.faults.overlaps.to_string(),
            spread(&slow.joins),
        ];
        text.push_str(&format!("| {} |\n", cells.join(" | ")));
    }
    text
}

/// Keylane must have no fault at all, so that the result does not depend on the other client's luck.
fn judge(contestants: &[Contestant<'_>], rows: &[(Measured, Measured)]) -> Ended {
    let mut broken = Vec::new();
    for (contestant, (deploys, slow)) in contestants.iter().zip(rows) {
        for (script, faults) in [("deploys", deploys.faults), ("slow calls", slow.faults)] {
            if contestant.client == Client::Keylane && faults != Faults::default() {
                broken.push(format!("{}, {script}: {faults}", contestant.name()));
            }
        }
    }
    if broken.is_empty() { Ok(()) } else { Err(Failure::Broken(broken.join("; "))) }
}
