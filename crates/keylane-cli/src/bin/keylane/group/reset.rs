//! `keylane reset`: moves the committed offsets of a group that has no members.

use clap::Args;
use keylane_cli::{Failure, Result};
use keylane_service::operator;
use keylane_source::{Position, QueueId, SeekTo, TopicClient, Watermark};
use serde_json::{Value, json};

use super::broker::{Broker, BrokerFlags};
use super::cell::text;
use crate::output::note;
use crate::table::{print_json, print_table};

#[derive(Debug, Args)]
pub(crate) struct Flags {
    /// The topic
    #[arg(long)]
    topic: String,
    /// One partition, such as orders/2 [default: all of the topic]
    #[arg(long)]
    partition: Option<String>,
    /// earliest, latest, an offset, a time such as 2026-03-01T14:30Z, or an age such as 2h
    #[arg(long, value_name = "POSITION", value_parser = super::partitions::position)]
    to: Value,
    /// Refuses to move forward, which drops unfinished messages. A time can lie ahead of a stuck key
    #[arg(long)]
    no_skip: bool,
    /// Shows the offsets, and changes nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    broker: BrokerFlags,
}

struct Move {
    queue: QueueId,
    committed: Option<Watermark>,
    /// The committed offset, or without one, the first.
    from: u64,
    to: Position,
    end: Position,
}

pub(super) fn run(flags: &Flags, json: bool) -> Result {
    let missing = || Failure::Usage("name the group with --group, and its broker".to_owned());
    let broker = flags.broker.read()?.ok_or_else(missing)?;
    let mut client = broker.connection.open()?;
    let moves = plan(flags, &broker, &mut *client)?;
    if let Some(it) = moves.iter().find(|it| flags.no_skip && it.to.get() > it.from) {
        let (queue, from, to) = (it.queue, it.from, it.to);
        let text = format!("{queue} would move forward from {from} to {to}; nothing was changed");
        return Err(Failure::Check(text));
    }
    if !flags.dry_run {
        commit(&moves, &broker, &mut *client)?;
    }
    let rows = moves.iter().map(|it| it.to_json(flags.dry_run));
    if json {
        return print_json(rows);
    }
    let fields = ["queue", "committed", "to", "end", "skipped", "replayed"];
    let header = ["PARTITION", "FROM", "TO", "END", "SKIPS", "REPLAYS"];
    print_table(header, &[], rows.map(|row| fields.map(|name| text(&row[name]))))?;
    note(if flags.dry_run { "dry run: nothing was changed" } else { "the offsets are committed" });
    Ok(())
}

fn plan(flags: &Flags, broker: &Broker, client: &mut dyn TopicClient) -> Result<Vec<Move>> {
    let mut found = client.queues(&flags.topic)?;
    if let Some(name) = &flags.partition {
        found.retain(|(queue, _)| queue.to_string() == *name || name.parse() == Ok(queue.index()));
        if found.len() != 1 {
            let text = format!("{} partitions are called {name}; name one in full", found.len());
            return Err(Failure::Usage(text));
        }
    }
    let target = match (flags.to["offset"].as_u64(), flags.to["timestamp_ms"].as_i64()) {
        (Some(_), _) if found.len() > 1 => {
            return Err(Failure::Usage("an offset needs --partition".to_owned()));
        }
        (Some(offset), _) => SeekTo::Position(
            Position::new(offset)
                .ok_or_else(|| Failure::Usage("the offset is too large".into()))?,
        ),
        (None, Some(time_ms)) => SeekTo::TimestampMs(time_ms),
        (None, None) if flags.to == "latest" => SeekTo::Latest,
        (None, None) => SeekTo::Earliest,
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
    // Kafka refuses the commit by itself.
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
    // RocketMQ 5 confirms a commit and ignores it while a reset of its own waits for the next pull.
    let stored = client.committed(&broker.group, &queues)?;
    match offsets.iter().zip(stored).find(|((_, wanted), stored)| *stored != Some(*wanted)) {
        Some(((queue, _), _)) => Err(Failure::Check(format!(
            "the broker has not kept the offset of {queue}; if another tool has reset the group, \
             correct it with that tool"
        ))),
        None => Ok(()),
    }
}

impl Move {
    fn to_json(&self, is_dry_run: bool) -> Value {
        json!({
            "queue": self.queue.to_string(),
            "committed": self.committed.map(Watermark::get),
            "to": self.to.get(),
            "end": self.end.get(),
            "skipped": self.to.get().saturating_sub(self.from),
            "replayed": self.from.saturating_sub(self.to.get()),
            "dry_run": is_dry_run,
        })
    }
}
