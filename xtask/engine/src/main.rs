//! The tasks that need the engine. `cargo xtask` builds this program on demand, and passes on its
//! arguments.
#![forbid(unsafe_code)]

// Common tasks.
mod compare;
mod load;

// Specialized tasks.
mod crash;
mod peers;

// Shared code.
mod again;
mod cli;
mod flags;
mod input_file;
mod interrupt;
mod shape;

use std::process::ExitCode;

use keylane_cli::{page, plot};
use xtask::{brokers, folders, outcome};

use crate::flags::{Task, Tasks};

fn main() -> ExitCode {
    env_logger::Builder::from_env(env_logger::Env::default().default_filter_or("error")).init();
    outcome::run(|| match xtask::help::parse::<Tasks>().task {
        Task::Load(flags) => load::run(&flags),
        Task::Compare(flags) => compare::run(&flags),
        Task::Crash(flags) => crash::run(&flags),
        Task::CrashWorker(flags) => crash::work(&flags),
        Task::Peers(flags) => peers::run(&flags),
        Task::Peer(flags) => peers::run_member(&flags),
        #[cfg(any(feature = "kafka", feature = "rocketmq"))]
        Task::Copier(flags) => peers::run_copier(&flags),
    })
}
