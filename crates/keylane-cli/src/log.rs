//! The command line of [`keylane_log::admin`].

use std::path::PathBuf;

use clap::Subcommand;
use keylane_log::admin::{self, RepairMode, Report};
use keylane_log::{Error, Options};

use crate::Failure;

/// What to do with a log.
#[derive(Debug, Subcommand)]
pub enum Action {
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

impl Action {
    /// Runs the action.
    pub fn run(&self) -> Result<Report, Error> {
        match self {
            Self::Check { folder } => admin::check(folder),
            Self::Repair { folder, dry_run: true } => admin::repair(folder, RepairMode::DryRun),
            Self::Repair { folder, dry_run: false } => admin::repair(folder, RepairMode::Apply),
            Self::Upgrade { folder, repair: false } => admin::upgrade(folder),
            Self::Upgrade { folder, repair: true } => {
                let log = Options::new().existing_only(true).repair(true).open(folder)?;
                Ok(log.recovery().cloned().unwrap_or_default())
            }
        }
    }

    /// Whether a build with the feature `upgrade` might succeed where this one failed.
    pub fn needs_upgrade_feature(&self, error: &Error) -> bool {
        !cfg!(feature = "upgrade")
            && error.is_other_format()
            && matches!(self, Self::Upgrade { .. })
    }

    /// Formats the report as text.
    pub fn describe(&self, report: &Report) -> String {
        match self {
            Self::Upgrade { .. } if report.is_clean() => {
                "the log already has the current format".to_owned()
            }
            _ => report.to_string(),
        }
    }

    /// Fails if a check found damage, and names the repair command of `program`.
    pub fn verdict(&self, report: &Report) -> crate::Result {
        match self {
            Self::Check { folder } if !report.is_clean() => Err(Failure::Check(format!(
                "the log is damaged; `keylane log repair {}` recovers what is intact",
                folder.display()
            ))),
            _ => Ok(()),
        }
    }
}
