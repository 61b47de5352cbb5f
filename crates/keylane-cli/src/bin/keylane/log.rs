//! `keylane log`.

mod append;

use clap::Subcommand;
use keylane_cli::log::Action;
use keylane_cli::{Failure, Result};
use keylane_log::admin::Report;
use serde_json::{Value, json};

use crate::output::{Progress, print};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Appends lines or CSV rows to a topic
    Append(append::Flags),
    #[command(flatten)]
    Admin(Action),
}

pub(crate) fn run(command: &Command, json: bool) -> Result {
    let action = match command {
        Command::Append(flags) => return append::run(flags, json),
        Command::Admin(action) => action,
    };
    let progress = Progress::start("reading the log");
    let report = action.run().map_err(|error| match action.needs_upgrade_feature(&error) {
        true => Failure::other(
            "this build cannot migrate logs; install it with `--features upgrade`",
            error,
        ),
        false => error.into(),
    })?;
    drop(progress);
    print([if json { to_json(&report).to_string() } else { action.describe(&report) }])?;
    action.verdict(&report)
}

fn to_json(report: &Report) -> Value {
    let lost = report.lost.iter().map(|damage| {
        json!({
            "topic": damage.queue.topic(),
            "partition": damage.queue.index(),
            "from": damage.from.get(),
            "to": damage.to.get(),
            "error": damage.error.to_string(),
        })
    });
    json!({
        "clean": report.is_clean(),
        "applied": report.is_applied,
        "findings": report.findings.iter().map(ToString::to_string).collect::<Value>(),
        "lost": lost.collect::<Value>(),
        "topics": report.totals.map(|totals| totals.topics),
        "records": report.totals.map(|totals| totals.records),
    })
}
