//! What a state topic adds to a group: the members that were not named, and one place for changes.

use std::time::Duration;

use clap::Args;
use keylane_cli::{Failure, Result};
use serde_json::{Value, json};

use super::address::Address;
use super::cell::{cut, items, text};
use super::members::{Group, Member};
use super::rules::time;
use super::status::{limit_value, separate};
use crate::table::print_table;
use crate::value;

pub(super) struct Shared {
    /// The response of `GET /group/members`, without its members.
    overview: Value,
    /// Stores changes. It is the topic itself, or a member without its status.
    pub(super) writer: Member,
}

/// What the state topic stores with a change.
#[derive(Debug, Args)]
pub(super) struct NoteFlags {
    /// Why the change is made; needs a state topic
    #[arg(long, value_name = "TEXT")]
    reason: Option<String>,
    /// Removes the change after this time, such as 30m or 24h; needs a state topic
    #[arg(long, value_name = "DURATION", value_parser = value::handler_time)]
    expires_in: Option<Duration>,
}

impl NoteFlags {
    pub(super) fn add_to(&self, body: &mut Value, group: &Group) -> Result {
        if let Some(reason) = &self.reason {
            group.require_shared("--reason")?;
            body["reason"] = reason.clone().into();
        }
        if let Some(duration) = self.expires_in {
            group.require_shared("--expires-in")?;
            body["expires_in"] = duration.as_secs_f64().into();
        }
        Ok(())
    }
}

impl Shared {
    /// Adds the members of the overview that are not among `members` yet.
    pub(super) fn new(mut overview: Value, writer: Address, members: &mut Vec<Member>) -> Self {
        let reports = overview.get_mut("members").map(Value::take).unwrap_or_default();
        let shared = Self { overview, writer: Member { address: writer, status: Value::Null } };
        for report in items(&reports) {
            let id = &report["member"]["id"];
            if id.is_string() && members.iter().all(|it| it.status["member"]["id"] != *id) {
                members.push(shared.member(report.clone()));
            }
        }
        shared
    }

    /// A report has only the ids of the topic's rules.
    fn member(&self, mut status: Value) -> Member {
        let in_force = |rule: &Value| {
            let mut rule = rule.clone();
            rule["spent"] = status["state_topic"]["spent"].get(rule["id"].as_str()?)?.clone();
            Some(rule)
        };
        let stored = self.stored("rules").iter().filter_map(in_force);
        status["rules"] = items(&status["rules"]).iter().cloned().chain(stored).collect();
        let id = status["member"]["id"].as_str().unwrap_or_default().to_owned();
        let label = text(&id.chars().take(8).collect::<String>().into());
        Member { address: Address::Member { label, id }, status }
    }

    /// The topic's `rules`, `limits` or `pauses`.
    pub(super) fn stored(&self, list: &str) -> &[Value] {
        items(&self.overview["state_topic"][list])
    }

    /// The keys that were last reported as blocked in partitions that have no owner now.
    pub(super) fn orphaned_keys(&self) -> &[Value] {
        items(&self.overview["orphaned_keys"])
    }

    /// The topics that the group should be reading.
    pub(super) fn topics(&self) -> Vec<String> {
        items(&self.overview["topics"]).iter().filter_map(|it| Some(it.as_str()?.into())).collect()
    }

    pub(super) fn print_limits_and_pauses(&self) -> Result {
        let row = |what: String, entry: &Value| {
            let [changed, expires, reason] = note_cells(entry);
            [what, changed, expires, reason]
        };
        let limit =
            |it: &Value| row(format!("{} {}", text(&it["name"]), limit_value(&it["value"])), it);
        let pause = |it: &Value| match &it["queue"] {
            Value::Null => row("pause the group".to_owned(), it),
            queue => row(format!("pause {}", text(queue)), it),
        };
        let limits = self.stored("limits").iter().map(limit);
        let rows: Vec<_> = limits.chain(self.stored("pauses").iter().map(pause)).collect();
        separate(&rows)?;
        print_table(["STORED", "CHANGED", "EXPIRES", "REASON"], &["EXPIRES", "REASON"], rows)
    }
}

/// When an entry of the topic was changed, when it expires, and why.
pub(super) fn note_cells(entry: &Value) -> [String; 3] {
    let at = |name: &str| entry[name].as_i64().map_or("-".to_owned(), time);
    [at("changed_ms"), at("expires_ms"), cut(&entry["reason"], 200)]
}

impl Group {
    pub(super) fn require_shared(&self, what: &str) -> Result {
        match self.shared {
            Some(_) => Ok(()),
            None => Err(Failure::Usage(format!(
                "{what} needs a group whose members all have the setting state_topic"
            ))),
        }
    }

    /// The full name of a partition. With a state topic, it need not have an owner.
    pub(super) fn queue(&self, name: &str) -> Result<Value> {
        let failure = match self.owner(name) {
            Ok((_, partition)) => return Ok(partition["queue"].clone()),
            Err(failure) => failure,
        };
        let Some(shared) = &self.shared else { return Err(failure) };
        let is_in = |list: &[Value]| list.iter().any(|it| it["queue"] == name);
        match is_in(shared.stored("pauses")) || is_in(&self.unowned()) {
            true => Ok(json!(name)),
            false => Err(failure),
        }
    }
}
