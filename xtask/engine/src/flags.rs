//! The command line of these tasks, declared once.

mod load;
mod value;

use std::path::PathBuf;

use clap::{Args, Parser, Subcommand};

pub(crate) use load::{Break, LoadFlags, Mode, SourceKind};
pub(crate) use value::work_duration;

use crate::crash::{CrashFlags, WorkerFlags};
use crate::log::LogFlags;
use crate::outcome::EXIT_STATUS;
use crate::peers::{MemberFlags, PeersFlags};

/// The tasks that run the engine
#[derive(Debug, Parser)]
#[command(bin_name = "cargo xtask", after_help = EXIT_STATUS, arg_required_else_help = true)]
pub(crate) struct Tasks {
    #[command(subcommand)]
    pub(crate) task: Task,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Task {
    Load(Box<LoadFlags>),
    Compare(CompareFlags),
    Log(LogFlags),
    Crash(CrashFlags),
    #[command(hide = true)]
    CrashWorker(WorkerFlags),
    Peers(PeersFlags),
    #[command(hide = true)]
    Peer(MemberFlags),
    #[cfg(any(feature = "kafka", feature = "rocketmq"))]
    #[command(hide = true)]
    GroupMember(crate::peers::GroupMemberFlags),
}

/// Compares per-key, per-partition and no ordering with hand-written channels, and writes a report with
/// charts
#[derive(Debug, Args)]
#[command(after_help = EXIT_STATUS)]
pub(crate) struct CompareFlags {
    /// Compares fewer settings: under a minute
    #[arg(long)]
    pub(crate) quick: bool,
    /// A CSV file with a header, plain or gzip; each run takes a sample of its rows [default: synthetic
    /// messages]
    #[arg(long, value_name = "FILE", requires = "key")]
    pub(crate) input: Option<PathBuf>,
    /// The key column of --input; an empty field means no key
    #[arg(long, value_name = "COLUMN", requires = "input")]
    pub(crate) key: Option<String>,
    /// The queue (partition) column of --input [default: by key hash among 4 queues]
    #[arg(long, value_name = "COLUMN", requires = "input")]
    pub(crate) queue: Option<String>,
    /// Prints one JSON object per run
    #[arg(long)]
    pub(crate) json: bool,
    /// Where to write the report, an HTML file [default: keylane/compare.html in the target folder]
    #[arg(long, value_name = "FILE.html")]
    pub(crate) report: Option<PathBuf>,
    /// Also writes the throughput charts to this folder
    #[arg(long, value_name = "FOLDER")]
    pub(crate) svg: Option<PathBuf>,
    /// The random seed for the messages
    #[arg(long, value_name = "SEED", default_value_t = 1)]
    pub(crate) seed: u64,
}
