//! The commands that operate a group, through its members' admin APIs or through its broker.

mod address;
mod blocked;
mod broker;
mod budget;
mod cell;
mod change;
mod client;
mod holds;
mod limit;
mod members;
mod name;
mod pause;
mod reset;
mod rules;
mod seek;
mod shared;
mod status;
mod unowned;

use clap::Subcommand;
use keylane_cli::Result;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Shows a group's members, problems, tenants and rules
    Status(status::Flags),
    /// Lists the keys that make no progress
    Blocked(blocked::ListFlags),
    /// Retries, skips or dead-letters the message that blocks a key
    Unblock(blocked::UnblockFlags),
    /// Pauses, limits, skips or dead-letters a key or a tenant on every member
    #[command(subcommand)]
    Rules(rules::Command),
    /// Pauses a partition, a tenant, a key or all members
    Pause(pause::Flags),
    /// Ends a pause
    Resume(pause::Flags),
    /// Ends the holds that a handler or a Retry-After header has started
    Release(holds::Flags),
    /// Dead-letters the invalid messages that wait because the dead-letter budget is used up
    LiftBudget(budget::Flags),
    /// Continues a partition at another offset
    Seek(seek::Flags),
    /// Moves the committed offsets of a stopped group
    Reset(reset::Flags),
    /// Changes a limit of every member, or of the group as a whole
    Limit(limit::Flags),
    /// Confirms that the rules which the state topic has lost are restored, and ends that problem
    Acknowledge(change::ChangeFlags),
}

pub(crate) fn run(command: &Command, json: bool) -> Result {
    match command {
        Command::Status(flags) => status::run(flags, json),
        Command::Blocked(flags) => blocked::list(flags, json),
        Command::Unblock(flags) => blocked::unblock(flags, json),
        Command::Rules(command) => rules::run(command, json),
        Command::Pause(flags) => pause::pause(flags, json),
        Command::Resume(flags) => pause::resume(flags, json),
        Command::Release(flags) => holds::release(flags, json),
        Command::LiftBudget(flags) => budget::lift(flags, json),
        Command::Seek(flags) => seek::run(flags, json),
        Command::Reset(flags) => reset::run(flags, json),
        Command::Limit(flags) => limit::run(flags, json),
        Command::Acknowledge(flags) => shared::acknowledge(flags, json),
    }
}
