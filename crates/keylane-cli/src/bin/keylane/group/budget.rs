//! `keylane lift-budget`.

use clap::Args;
use keylane_cli::Result;
use keylane_service::operator::Command;

use super::change::ChangeFlags;

const AFTER_HELP: &str = "\
It applies to the messages that the group's partitions contain now. Each is called again, and is
dead-lettered only if it fails again. Check the error in `keylane status` first: if the handler or
its database is at fault, this dead-letters the whole backlog.";

#[derive(Debug, Args)]
#[command(after_help = AFTER_HELP)]
pub(crate) struct Flags {
    #[command(flatten)]
    change: ChangeFlags,
}

pub(super) fn lift(flags: &Flags, json: bool) -> Result {
    let group = flags.change.connect()?;
    flags.change.send_to_all(&group, "lift the dead-letter budget", &Command::LiftBudget, json)
}
