//! `cargo xtask peers --what outputs`: compares the ways to copy one topic to another.
//!
//! Each way runs as a separate process, the [`copier`], and is measured from outside: its rate is the
//! growth of what a reader of the output topic can see. The process is then killed, and a [`check`]
//! reads all of its outputs.

mod check;
mod copier;
mod delay;
#[cfg(feature = "kafka")]
mod kafka;
mod rate;
#[cfg(feature = "rocketmq")]
mod rocketmq;

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use benches::median;
use clap::ValueEnum;
use parking_lot::Mutex;

use super::{PeersFlags, class_path, contest, select, write};
use crate::brokers::Broker;
use crate::outcome::{Ended, say};
use check::Check;
use copier::Copier;
pub(crate) use copier::{CopierFlags, run as run_copier};
use rate::Window;

const THREADS: usize = 64;
const WORK: Duration = Duration::from_millis(1);

/// How a copier sends its messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Way {
    /// Threads that only sleep, without a broker
    Bare,
    /// A plain rdkafka loop that does not wait for its sends, and flushes before each commit
    Loop,
    /// The Java client: Parallel Consumer's produce flow, or an orderly listener that sends
    Java,
    /// A listener that waits for each send, with librdkafka's default of linger.ms
    Lingering,
    /// A listener that waits for each send
    Send,
    /// An async listener that awaits each send
    Async,
    /// A batch listener that sends one batch to each queue
    Batches,
    /// A listener that returns outputs
    Outputs,
    /// A listener that returns outputs, which Kafka stores exactly once
    Transactions,
}

/// One row of the table.
#[derive(Debug, Clone, Copy)]
struct Case {
    way: Way,
    /// How long the listener sleeps for each message.
    work: Duration,
}

/// The results of a case.
#[derive(Default)]
struct Row {
    windows: Vec<Window>,
    checked: u64,
    repeats: u64,
}

/// The benchmark's access to a broker. All its topics have the same number of queues.
trait Topics: Sync {
    /// Creates a topic, and returns its name.
    fn create(&self) -> Ended<String>;

    /// Frees the disk space of a topic, if the broker can.
    fn delete(&self, topic: &str) -> Ended;

    /// Stores the [messages](check::payload) with these numbers, and waits until they are readable.
    fn fill(&self, topic: &str, numbers: Range<u64>) -> Ended;

    /// Stores one message at once.
    fn send(&self, topic: &str, number: u64, sent_us: u64) -> Ended;

    /// Returns the sum of the offsets up to which the topic's queues can be read.
    fn readable(&self, topic: &str) -> Ended<u64>;

    /// Returns how many records the broker has written to its internal topics.
    fn internal_records(&self) -> Ended<u64>;

    /// Returns the group's committed offset in each queue, or zero.
    fn committed(&self, group: &str, topic: &str) -> Ended<Vec<u64>>;

    /// Passes the topic's messages to the check: this many, or else all that are readable.
    fn read(&self, topic: &str, count: Option<u64>, check: &Arc<Mutex<Check>>) -> Ended;
}

/// What the runs on one broker share.
struct Bench {
    broker: Broker,
    address: String,
    topics: Box<dyn Topics>,
    class_path: String,
    quick: bool,
}

pub(super) fn run(flags: &PeersFlags) -> Ended {
    let cases = select(Case::all(flags.broker), Case::name, &flags.cases)?;
    let address = contest::address(flags.broker)?;
    let topics = open(flags.broker, &address)?;
    let has_java = cases.iter().any(|case| case.way == Way::Java);
    let class_path = if has_java { class_path(flags.broker)? } else { String::new() };
    let bench = Bench { broker: flags.broker, address, topics, class_path, quick: flags.quick };
    let rows = bench.measure(&cases, flags.rounds())?;
    let mut text = "| way | call ms | msg/s | CPU µs per message | checked | repeats \
        | msg/s by round |\n| --- | --- | --- | --- | --- | --- | --- |\n"
        .to_owned();
    for (case, row) in cases.iter().zip(&rows) {
        text += &format!("| {} | {} | {} |\n", case.way.name(), case.work.as_millis(), row.cells());
    }
    if cases.iter().any(|case| case.way == Way::Outputs && case.work.is_zero()) {
        text += &format!("\n{}", delay::table(&bench)?);
    }
    write(&text)
}

fn open(broker: Broker, address: &str) -> Ended<Box<dyn Topics>> {
    match broker {
        #[cfg(feature = "kafka")]
        Broker::Kafka => Ok(Box::new(kafka::Kafka::open(address)?)),
        #[cfg(feature = "rocketmq")]
        Broker::Rocketmq => Ok(Box::new(rocketmq::RocketMq::open(address)?)),
        #[cfg(not(all(feature = "kafka", feature = "rocketmq")))]
        missing => Err(crate::again::with(missing.name())),
    }
}

impl Bench {
    /// Returns a row for each case. The rounds are interleaved, except that a JVM is started once.
    fn measure(&self, cases: &[Case], rounds: u32) -> Ended<Vec<Row>> {
        // The backlog outlasts the warm-up and the window of the fastest way.
        let backlog = match self.broker {
            Broker::Kafka => 4_000_000,
            Broker::Rocketmq => 1_200_000,
        };
        let backlog = if self.quick { backlog / 4 } else { backlog };
        say(&format!("writing {backlog} messages"));
        let input = self.topics.create()?;
        self.topics.fill(&input, 0..backlog)?;
        if !self.quick {
            say("warming up the broker");
            for way in [Way::Send, Way::Outputs] {
                let case = Case { way, work: Duration::ZERO };
                self.copy(case, (&input, backlog), 2, &mut Row::default())?;
            }
        }
        let mut rows: Vec<_> = cases.iter().map(|_| Row::default()).collect();
        for round in 0..rounds {
            say(&format!("round {}", round + 1));
            for (case, row) in cases.iter().zip(&mut rows) {
                match case.way {
                    Way::Bare => row.windows.push(rate::of_bare_threads(case.work)),
                    Way::Java if round != rounds / 2 => {}
                    Way::Java => self.copy(*case, (&input, backlog), rounds, row)?,
                    _ => self.copy(*case, (&input, backlog), 1, row)?,
                }
            }
        }
        self.topics.delete(&input)?;
        Ok(rows)
    }

    /// Runs one copier for this many windows, and checks its outputs.
    fn copy(
        &self,
        case: Case,
        (input, backlog): (&str, u64),
        windows: u32,
        row: &mut Row,
    ) -> Ended {
        let mut copier = Copier::start(self, case, &self.address, input)?;
        let warm_up = match case.way {
            Way::Java if !self.quick => Duration::from_secs(12),
            _ => Duration::from_millis(800),
        };
        let windows = rate::measure(&*self.topics, &mut copier, backlog, warm_up, windows)?;
        let check = copier.kill_and_check(self)?;
        let rates: Vec<_> = windows.iter().map(|window| format!("{:.0}", window.rate)).collect();
        say(&format!("  {}: {} msg/s", case.name(), rates.join(", ")));
        row.windows.extend(windows);
        row.checked += check.count();
        row.repeats += check.repeats();
        Ok(())
    }
}

impl Way {
    fn name(self) -> String {
        self.to_possible_value().map_or_else(String::new, |value| value.get_name().to_owned())
    }
}

impl Case {
    fn all(broker: Broker) -> Vec<Self> {
        let without_work: &[_] = match broker {
            Broker::Kafka => &[
                Way::Loop,
                Way::Java,
                Way::Lingering,
                Way::Send,
                Way::Async,
                Way::Transactions,
                Way::Outputs,
            ],
            Broker::Rocketmq => &[Way::Batches, Way::Java, Way::Send, Way::Outputs],
        };
        let without_work = without_work.iter().map(|&way| Self { way, work: Duration::ZERO });
        let with_work: &[_] = match broker {
            Broker::Kafka => &[Way::Bare, Way::Java, Way::Send, Way::Transactions, Way::Outputs],
            Broker::Rocketmq => &[Way::Bare, Way::Java, Way::Send, Way::Outputs],
        };
        without_work.chain(with_work.iter().copied().map(|way| Self { way, work: WORK })).collect()
    }

    /// Returns the name that `--cases` matches.
    fn name(&self) -> String {
        format!("{}-{}ms", self.way.name(), self.work.as_millis())
    }
}

impl Row {
    fn cells(&self) -> String {
        let mut rates: Vec<_> = self.windows.iter().map(|window| window.rate).collect();
        let mut cpu: Vec<_> = self.windows.iter().map(|window| window.cpu_us).collect();
        let by_round: Vec<_> = rates.iter().map(|rate| format!("{rate:.0}")).collect();
        let Self { checked, repeats, .. } = self;
        let medians = format!("{:.0} | {:.2}", median(&mut rates), median(&mut cpu));
        format!("{medians} | {checked} | {repeats} | {}", by_round.join(" / "))
    }
}
