//! `cargo xtask log check|repair|upgrade FOLDER`: the command line of [`keylane_log::admin`].

use std::path::PathBuf;

use clap::{Args, Subcommand};
use keylane_log::Options;
use keylane_log::admin::{self, RepairMode};

use crate::outcome::{EXIT_STATUS, Ended, Failure, say};

/// Checks, repairs or upgrades an embedded log that no process has open
#[derive(Debug, Args)]
#[command(after_help = EXIT_STATUS)]
pub(crate) struct LogFlags {
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// Lists damaged files and unreadable offsets; exit status 1 if there are any
    Check {
        /// The log's folder
        folder: PathBuf,
    },
    /// Quarantines unusable bytes, and lets consumers skip lost records
    Repair {
        /// The log's folder
        folder: PathBuf,
        /// Prints what a repair would do, and changes nothing
        #[arg(long)]
        dry_run: bool,
    },
    /// Migrates a log to the current format, and keeps the old files in a subfolder
    Upgrade {
        /// The log's folder
        folder: PathBuf,
        /// Migrates what is intact if the log is damaged
        #[arg(long)]
        repair: bool,
    },
}

/// The task.
pub(crate) fn run(LogFlags { action }: &LogFlags) -> Ended {
    let report = match action {
        Action::Check { folder } => admin::check(folder),
        Action::Repair { folder, dry_run: true } => admin::repair(folder, RepairMode::DryRun),
        Action::Repair { folder, dry_run: false } => admin::repair(folder, RepairMode::Apply),
        Action::Upgrade { folder, repair: false } => admin::upgrade(folder),
        Action::Upgrade { folder, repair: true } => {
            let log = Options::new().existing_only(true).repair(true).open(folder);
            log.map(|log| log.recovery().cloned().unwrap_or_default())
        }
    };
    let report = report.map_err(|error| {
        #[cfg(not(feature = "upgrade"))]
        if error.is_other_format() && matches!(action, Action::Upgrade { .. }) {
            return crate::again::with("upgrade");
        }
        match error.is_damaged() {
            true => Failure::Broken(error.to_string()),
            false => Failure::Other(error.to_string()),
        }
    })?;
    if matches!(action, Action::Upgrade { .. }) && report.is_clean() {
        say("the log already has the current format");
        return Ok(());
    }
    say(&report.to_string());
    match action {
        Action::Check { folder } if !report.is_clean() => Err(Failure::Broken(format!(
            "`cargo xtask log repair {}` recovers what is intact",
            folder.display()
        ))),
        _ => Ok(()),
    }
}
