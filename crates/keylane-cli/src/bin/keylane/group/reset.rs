//! `keylane reset`: moves the committed offsets of a group that has no members.

use std::time::Duration;

use clap::Args;
use keylane_cli::{Failure, Result};
use keylane_service::operator::{self, SeekTarget, split_queue};
use keylane_source::{Position, QueueId, SeekTo, TopicClient, Watermark};
use serde::Serialize;
use serde_json::json;

use super::broker::{Broker, BrokerFlags, unknown_group};
use super::cell::{optional, text};
use super::seek::SkipFlags;
use crate::output::note;
use crate::table::{print_json, print_table};

const STATE_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Args)]
pub(crate) struct Flags {
    /// The topic [default: that of --partition or --config]
    #[arg(long)]
    topic: Option<String>,
    /// The group's state topic, which must then know the group
    #[arg(long, value_name = "TOPIC")]
    state_topic: Option<String>,
    /// One partition, such as orders/2 [default: all of the topic]
    #[arg(long)]
    partition: Option<String>,
    /// earliest, latest, an offset, a time such as 2026-03-01T14:30Z, or an age such as 2h
    #[arg(long, value_name = "POSITION", value_parser = super::seek::position)]
    to: SeekTarget,
    #[command(flatten)]
    skipping: SkipFlags,
    /// Shows the offsets, and changes nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    broker: BrokerFlags,
}

struct Move {
    queue: QueueId,
    committed: Option<Watermark>,
    /// The committed offset, or the queue's first offset if that is higher or nothing is committed.
    from: u64,
    to: Position,
    end: Position,
}

pub(super) fn run(flags: &Flags, json: bool) -> Result {
    let broker = flags.broker.read()?;
    // RocketMQ 4 reports the offset 0 for an unknown group, so the offsets do not reveal a mistyped
    // group name. Look for the name in the state topic instead.
    let needs_topic = broker.is_rocketmq && !broker.may_be_new;
    let configured = crate::process::get("state_topic").ok().flatten().filter(|_| needs_topic);
    if let Some(topic) = &flags.state_topic.clone().or(configured) {
        broker.read_state(topic, STATE_TIMEOUT)?;
    }
    let mut client = broker.connection.open()?;
    let moves = plan(flags, &broker, &mut *client)?;
    if let Some(Move { queue, from, to, .. }) = forbidden(&moves, flags, broker.may_be_new) {
        return Err(Failure::Check(format!(
            "{queue} would move forward from {from} to {to}; nothing was changed{}",
            flags.skipping.advice()
        )));
    }
    if !flags.dry_run {
        commit(&moves, &broker, &mut *client)?;
    }
    let rows = moves.iter().map(|it| it.row(flags.dry_run));
    if json {
        return print_json(rows.map(|row| json!(row)));
    }
    let cells = |it: Row| {
        [
            text(it.queue),
            optional(it.committed),
            text(it.to),
            text(it.end),
            text(it.skipped),
            text(it.replayed),
        ]
    };
    let header = ["PARTITION", "FROM", "TO", "END", "SKIPS", "REPLAYS"];
    print_table(header, &[], rows.map(cells))?;
    note(if flags.dry_run { "dry run: nothing was changed" } else { "the offsets are committed" });
    Ok(())
}

/// Returns a move that would skip messages without the operator's consent.
fn forbidden<'a>(moves: &'a [Move], flags: &Flags, may_be_new: bool) -> Option<&'a Move> {
    // For a group that has never run, a time only chooses where it starts.
    let is_start = may_be_new && moves.iter().all(|planned| planned.committed.is_none());
    let no_skip = flags.skipping.no_skip().or(is_start.then_some(false));
    let forward = moves.iter().find(|planned| planned.to.get() > planned.from)?;
    flags.to.forbids_skipping(no_skip).then_some(forward)
}

fn plan(flags: &Flags, broker: &Broker, client: &mut dyn TopicClient) -> Result<Vec<Move>> {
    let of_partition =
        flags.partition.as_deref().and_then(split_queue).and_then(|it| it.0.split('@').next());
    let topic = flags
        .topic
        .clone()
        .or(of_partition.map(str::to_owned))
        .map_or_else(crate::process::topic, Ok)?;
    let mut found = client.queues(&topic)?;
    let all: Vec<_> = found.iter().map(|(queue, _)| *queue).collect();
    if !broker.may_be_new && client.committed(&broker.group, &all)?.iter().all(Option::is_none) {
        return Err(unknown_group(format!("group {:?} has no offset in {topic}", broker.group)));
    }
    if let Some(name) = &flags.partition {
        found.retain(|(queue, _)| queue.to_string() == *name || name.parse() == Ok(queue.index()));
        if found.len() != 1 {
            let text = format!("{} partitions are called {name}; name one in full", found.len());
            return Err(Failure::Usage(text));
        }
    }
    let target = match flags.to {
        SeekTarget::Offset(_) if found.len() > 1 => {
            return Err(Failure::Usage("an offset needs --partition".to_owned()));
        }
        SeekTarget::Offset(offset) => SeekTo::Position(
            Position::new(offset)
                .ok_or_else(|| Failure::Usage("the offset is too large".into()))?,
        ),
        SeekTarget::TimestampMs(time_ms) => SeekTo::TimestampMs(time_ms),
        SeekTarget::Latest => SeekTo::Latest,
        SeekTarget::Earliest => SeekTo::Earliest,
    };
    let queues: Vec<_> = found.iter().map(|(queue, _)| *queue).collect();
    let committed = client.committed(&broker.group, &queues)?;
    let mut moves = Vec::new();
    for ((queue, range), committed) in found.into_iter().zip(committed) {
        let to = client.locate(queue, target)?;
        if matches!(target, SeekTo::Position(_)) && !(range.start..=range.end).contains(&to) {
            let text = format!("{queue} has the offsets {} to {}", range.start, range.end);
            return Err(Failure::Check(text));
        }
        let from = committed.map_or(0, Watermark::get).max(range.start.get());
        moves.push(Move { queue, committed, from, to, end: range.end.max(to) });
    }
    Ok(moves)
}

fn commit(moves: &[Move], broker: &Broker, client: &mut dyn TopicClient) -> Result {
    let advice = "stop all members first, or use `keylane seek`";
    let queues: Vec<_> = moves.iter().map(|it| it.queue).collect();
    // Check for active members only on RocketMQ. Kafka itself refuses the commit while the group
    // has members.
    if broker.is_rocketmq {
        for one_broker in queues.chunk_by(|one, next| one.broker() == next.broker()) {
            if !client.members(&broker.group, one_broker[0])?.is_empty() {
                return Err(Failure::Check(format!("the group has members; {advice}")));
            }
        }
        operator::withdraw(client, &broker.group, &queues)?;
    }
    let offsets: Vec<_> = moves.iter().map(|it| (it.queue, Watermark::from(it.to))).collect();
    client.commit(&broker.group, &offsets).map_err(|error| {
        let partly = "some offsets may be stored, which --dry-run shows";
        Failure::Check(format!("{error}; if the group has members, {advice}; {partly}"))
    })?;
    // Read the offsets back: RocketMQ 5 acknowledges a commit but ignores it while a broker-side
    // reset is waiting for the next pull.
    let stored = client.committed(&broker.group, &queues)?;
    match offsets.iter().zip(stored).find(|((_, wanted), stored)| *stored != Some(*wanted)) {
        Some(((queue, _), _)) => Err(Failure::Check(format!(
            "the broker has not kept the offset of {queue}; if another tool has reset the group, \
             correct it with that tool"
        ))),
        None => Ok(()),
    }
}

#[derive(Serialize)]
struct Row {
    queue: String,
    committed: Option<u64>,
    to: u64,
    end: u64,
    skipped: u64,
    replayed: u64,
    dry_run: bool,
}

impl Move {
    fn row(&self, dry_run: bool) -> Row {
        Row {
            queue: self.queue.to_string(),
            committed: self.committed.map(Watermark::get),
            to: self.to.get(),
            end: self.end.get(),
            skipped: self.to.get().saturating_sub(self.from),
            replayed: self.from.saturating_sub(self.to.get()),
            dry_run,
        }
    }
}
