//! `keylane seek`.

use clap::Args;
use keylane_cli::{Failure, Result};
use keylane_service::operator::{Command, Reply, Seek, SeekPlan, SeekTarget};
use serde_json::json;

use super::cell::{joined, optional, text, time};
use super::change::{Change, ChangeFlags};
use crate::output::print;
use crate::table::print_json;
use crate::value;

#[derive(Debug, Args)]
pub(crate) struct Flags {
    /// The partition, such as orders/2
    #[arg(long)]
    partition: String,
    /// earliest, latest, an offset, a time such as 2026-03-01T14:30Z, or an age such as 2h
    #[arg(long, value_name = "POSITION", value_parser = position)]
    to: SeekTarget,
    #[command(flatten)]
    skipping: SkipFlags,
    #[command(flatten)]
    change: ChangeFlags,
}

/// Whether a partition may move forward, which drops its unfinished messages.
#[derive(Debug, Args)]
pub(super) struct SkipFlags {
    /// Lets a time or an age move forward, which drops unfinished messages
    #[arg(long, conflicts_with = "no_skip")]
    skip: bool,
    /// Refuses to move forward, also to an offset
    #[arg(long)]
    no_skip: bool,
}

impl SkipFlags {
    /// Returns whether moving forward is forbidden, or `None` if neither option is given.
    pub(super) fn no_skip(&self) -> Option<bool> {
        (self.skip || self.no_skip).then_some(self.no_skip)
    }

    /// Returns the end of the error for a move that would skip messages.
    pub(super) fn advice(&self) -> &'static str {
        if self.no_skip {
            ""
        } else {
            "; name an earlier position, or add --skip to drop those messages"
        }
    }
}

pub(super) fn position(text: &str) -> std::result::Result<SeekTarget, &'static str> {
    match (text, text.parse(), value::time_ms(text)) {
        ("earliest", ..) => Ok(SeekTarget::Earliest),
        ("latest" | "end", ..) => Ok(SeekTarget::Latest),
        (_, Ok(offset), _) => Ok(SeekTarget::Offset(offset)),
        (.., Ok(time_ms)) => Ok(SeekTarget::TimestampMs(time_ms)),
        _ => Err("expected earliest, latest, an offset, a time (2026-03-01T14:30Z) or an age (2h)"),
    }
}

pub(super) fn run(flags: &Flags, json: bool) -> Result {
    let group = flags.change.connect()?;
    let (member, partition) = group.owner(&flags.partition)?;
    let (queue, address) = (&partition.queue, &member.address);
    // Always state the default for a time: members of 0.1 do not have it, and the time is replaced
    // by its offset below.
    let no_skip = flags.skipping.no_skip().or(flags.to.forbids_skipping(None).then_some(true));
    let seek = |to, dry_run| Command::Seek(Seek { queue: queue.clone(), to, dry_run, no_skip });
    let plan = match group.client.send(address, &seek(flags.to, true)) {
        Ok(Reply::Plan(plan)) => plan,
        Ok(_) => unreachable!("the reply to a dry run is a plan"),
        Err(refusal) => {
            let may_skip = refusal.is("would_skip") || refusal.is("unknown_target");
            let advice = if may_skip { flags.skipping.advice() } else { "" };
            return Err(Failure::Check(format!("{address}: seek {queue}: {refusal}{advice}")));
        }
    };
    let what = describe(&plan, flags.to);
    if !flags.change.dry_run {
        // Seek to the offset that the dry run resolved, so that the printed offset is the one
        // applied.
        let to =
            plan.to.filter(|_| flags.to != SeekTarget::Latest).map_or(flags.to, SeekTarget::Offset);
        let change =
            Change { to: address, what, command: seek(to, false), facts: json!({"plan": plan}) };
        return flags.change.send(&group, &[change], json);
    }
    match json {
        true => {
            print_json([joined(plan, json!({"address": address.to_string(), "dry_run": true}))])
        }
        false => print([format!("{address}: dry run: would {what}")]),
    }
}

fn describe(plan: &SeekPlan, to: SeekTarget) -> String {
    let target = match plan.to.map_or(to, SeekTarget::Offset) {
        SeekTarget::Offset(offset) => offset.to_string(),
        SeekTarget::TimestampMs(time_ms) => format!("the first message since {}", time(time_ms)),
        SeekTarget::Earliest => "the earliest offset".to_owned(),
        SeekTarget::Latest => "the latest offset".to_owned(),
    };
    let effect = match (plan.skipped, plan.replayed) {
        (Some(skipped @ 1..), _) => {
            let unfinished = plan.skipped_unfinished.unwrap_or(skipped);
            format!("skips {skipped} offsets, with up to {unfinished} unfinished messages")
        }
        (_, Some(replayed)) => format!("replays {replayed} offsets"),
        _ => "that offset is unknown, and may skip unfinished messages".to_owned(),
    };
    let (queue, from, end) = (text(&plan.queue), plan.from, optional(plan.end));
    format!("move {queue} from {from} to {target} ({effect}; the end is {end})")
}
