//! The project's tasks: `cargo xtask --help` lists them.
//!
//! The tasks that run the engine are a separate program in `xtask/engine`, so that light tasks such
//! as `tidy` need not compile a database and a plotting library.
#![forbid(unsafe_code)]

// General tasks.
mod broker_task;
mod dist;
mod figures;
mod flags;
mod site;
mod tidy;

// CI and its individual checks.
mod ci;
mod faults;
mod integration;
mod lab;
mod release;
mod releases;
mod report;
mod sim;

use std::process::ExitCode;

use xtask::{engine, folders, outcome};

use crate::flags::{Task, Xtask};

fn main() -> ExitCode {
    outcome::run(|| run(xtask::help::parse::<Xtask>().task))
}

fn run(task: Task) -> outcome::Ended {
    if !matches!(task, Task::Load(_) | Task::Compare(_) | Task::Site | Task::Tidy) {
        xtask::system::require_unix("this task")?;
    }
    match task {
        Task::Load(_) | Task::Compare(_) | Task::Crash(_) | Task::Peers(_) => {
            Err(engine::take_over(""))
        }
        Task::Brokers(flags) => broker_task::run(&flags),
        Task::Figures(flags) => figures::run(&flags),
        Task::Tidy => tidy::run(),
        Task::Site => site::run(),
        Task::Ci(flags) => ci::run(&flags),
        Task::Search(flags) => ci::search(&flags),
        Task::Sim(flags) => sim::run(&flags),
        Task::Faults(flags) => faults::run(&flags),
        Task::Integration(flags) => integration::run(&flags),
        Task::Lab(flags) => lab::run(&flags),
        Task::Dist(flags) => dist::run(&flags),
        Task::Release(flags) => release::run(&flags),
    }
}
