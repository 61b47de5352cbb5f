//! `keylane blocked` and `keylane unblock`.

use clap::{ArgGroup, Args, ValueEnum};
use keylane_cli::{Failure, Result};
use serde_json::{Value, json};

use super::cell::{cut, duration, text, words};
use super::change::{Change, ChangeFlags, Route};
use super::client::Refusal;
use super::members::{Group, GroupFlags, Member, in_parallel, queue_order};
use super::name::{self, KeyFlags, TenantFlags};
use crate::output::note;
use crate::table::{hex, print_json, print_table};
use crate::value;

/// The largest page that the API returns.
const PAGE: usize = 1_000;

#[derive(Debug, Args)]
pub(crate) struct ListFlags {
    #[command(flatten)]
    key: KeyFlags,
    #[command(flatten)]
    tenant: TenantFlags,
    /// Selects this partition, such as orders/2
    #[arg(long)]
    partition: Option<String>,
    /// The most keys to list, by partition and offset
    #[arg(long, default_value = "100", value_parser = value::count)]
    limit: u32,
    #[command(flatten)]
    group: GroupFlags,
}

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("message").args(["key", "key_hex", "offset"]).required(true))]
pub(crate) struct UnblockFlags {
    /// What to do with the message
    action: Action,
    #[command(flatten)]
    key: KeyFlags,
    /// The message's partition, such as orders/2
    #[arg(long)]
    partition: Option<String>,
    /// Selects the message at this offset, if it still blocks its key
    #[arg(long, requires = "partition")]
    offset: Option<u64>,
    #[command(flatten)]
    change: ChangeFlags,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Action {
    /// Ends its backoff
    Retry,
    /// Drops it
    Skip,
    /// Sends it to the dead-letter topic
    DeadLetter,
}

struct Search<'a> {
    key: &'a KeyFlags,
    tenant_hex: Option<String>,
    partition: Option<&'a str>,
    /// A member is asked for no further page once it has this many matches.
    enough: usize,
}

/// Blocked keys by partition and offset, and whether every member that was asked responded.
type Found<'a> = (Vec<(&'a Member, Value)>, bool);

pub(super) fn list(flags: &ListFlags, json: bool) -> Result {
    let (group, limit) = (flags.group.connect()?, flags.limit as usize);
    let (key, tenant_hex, partition) = (&flags.key, flags.tenant.hex(), flags.partition.as_deref());
    let search = Search { key, tenant_hex, partition, enough: limit.saturating_add(1) };
    let (found, is_complete) = search.run(&group)?;
    let with_address = |(member, mut entry): (&Member, Value)| {
        entry["address"] = member.address.to_string().into();
        entry
    };
    let mut found: Vec<_> = found.into_iter().map(with_address).collect();
    found.extend(search.orphaned(&group));
    let summary = match found.len() {
        count if count > limit => format!("more than {limit}; select some, or raise --limit"),
        count => count.to_string(),
    };
    found.truncate(limit);
    if json {
        print_json(found)?;
    } else {
        print_table(
            [
                "KEY",
                "TENANT",
                "PARTITION",
                "OFFSET",
                "STATE",
                "FOR",
                "WAITING",
                "ATTEMPTS",
                "ERROR",
                "TENANT-HEX",
                "KEY-HEX",
            ],
            &["TENANT", "TENANT-HEX", "KEY-HEX"],
            found.iter().map(cells),
        )?;
    }
    note(&format!("blocked keys: {summary}"));
    match (is_complete, partition) {
        (false, _) => Err(Failure::Check("the list is incomplete".to_owned())),
        (true, Some(_)) => Ok(()),
        (true, None) => group.require_owners(&group.unowned(), "the list is incomplete"),
    }
}

fn cells(entry: &Value) -> [String; 11] {
    [
        name::cell(&entry["key"]),
        name::cell(&entry["tenant"]),
        text(&entry["queue"]),
        text(&entry["offset"]),
        words(&entry["state"]),
        duration(&entry["age"]),
        text(&entry["waiting"]),
        text(&entry["attempts"]),
        cut(&entry["error"], 200),
        name::hex_cell(entry, "tenant"),
        name::hex_cell(entry, "key"),
    ]
}

pub(super) fn unblock(flags: &UnblockFlags, json: bool) -> Result {
    let group = flags.change.connect()?;
    let (key, partition) = (&flags.key, flags.partition.as_deref());
    let (found, is_complete) = match partition.zip(flags.offset) {
        Some((partition, offset)) => {
            let (owner, partition) = group.owner(partition)?;
            (vec![(owner, json!({"queue": partition["queue"], "offset": offset}))], true)
        }
        None => Search { key, tenant_hex: None, partition, enough: usize::MAX }.run(&group)?,
    };
    let action = match flags.action {
        Action::Retry => "retry",
        Action::Skip => "skip",
        Action::DeadLetter => "dead_letter",
    };
    let changes = found.iter().map(|(member, entry)| {
        let (queue, offset) = (&entry["queue"], &entry["offset"]);
        let what = format!("{} {} offset {offset}", action.replace('_', "-"), text(queue));
        Change::new(member, what, json!({"queue": queue, "offset": offset, "action": action}))
    });
    let route = Route { path: "unblock", needless: None, volatile: None };
    flags.change.send(&group, route, &changes.collect::<Vec<_>>(), json)?;
    let elsewhere = "the key may be blocked there";
    if partition.is_none() {
        group.require_all(elsewhere)?;
    }
    match (is_complete, found.is_empty()) {
        (false, _) => Err(Failure::Check(format!("a member did not respond; {elsewhere}"))),
        (true, true) => {
            group.require_owners(&group.unowned(), elsewhere)?;
            Err(Failure::Check("that key is not blocked".to_owned()))
        }
        (true, false) => Ok(()),
    }
}

impl Search<'_> {
    /// The matching keys that former owners have reported.
    fn orphaned(&self, group: &Group) -> Vec<Value> {
        let key_hex = self.key.key.as_ref().map(|key| hex(key.as_bytes()));
        let key_hex = key_hex.or_else(|| self.key.key_hex.clone());
        let is_selected = |entry: &&Value| {
            self.partition.is_none()
                && key_hex.as_ref().is_none_or(|it| entry["key_hex"] == *it)
                && self.tenant_hex.as_ref().is_none_or(|it| entry["tenant_hex"] == *it)
        };
        let all = group.shared.iter().flat_map(|shared| shared.orphaned_keys());
        let mut found: Vec<_> = all.filter(is_selected).cloned().collect();
        found.iter_mut().for_each(|entry| entry["state"] = "no_owner".into());
        found
    }

    fn run<'a>(&self, group: &'a Group) -> Result<Found<'a>> {
        let mut query = vec![("limit", self.enough.min(PAGE).to_string())];
        query.extend(self.key.key.clone().map(|key| ("key", key)));
        query.extend(self.key.key_hex.clone().map(|hex| ("key_hex", hex)));
        let members = match self.partition.map(|name| group.owner(name)).transpose()? {
            None => group.members.iter().collect(),
            Some((owner, partition)) => {
                query.push(("queue", partition["queue"].as_str().unwrap_or_default().to_owned()));
                vec![owner]
            }
        };
        if self.tenant_hex.is_some() {
            query[0].1 = PAGE.to_string();
        }
        let results = in_parallel(&members, |member| self.pages(group, member, &query));
        let (mut found, mut is_complete) = (Vec::new(), true);
        for (member, result) in members.into_iter().zip(results) {
            match result {
                Ok(entries) => found.extend(entries.into_iter().map(|entry| (member, entry))),
                Err(refusal) => {
                    note(&format!("no blocked keys from {}: {refusal}", member.address));
                    is_complete = false;
                }
            }
        }
        found.sort_by(|(_, a), (_, b)| queue_order(a).cmp(&queue_order(b)));
        Ok((found, is_complete))
    }

    fn pages(
        &self,
        group: &Group,
        member: &Member,
        query: &[(&str, String)],
    ) -> std::result::Result<Vec<Value>, Refusal> {
        let (mut found, mut after) = (Vec::new(), Vec::new());
        loop {
            let page = group.client.get(&member.address, "blocked", &[query, &after].concat())?;
            let page = page.as_array().filter(|page| page.iter().all(Value::is_object));
            let page = page.ok_or_else(Refusal::unexpected)?;
            let is_selected = |entry: &&Value| {
                self.tenant_hex.as_ref().is_none_or(|it| entry["tenant_hex"] == *it)
            };
            found.extend(page.iter().filter(is_selected).cloned());
            let Some(last) = page.get(PAGE - 1).filter(|_| found.len() < self.enough) else {
                return Ok(found);
            };
            let queue = last["queue"].as_str().unwrap_or_default().to_owned();
            after = vec![("after_queue", queue), ("after_offset", last["offset"].to_string())];
        }
    }
}
