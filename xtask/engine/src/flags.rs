//! The command line of these tasks.

mod compare;
mod load;
mod value;

use clap::{Parser, Subcommand};

pub(crate) use compare::CompareFlags;
pub(crate) use load::{Break, LoadFlags, Mode, SourceKind};
pub(crate) use value::work_duration;

use crate::crash::{CrashFlags, WorkerFlags};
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
    Crash(CrashFlags),
    #[command(hide = true)]
    CrashWorker(WorkerFlags),
    Peers(PeersFlags),
    #[command(hide = true)]
    Peer(MemberFlags),
    #[cfg(any(feature = "kafka", feature = "rocketmq"))]
    #[command(hide = true)]
    Copier(crate::peers::CopierFlags),
}
