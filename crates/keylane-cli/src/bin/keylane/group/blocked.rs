//! `keylane blocked` and `keylane unblock`.

use clap::{ArgGroup, Args, ValueEnum};
use keylane_cli::{Failure, Result};
use keylane_service::operator::{
    BlockedKey, Cause, Command, Refusal, Reply, Search, Unblock, Unblocking,
};
use serde_json::json;

use super::cell::{cut, duration, joined, optional, text, words};
use super::change::{Change, ChangeFlags};
use super::members::{Group, GroupFlags, Member, in_parallel};
use super::name::{self, KeyFlags, TenantFlags};
use super::status::separate;
use crate::output::note;
use crate::table::{hex, print_json, print_table};
use crate::value;

/// The maximum number of keys listed per cause, when there are several causes and no filter.
const PER_CAUSE: usize = 10;

#[derive(Debug, Args)]
pub(crate) struct ListFlags {
    #[command(flatten)]
    key: KeyFlags,
    #[command(flatten)]
    tenant: TenantFlags,
    /// Selects this partition, such as orders/2
    #[arg(long)]
    partition: Option<String>,
    /// Selects the keys of one cause, by the id that `status` and `blocked` show
    #[arg(long, value_name = "ID")]
    cause: Option<String>,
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
    #[value(alias = "dead_letter")]
    DeadLetter,
}

#[derive(Clone)]
struct Selection {
    search: Search,
    tenant_hex: Option<String>,
    /// The command stops requesting further pages of a member's blocked keys once this many keys
    /// have matched.
    enough: usize,
}

/// The blocked keys sorted by partition and offset, and whether every queried member responded.
type Found<'a> = (Vec<(&'a Member, BlockedKey)>, bool);

pub(super) fn list(flags: &ListFlags, json: bool) -> Result {
    let (group, limit) = (flags.group.connect()?, flags.limit as usize);
    let search = Search { cause: flags.cause.clone(), ..search(&flags.key, &flags.partition) };
    let selection =
        Selection { search, tenant_hex: flags.tenant.hex(), enough: limit.saturating_add(1) };
    let (mut found, is_complete) = selection.run(&group)?;
    // If the requested key is not blocked itself, show the message that it waits for. Omit that from
    // JSON output, where a script could mistake it for a blocked one and unblock it.
    if found.is_empty() && is_complete && !json {
        found = selection.blockers_in_lane(&group);
        selection.explain(found.iter().map(|(_, key)| key));
    }
    let mut found: Vec<_> =
        found.into_iter().map(|(member, key)| (Some(&member.address), key)).collect();
    found.extend(selection.orphaned(&group).map(|key| (None, key)));
    let summary = match found.len() {
        count if count > limit => format!("more than {limit}; select some, or raise --limit"),
        count => count.to_string(),
    };
    // Without a member's status, a count of zero would be a guess.
    let is_known = !group.members.is_empty() || !found.is_empty();
    found.truncate(limit);
    if json {
        print_json(
            found
                .iter()
                .map(|(at, key)| joined(key, at.map(|at| json!({"address": at.to_string()})))),
        )?;
    } else {
        let keys = found.into_iter().map(|(_, key)| key).collect();
        match selection.is_everything() && causes(&group).len() > 1 {
            true => print_by_cause(&group, &selection, keys)?,
            false => print_keys(&group, &keys, false)?,
        }
    }
    if is_known {
        note(&format!("blocked keys: {summary}"));
    }
    match (is_complete, &flags.partition) {
        (false, _) => Err(Failure::Check("the list is incomplete".to_owned())),
        (true, Some(_)) => Ok(()),
        (true, None) => group.require_owners(&group.unowned(), "the list is incomplete"),
    }
}

/// Prints a few keys per cause, rarest cause first, so that the many keys of an outage do not hide
/// a poison message.
fn print_by_cause(group: &Group, all: &Selection, mut others: Vec<BlockedKey>) -> Result {
    let (causes, mut keys) = (causes(group), Vec::new());
    for cause in causes.iter().rev() {
        let mut own: Vec<_> =
            others.extract_if(.., |it| it.cause.as_ref() == Some(&cause.id)).collect();
        if own.is_empty() {
            let search = Search { cause: Some(cause.id.clone()), ..Search::default() };
            let (found, _) = Selection { search, enough: PER_CAUSE, ..all.clone() }.run(group)?;
            own.extend(found.into_iter().map(|(_, key)| key));
        }
        keys.extend(own.into_iter().take(PER_CAUSE));
    }
    keys.append(&mut others);
    keys.truncate(all.enough - 1);
    print_keys(group, &keys, true)?;
    print_causes(group)?;
    if causes.iter().any(|cause| cause.keys > PER_CAUSE as u64) {
        note(&format!(
            "at most {PER_CAUSE} keys of each cause are listed; --cause ID lists the others"
        ));
    }
    Ok(())
}

fn causes(group: &Group) -> Vec<Cause> {
    Cause::merge(group.members.iter().flat_map(|member| member.status.blocked_by.clone()))
}

pub(super) fn print_causes(group: &Group) -> Result {
    let noun = group.tenant_noun();
    let tenant = noun.to_uppercase();
    let cells = |it: &Cause| {
        [
            text(&it.id),
            text(it.keys),
            text(it.waiting),
            name::cell(&it.tenant),
            words(
                &it.tenant_state
                    .as_ref()
                    .map_or(it.state.clone(), |state| format!("{noun} {state}")),
            ),
            name::cell(&it.key),
            cut(it.error.as_ref(), 200),
        ]
    };
    let causes = causes(group);
    separate(&causes)?;
    let header = ["CAUSE", "BLOCKED-KEYS", "WAITING", &tenant, "STATE", "SUCH-AS", "ERROR"];
    print_table(header, &[&tenant, "ERROR"], causes.iter().map(cells))
}

fn print_keys(group: &Group, keys: &[BlockedKey], has_causes: bool) -> Result {
    let tenant = group.tenant_noun().to_uppercase();
    let cells = |it: &BlockedKey| {
        [
            name::cell(&it.key),
            name::cell(&it.tenant),
            text(&it.queue),
            text(it.offset),
            words(&it.state),
            duration(it.age),
            text(it.waiting),
            text(it.attempts),
            optional(it.cause.as_ref().filter(|_| has_causes)),
            cut(it.error.as_ref(), 200),
            name::hex_cell(&it.tenant, &it.tenant_hex),
            name::hex_cell(&it.key, &it.key_hex),
        ]
    };
    let header = [
        "KEY",
        &tenant,
        "PARTITION",
        "OFFSET",
        "STATE",
        "FOR",
        "WAITING",
        "ATTEMPTS",
        "CAUSE",
        "ERROR",
        "TENANT-HEX",
        "KEY-HEX",
    ];
    print_table(header, &[&tenant, "CAUSE", "TENANT-HEX", "KEY-HEX"], keys.iter().map(cells))
}

pub(super) fn unblock(flags: &UnblockFlags, json: bool) -> Result {
    let group = flags.change.connect()?;
    let (found, is_complete) = match flags.partition.as_ref().zip(flags.offset) {
        Some((partition, offset)) => {
            let (owner, partition) = group.owner(partition)?;
            (
                vec![(
                    owner,
                    BlockedKey { queue: partition.queue.clone(), offset, ..BlockedKey::default() },
                )],
                true,
            )
        }
        None => Selection {
            search: search(&flags.key, &flags.partition),
            tenant_hex: None,
            enough: usize::MAX,
        }
        .run(&group)?,
    };
    let (verb, action) = match flags.action {
        Action::Retry => ("retry", Unblocking::Retry),
        Action::Skip => ("skip", Unblocking::Skip),
        Action::DeadLetter => ("dead-letter", Unblocking::DeadLetter),
    };
    let changes = found.iter().map(|(member, BlockedKey { queue, offset, .. })| {
        let command = Command::Unblock(Unblock { queue: queue.clone(), offset: *offset, action });
        Change::new(&member.address, &format!("{verb} {queue} offset {offset}"), command)
    });
    flags.change.send(&group, &changes.collect::<Vec<_>>(), json)?;
    let elsewhere = "the key may be blocked there";
    if flags.partition.is_none() {
        group.require_all(elsewhere)?;
    }
    match (is_complete, found.is_empty()) {
        (false, _) => Err(Failure::Check(format!("a member did not respond; {elsewhere}"))),
        (true, true) => {
            group.require_owners(&group.unowned(), elsewhere)?;
            let hint = "`keylane blocked --key` shows whether it waits for another key";
            Err(Failure::Check(format!("that key is not blocked; {hint}")))
        }
        (true, false) => Ok(()),
    }
}

fn search(key: &KeyFlags, partition: &Option<String>) -> Search {
    Search {
        key: key.key.clone(),
        key_hex: key.key_hex.clone(),
        queue: partition.clone(),
        ..Search::default()
    }
}

impl Selection {
    fn is_everything(&self) -> bool {
        !self.search.is_filtered() && self.tenant_hex.is_none()
    }

    fn has_tenant(&self, key: &BlockedKey) -> bool {
        self.tenant_hex.is_none() || self.tenant_hex == key.tenant_hex
    }

    /// Returns the matching blocked keys of unowned partitions, as their former owners last
    /// reported them.
    fn orphaned(&self, group: &Group) -> impl Iterator<Item = BlockedKey> {
        let all = group.shared.iter().flat_map(|shared| &shared.orphaned_keys);
        let selected = all.filter(|key| self.search.selects(key) && self.has_tenant(key));
        selected.map(|key| BlockedKey { state: "no_owner".to_owned(), ..key.clone() })
    }

    /// Says why the selected key waits, given the `first` messages that it is ordered with.
    fn explain<'a>(&self, mut first: impl Iterator<Item = &'a BlockedKey>) {
        let by_key = Search { queue: None, cause: None, ..self.search.clone() };
        match first.next() {
            _ if by_key.key.is_none() && by_key.key_hex.is_none() => {}
            None => note("no member shows a message of that key; one may still be at the broker"),
            Some(message) if !by_key.selects(message) => note(
                "that key is ordered together with the listed one, and would wait for it in its partition",
            ),
            Some(message) if message.state == "waiting" => note(
                "that key has not failed; it waits for a worker, or for a limit on the calls or their rate",
            ),
            Some(_) => {}
        }
    }

    /// Returns the first unfinished message that the selected key is ordered with in each partition.
    /// They are for display only: `unblock` must never drop a message of any other key than the
    /// selected key.
    fn blockers_in_lane<'a>(&self, group: &'a Group) -> Vec<(&'a Member, BlockedKey)> {
        let Search { key, key_hex, .. } = &self.search;
        let Some(key) = key_hex.clone().or_else(|| key.as_ref().map(|it| hex(it.as_bytes())))
        else {
            return Vec::new();
        };
        let owner = self.search.queue.as_ref().and_then(|name| group.owner(name).ok());
        let search = Search {
            blocks_hex: Some(key),
            queue: owner.map(|(_, partition)| partition.queue.clone()),
            cause: self.search.cause.clone(),
            ..Search::default()
        };
        let members: Vec<_> = group.members.iter().collect();
        let results = in_parallel(&members, |member| self.pages(group, member, search.clone()));
        let mut found = Vec::new();
        for (member, result) in members.into_iter().zip(results) {
            match result {
                Ok(keys) => found.extend(keys.into_iter().map(|key| (member, key))),
                Err(refusal) => {
                    note(&format!("no blocked keys from {}: {refusal}", member.address))
                }
            }
        }
        found
    }

    fn run<'a>(&self, group: &'a Group) -> Result<Found<'a>> {
        let limit = if self.tenant_hex.is_some() { usize::MAX } else { self.enough };
        let mut search =
            Search { limit: Some(limit.min(Search::LIMIT_MAX)), ..self.search.clone() };
        let members = match self.search.queue.as_ref().map(|name| group.owner(name)).transpose()? {
            None => group.members.iter().collect(),
            Some((owner, partition)) => {
                search.queue = Some(partition.queue.clone());
                vec![owner]
            }
        };
        let results = in_parallel(&members, |member| self.pages(group, member, search.clone()));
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
        found.sort_by(|(_, one), (_, other)| one.place().cmp(&other.place()));
        Ok((found, is_complete))
    }

    fn pages(
        &self,
        group: &Group,
        member: &Member,
        mut search: Search,
    ) -> std::result::Result<Vec<BlockedKey>, Refusal> {
        let mut found = Vec::new();
        loop {
            let Reply::Keys(page) =
                group.client.send(&member.address, &Command::Blocked(search.clone()))?
            else {
                return Err(Refusal::unexpected());
            };
            found.extend(page.iter().filter(|key| self.has_tenant(key)).cloned());
            let Some(last) = page.get(Search::LIMIT_MAX - 1).filter(|_| found.len() < self.enough)
            else {
                return Ok(found);
            };
            (search.after_queue, search.after_offset) =
                (Some(last.queue.clone()), Some(last.offset));
        }
    }
}
