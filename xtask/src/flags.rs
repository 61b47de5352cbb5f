//! The definition of the command line.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::{Args, Parser, Subcommand, ValueEnum};
use xtask::brokers::{Access, Broker, Place};
use xtask::lab_flags::LabFlags;
use xtask::outcome::{EXIT_STATUS, Ended, Failure};

use crate::ci::Depth;
use crate::dist::DistFlags;
use crate::faults::FaultsFlags;
use crate::figures::FiguresFlags;
use crate::integration::IntegrationFlags;
use crate::sim::SimFlags;

/// The tasks of Keylane's repository
#[derive(Debug, Parser)]
#[command(bin_name = "cargo xtask", after_help = EXIT_STATUS, arg_required_else_help = true)]
#[command(disable_help_subcommand = true)]
pub(crate) struct Xtask {
    #[command(subcommand)]
    pub(crate) task: Task,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Task {
    /// Measures throughput and latency, and checks the guarantees
    Load(Passed),
    /// Compares per-key, per-partition and no ordering, and writes a report with charts
    Compare(Passed),
    Brokers(BrokersFlags),
    /// Lints the repository: links in the docs, line and file lengths, uses of threads and clocks
    #[command(after_help = EXIT_STATUS)]
    Tidy,
    /// Builds the documentation site from the pages in `docs/`, into the target folder
    #[command(after_help = EXIT_STATUS)]
    Site,
    Ci(CiFlags),
    Search(SearchFlags),
    Sim(SimFlags),
    Faults(FaultsFlags),
    /// Repeatedly kills a process that produces and consumes, and checks that nothing was lost
    Crash(Passed),
    Integration(IntegrationFlags),
    Lab(LabFlags),
    /// Compares Keylane with Parallel Consumer, Decaton or RocketMQ's Java client on the same broker
    Peers(Passed),
    Figures(FiguresFlags),
    Dist(DistFlags),
    Release(ReleaseFlags),
}

/// Searches for new faults: with fresh seeds and fuzzing, and then for several hours with the stages
/// and repetitions that the release check leaves out
#[derive(Debug, Args)]
#[command(after_help = EXIT_STATUS)]
pub(crate) struct SearchFlags {
    /// Runs only the stages whose names contain this, or one of these, separated by commas
    #[arg(long, value_name = "NAMES")]
    pub(crate) only: Option<String>,
}

/// Prepares a release: lists what is missing, runs those stages of the release check that have not
/// passed since a change that can affect them, and uploads nothing
#[derive(Debug, Args)]
#[command(after_help = EXIT_STATUS)]
pub(crate) struct ReleaseFlags {
    /// Writes this URL into the manifests of the published crates [default: that of the Git remote
    /// `origin`, for crates that have none]
    #[arg(long, value_name = "URL")]
    pub(crate) repository: Option<String>,
    /// Runs the stages, and only lists what is missing for publishing. Changes no manifest
    #[arg(long, conflicts_with = "repository")]
    pub(crate) check: bool,
}

/// Arguments that are passed unparsed to `xtask-engine`, including `--help`.
#[derive(Debug, Args)]
#[command(disable_help_flag = true)]
pub(crate) struct Passed {
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, hide = true)]
    arguments: Vec<OsString>,
}

/// Starts and stops real brokers on this machine, for tests. Needs Java 25 and Maven, and no
/// containers
#[derive(Debug, Args)]
#[command(after_help = EXIT_STATUS)]
pub(crate) struct BrokersFlags {
    /// What to do
    pub(crate) action: BrokersAction,
    /// Which broker [default: both]
    pub(crate) broker: Option<Broker>,
    /// Where its data, configuration and log are, if you want more than one of a kind [default:
    /// brokers/BROKER in the target folder]
    #[arg(long, value_name = "FOLDER", requires = "broker")]
    pub(crate) folder: Option<PathBuf>,
    /// Starts a RocketMQ broker that requires authentication and TLS, and prints what to set.
    /// Kafka's broker always has ports for that
    #[arg(long, requires = "broker")]
    secure: bool,
    /// Starts a RocketMQ broker behind a proxy, as in managed clusters
    #[arg(long, requires = "broker", conflicts_with = "secure")]
    proxy: bool,
    /// Uses a replicated Kafka cluster of 3 to 9 nodes, in brokers/kafka-COUNT-nodes, instead of the
    /// single broker. Pass it to `down`, `status` and `restart` too
    #[arg(long, value_name = "COUNT", requires = "broker")]
    #[arg(conflicts_with_all = ["secure", "proxy", "version"])]
    pub(crate) nodes: Option<u8>,
    /// Acts on one node of the cluster, numbered from 1 [default: all]
    #[arg(long, value_name = "ID", requires = "nodes")]
    pub(crate) node: Option<u8>,
    #[command(flatten)]
    pub(crate) version: VersionFlag,
}

impl BrokersFlags {
    /// Returns how clients connect to the broker.
    pub(crate) fn access(&self) -> Access {
        match (self.secure, self.proxy) {
            (true, _) => Access::Secure,
            (_, true) => Access::Proxy,
            _ => Access::Plain,
        }
    }
}

/// The `--version` option, which selects a broker's version.
#[derive(Debug, Clone, Args)]
pub(crate) struct VersionFlag {
    /// Kafka's version: 4.2.2 (the default) or 4.4.0; RocketMQ's: 4.9.7, 5.3.3 (the default) or 5.5.1
    #[arg(long = "version", value_name = "VERSION", requires = "broker")]
    version: Option<String>,
}

impl VersionFlag {
    /// Returns the default broker of the selected version.
    pub(crate) fn place(&self, broker: Broker) -> Ended<Place> {
        let Some(name) = &self.version else { return Ok(Place::usual(broker)) };
        let place = match broker {
            Broker::Kafka => ValueEnum::from_str(name, false).map(Place::of_kafka),
            Broker::Rocketmq => {
                ValueEnum::from_str(name, false).map(|version| Place::of_version(broker, version))
            }
        };
        let unknown = format!("--version {name}: not a version of {}; see --help", broker.name());
        place.map_err(|_| Failure::usage(unknown))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum BrokersAction {
    /// Downloads and starts it, and waits until it responds; does nothing if it is running
    Up,
    /// Stops it
    Down,
    /// Prints whether it is running, and its address
    Status,
    /// Kills it as a crash would, and starts it again
    Restart,
}

/// Runs every check that a change must pass, and ends with a table of results and times
#[derive(Debug, Default, Args)]
#[command(after_help = EXIT_STATUS)]
pub(crate) struct CiFlags {
    /// Runs every stage that a release needs; with --only, the named stages in their long form
    #[arg(long)]
    pub(crate) deep: bool,
    /// Runs only the stages whose names contain this, or one of these, separated by commas
    #[arg(long, value_name = "NAMES")]
    pub(crate) only: Option<String>,
    /// Runs only the stages that need neither a broker nor an optimized build
    #[arg(long, conflicts_with_all = ["deep", "only"])]
    pub(crate) quick: bool,
    /// Starts at this stage
    #[arg(long, value_name = "STAGE")]
    pub(crate) from: Option<String>,
    /// Leaves out the stages that have passed, unless a later change can affect them
    #[arg(long)]
    pub(crate) resume: bool,
    /// Starts no stage after one has failed
    #[arg(long)]
    pub(crate) fail_fast: bool,
    /// Runs this one stage on behalf of another `xtask ci`
    #[arg(long, hide = true)]
    pub(crate) child: Option<String>,
    /// Prints the names of the stages
    #[arg(long)]
    pub(crate) list: bool,
}

impl CiFlags {
    pub(crate) fn depth(&self) -> Depth {
        if self.deep { Depth::Deep } else { Depth::Short }
    }
}
