//! Helpers that the comparisons on both brokers share.

use std::process::Command;

use clap::ValueEnum;
use keylane_harness::workload::Keys;
#[cfg(feature = "rocketmq")]
use keylane_harness::workload::{Sizes, Workload};

use super::{Entry, Setting};
use crate::brokers::{Broker, Place};
use crate::flags::Mode;
use crate::outcome::{Ended, say};

/// Returns the broker address from the environment, or else starts the local broker if necessary.
pub(super) fn address(broker: Broker) -> Ended<String> {
    let variable = format!("KEYLANE_{}", broker.name().to_uppercase());
    if let Ok(address) = std::env::var(variable) {
        return Ok(address);
    }
    let running = Place::usual(broker).up()?;
    say(&running.to_string());
    Ok(running.address)
}

/// Returns the setting's key distribution.
pub(super) fn keys(setting: &Setting) -> Keys {
    match setting.skew {
        0.0 => Keys::uniform(setting.keys.into()),
        skew => Keys::zipf(setting.keys.into(), skew),
    }
}

/// Returns the setting's messages, which are identical for every contestant and round.
#[cfg(feature = "rocketmq")]
pub(super) fn workload(setting: &Setting, topic: &str) -> Workload {
    let workload = Workload::new(1).queues(topic, setting.queues).messages(setting.messages);
    workload.keys(keys(setting)).sizes(Sizes::Fixed(100))
}

/// Returns the command that runs Keylane as a contestant: this program, with the `peer` subcommand.
pub(super) fn keylane(broker: Broker, address: &str, mode: Mode, entry: &Entry<'_>) -> Command {
    // If the path is unknown, the command will fail with this name in its error.
    let program = std::env::current_exe().unwrap_or_else(|_| "xtask".into());
    let Entry { setting, topic, group, within } = entry;
    let mut command = Command::new(program);
    command.args(["peer", broker.name(), "--address", address, "--topic", topic]);
    command.args(["--group", group, "--mode", &mode_name(mode)]);
    for (option, value) in [
        ("--queues", u128::from(setting.queues)),
        ("--messages", setting.messages.into()),
        ("--threads", setting.threads.into()),
        ("--work", setting.work.as_micros()),
        ("--seconds", within.as_secs().into()),
    ] {
        command.arg(option).arg(value.to_string());
    }
    command
}

/// Returns a mode's name on the command line and in the table.
pub(super) fn mode_name(mode: Mode) -> String {
    mode.to_possible_value().map_or_else(String::new, |value| value.get_name().to_owned())
}
