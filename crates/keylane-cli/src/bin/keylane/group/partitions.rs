//! `keylane pause`, `resume` and `seek`.

use clap::{ArgGroup, Args};
use keylane_cli::{Failure, Result};
use serde_json::{Value, json};

use super::cell::text;
use super::change::{Change, ChangeFlags, Route};
use super::members::Group;
use super::shared::NoteFlags;
use crate::output::print;
use crate::table::print_json;
use crate::value;

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("scope").args(["partition", "all"]).required(true))]
pub(crate) struct PauseFlags {
    /// One partition, such as orders/2
    #[arg(long)]
    partition: Option<String>,
    /// Every member as a whole, which is independent of the pauses of single partitions
    #[arg(long)]
    all: bool,
    #[command(flatten)]
    note: NoteFlags,
    #[command(flatten)]
    change: ChangeFlags,
}

#[derive(Debug, Args)]
pub(crate) struct SeekFlags {
    /// The partition, such as orders/2
    #[arg(long)]
    partition: String,
    /// earliest, latest, an offset, a time such as 2026-03-01T14:30Z, or an age such as 2h
    #[arg(long, value_name = "POSITION", value_parser = position)]
    to: Value,
    /// Refuses to move forward, which drops unfinished messages. A time can lie ahead of a stuck key
    #[arg(long)]
    no_skip: bool,
    #[command(flatten)]
    change: ChangeFlags,
}

pub(super) fn position(text: &str) -> std::result::Result<Value, &'static str> {
    match (text, text.parse::<u64>(), value::time_ms(text)) {
        ("earliest" | "latest", ..) => Ok(text.into()),
        (_, Ok(offset), _) => Ok(json!({"offset": offset})),
        (.., Ok(time_ms)) => Ok(json!({"timestamp_ms": time_ms})),
        _ => Err("expected earliest, latest, an offset, a time (2026-03-01T14:30Z) or an age (2h)"),
    }
}

impl PauseFlags {
    /// Stores the change in the state topic, from where it follows a partition to any member.
    fn store(&self, group: &Group, verb: &'static str, json: bool) -> Result {
        let queue = self.partition.as_deref().map(|name| group.queue(name)).transpose()?;
        let what = format!("{verb} {}", queue.as_ref().map_or("the group".to_owned(), text));
        let mut body = json!({"queue": queue});
        self.note.add_to(&mut body, group)?;
        let route = Route { path: verb, needless: None, volatile: None };
        self.change.store(group, route, (what, body), json)
    }

    /// Refuses the options that need a state topic, if there is none.
    fn connect(&self) -> Result<Group> {
        let group = self.change.connect()?;
        self.note.add_to(&mut json!({}), &group).map(|()| group)
    }
}

pub(super) fn pause(flags: &PauseFlags, json: bool) -> Result {
    let group = flags.connect()?;
    if group.shared.is_some() {
        return flags.store(&group, "pause", json);
    }
    let route = |volatile| Route { path: "pause", needless: None, volatile: Some(volatile) };
    let Some(name) = &flags.partition else {
        let change = ("pause the member".to_owned(), json!({}));
        return flags.change.send_to_all(&group, route("until it restarts"), change, json);
    };
    let (member, partition) = group.owner(name)?;
    let queue = &partition["queue"];
    let (what, body) = (format!("pause {}", text(queue)), json!({"queue": queue}));
    let route = route("until it moves to another member or this one restarts");
    flags.change.send(&group, route, &[Change::new(member, what, body)], json)
}

/// A former owner remembers a pause, and would apply it if the partition returned: all are told.
pub(super) fn resume(flags: &PauseFlags, json: bool) -> Result {
    let group = flags.connect()?;
    if group.shared.is_some() {
        return flags.store(&group, "resume", json);
    }
    let change = match &flags.partition {
        None => ("resume the member".to_owned(), json!({})),
        Some(name) => {
            let queue = &group.owner(name)?.1["queue"];
            (format!("resume {}", text(queue)), json!({"queue": queue}))
        }
    };
    let route = Route { path: "resume", needless: Some("not_assigned"), volatile: None };
    flags.change.send_to_all(&group, route, change, json)
}

pub(super) fn seek(flags: &SeekFlags, json: bool) -> Result {
    let group = flags.change.connect()?;
    let (member, partition) = group.owner(&flags.partition)?;
    let (queue, address) = (&partition["queue"], &member.address);
    let request = |to: &Value, dry_run: bool| {
        let mut request = json!({"queue": queue, "to": to, "dry_run": dry_run});
        // An older member refuses the field, so it is sent only if it is needed.
        if flags.no_skip {
            request["no_skip"] = true.into();
        }
        request
    };
    let mut plan = match group.client.post(address, "seek", &request(&flags.to, true)) {
        Ok(reply) if reply.body.is_object() => reply.body,
        Ok(_) => {
            return Err(Failure::Other(format!("{address}: unexpected response to a dry run")));
        }
        Err(it) => return Err(Failure::Check(format!("{address}: seek {}: {it}", text(queue)))),
    };
    let what = describe(&plan, &flags.to);
    if !flags.change.dry_run {
        let route =
            Route { path: "seek", needless: None, volatile: Some("durable once committed") };
        // The offset that is printed is the one that is sought.
        let offset = plan["to"].as_u64().filter(|_| flags.to != "latest");
        let to = offset.map_or(flags.to.clone(), |offset| json!({"offset": offset}));
        let change =
            Change { member, what, body: request(&to, false), facts: json!({"plan": plan}) };
        return flags.change.send(&group, route, &[change], json);
    }
    (plan["address"], plan["dry_run"]) = (address.to_string().into(), true.into());
    match json {
        true => print_json([plan]),
        false => print([format!("{address}: dry run: would {what}")]),
    }
}

fn describe(plan: &Value, to: &Value) -> String {
    let target = match (plan["to"].as_u64(), to["timestamp_ms"].as_i64()) {
        (Some(offset), _) => offset.to_string(),
        (None, Some(time_ms)) => format!("the first message since {}", super::rules::time(time_ms)),
        (None, None) => format!("the {} offset", text(to)),
    };
    let effect = match (plan["skipped"].as_u64(), plan["replayed"].as_u64()) {
        (Some(skipped @ 1..), _) => {
            let unfinished = plan["skipped_unfinished"].as_u64().unwrap_or(skipped);
            format!("skips {skipped} offsets, with up to {unfinished} unfinished messages")
        }
        (_, Some(replayed)) => format!("replays {replayed} offsets"),
        _ => "that offset is unknown, and may skip unfinished messages".to_owned(),
    };
    let [queue, from, end] = ["queue", "from", "end"].map(|name| text(&plan[name]));
    format!("move {queue} from {from} to {target} ({effect}; the end is {end})")
}
