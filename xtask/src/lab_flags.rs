//! The command line of `cargo xtask lab`, and of the lab's program, to which that task passes it.

use std::path::PathBuf;

use clap::{Args, Parser, ValueEnum};

use crate::brokers::Broker;
use crate::outcome::EXIT_STATUS;

/// Runs consumer groups as processes on temporary brokers, and judges their calls
#[derive(Debug, Clone, Args)]
#[command(after_help = EXIT_STATUS)]
pub struct LabFlags {
    /// What to run
    #[arg(value_enum)]
    pub suite: Suite,
    /// The broker [default: both]
    pub broker: Option<Broker>,
    /// Runs only the cases that match one of these patterns, such as stop-zipf,join-2s-state. A case
    /// matches if its name has every word of the pattern. A pattern without a match prints the names
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    pub cases: Vec<String>,
    /// With workloads, runs a sample on this tree alone; with degraded, one short case
    #[arg(long)]
    pub quick: bool,
    /// Runs the members of this release instead of this tree's
    #[arg(long, value_name = "COMMIT")]
    pub release: Option<String>,
    /// With workloads, the release to compare with [default: the latest]
    #[arg(long, value_name = "COMMIT")]
    pub against: Option<String>,
}

/// The lab's suites.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Suite {
    /// Ordinary workloads on this tree and an earlier release; prints the rows that got worse
    Workloads,
    /// Redeliveries and pauses when a member stops, joins or is killed, compared with the broker's
    /// usual client
    Handover,
    /// Stalls and repeats behind a bad network or with one broker in trouble, compared with the
    /// broker's usual client
    Degraded,
    /// How long messages wait for another topic's backlog or hanging calls, compared with the broker's
    /// other ordered clients
    Waiting,
    /// The requests of a member without messages, compared with the broker's usual client
    Idle,
}

/// The arguments of the lab's program.
#[derive(Debug, Parser)]
pub struct LabRun {
    /// The user's flags. The program ignores the commits, whose members are already built.
    #[command(flatten)]
    pub flags: LabFlags,
    /// The member program under test.
    #[arg(long)]
    pub member: PathBuf,
    /// The member program to compare with.
    #[arg(long)]
    pub baseline: Option<PathBuf>,
}

impl LabFlags {
    /// Returns the flags that run a whole suite on this tree.
    pub fn new(suite: Suite, broker: Option<Broker>) -> Self {
        Self { suite, broker, cases: Vec::new(), quick: false, release: None, against: None }
    }

    /// Returns the selected brokers.
    pub fn brokers(&self) -> Vec<Broker> {
        self.broker.map_or_else(|| vec![Broker::Kafka, Broker::Rocketmq], |broker| vec![broker])
    }

    /// Returns the arguments that the lab's program needs of these flags.
    pub fn arguments(&self) -> Vec<String> {
        let suite = self.suite.to_possible_value().map(|suite| suite.get_name().to_owned());
        let broker = self.broker.map(|broker| broker.name().to_owned());
        let quick = self.quick.then(|| "--quick".to_owned());
        let cases = self.cases.iter().map(|case| format!("--cases={case}"));
        [suite, broker, quick].into_iter().flatten().chain(cases).collect()
    }
}
