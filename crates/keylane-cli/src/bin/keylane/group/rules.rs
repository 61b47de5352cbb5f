//! `keylane rules`. A change goes to the state topic or to every member, so that it holds wherever
//! a partition moves.

use std::collections::{BTreeMap, BTreeSet};

use clap::{ArgGroup, Args, Subcommand, ValueEnum};
use keylane_cli::{Failure, Result};
use keylane_service::operator::{self, Note, RateSpec, Reply, Rule, RuleStatus};
use serde::Serialize;
use serde_json::json;

use super::cell::{self, text, time};
use super::change::{Change, ChangeFlags};
use super::members::{Group, GroupFlags, in_parallel};
use super::name::{self, KeyFlags, TenantFlags};
use super::shared::NoteFlags;
use crate::output::note;
use crate::table::{print_json, print_table};
use until::Until;

mod until;

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Lists the rules, and how many members have each
    List(ListFlags),
    /// Adds a rule, or replaces the one with the same id; it takes effect when the running call ends
    Add(AddFlags),
    /// Removes a rule
    Remove(RemoveFlags),
}

#[derive(Debug, Args)]
pub(crate) struct ListFlags {
    #[command(flatten)]
    group: GroupFlags,
}

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("target").args(["key", "key_hex", "tenant", "tenant_hex"]).required(true))]
pub(crate) struct AddFlags {
    /// What to do with the messages
    action: Action,
    #[command(flatten)]
    key: KeyFlags,
    #[command(flatten)]
    tenant: TenantFlags,
    /// Covers only this topic; not for limit, or for the pause of a tenant
    #[arg(long)]
    topic: Option<String>,
    /// For limit: messages per second on each member
    #[arg(long, value_parser = super::limit::rate, required_if_eq("action", "limit"))]
    rate: Option<RateSpec>,
    /// For skip and dead-letter: covers the existing messages with a timestamp before `now`, 2h (ago)
    /// or 2026-03-01T14:30Z, or all up to each partition's `end`; +10m also covers new messages
    #[arg(long, value_parser = until::parse, required_if_eq_any([("action", "skip"), ("action", "dead-letter")]))]
    until: Option<Until>,
    /// The rule's name [default: derived from the action and the key or tenant]
    #[arg(long)]
    id: Option<String>,
    #[command(flatten)]
    note: NoteFlags,
    #[command(flatten)]
    change: ChangeFlags,
}

#[derive(Debug, Args)]
pub(crate) struct RemoveFlags {
    /// The rule's id, as `keylane rules list` shows it
    id: String,
    #[command(flatten)]
    change: ChangeFlags,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Action {
    /// Keeps them waiting
    Pause,
    /// Slows them to --rate
    Limit,
    /// Drops them
    Skip,
    /// Sends them to the dead-letter topic, in order
    #[value(alias = "dead_letter")]
    DeadLetter,
}

pub(super) fn run(command: &Command, json: bool) -> Result {
    match command {
        Command::List(flags) => list(&flags.group.connect()?, json),
        Command::Add(flags) => add_from(flags, json),
        Command::Remove(flags) => remove(&flags.change.connect()?, &flags.id, &flags.change, json),
    }
}

fn list(group: &Group, json: bool) -> Result {
    let rules = merged(group);
    note(&format!("rules: {}", rules.len()));
    match json {
        true => print_json(rules.iter().map(|rule| json!(rule)))?,
        false => print_rules(group, &rules)?,
    }
    for member in &group.members {
        if let Some(error) =
            member.status.controls.rules_file.as_ref().and_then(|it| it.error.as_ref())
        {
            note(&format!("{}: the rules file is not applied: {error}", member.address));
        }
    }
    note_warnings(group);
    group.require_all("their rules are unknown")
}

/// Prints the members' warnings about their rules and limits, such as conflicts.
pub(super) fn note_warnings(group: &Group) {
    if group.shared.iter().any(|shared| shared.topic.is_lost) {
        note(
            "warning: the state topic has lost its records; restore the rules and pauses, then run `keylane acknowledge`",
        );
    }
    for member in &group.members {
        for warning in &member.status.controls.warnings {
            note(&format!("{}: warning: {}", member.address, text(warning)));
        }
    }
}

/// A rule and the members that have it. The rule counts as `durable` or `spent` only if all of
/// these members report it as such.
#[derive(Serialize)]
pub(super) struct Merged {
    #[serde(flatten)]
    pub(super) status: RuleStatus,
    members: Vec<String>,
}

/// Returns the rules of the state topic and of all members, without duplicates.
pub(super) fn merged(group: &Group) -> Vec<Merged> {
    let stored =
        group.shared.iter().flat_map(|shared| &shared.topic.rules).map(|rule| (rule, None));
    let applied = group
        .members
        .iter()
        .flat_map(|it| it.status.controls.rules.iter().map(|rule| (rule, Some(&it.address))));
    let mut all = BTreeMap::new();
    for (rule, address) in stored.chain(applied) {
        let new = || Merged { status: rule.clone(), members: Vec::new() };
        let Merged { status, members } =
            all.entry((&rule.id, json!(rule.rule()).to_string())).or_insert_with(new);
        status.durable &= rule.durable;
        status.spent = rule.spent && (status.spent || members.is_empty());
        members.extend(address.map(ToString::to_string));
    }
    all.into_values().collect()
}

pub(super) fn print_rules(group: &Group, rules: &[Merged]) -> Result {
    let cells = |Merged { status, members }: &Merged| {
        let members = format!("{} of {}", members.len(), group.members.len());
        let durable = if status.durable { "yes" } else { "no" };
        let spent = if status.spent { " (spent)" } else { "" };
        let [changed, expires, reason] = cell::stamp(&status.stamp);
        let effect =
            status.rule().map_or_else(|| text(json!(status.other)), |it| describe(&it)) + spent;
        [text(&status.id), members, durable.to_owned(), effect, changed, expires, reason]
    };
    let header = ["RULE", "MEMBERS", "DURABLE", "EFFECT", "CHANGED", "EXPIRES", "REASON"];
    print_table(header, &header[4..], rules.iter().map(cells))
}

fn add_from(flags: &AddFlags, json: bool) -> Result {
    let (action, has_rate, has_end) = match flags.action {
        Action::Pause => (operator::Action::Pause, false, false),
        Action::Limit => (operator::Action::Limit, true, false),
        Action::Skip => (operator::Action::Skip, false, true),
        Action::DeadLetter => (operator::Action::DeadLetter, false, true),
    };
    if flags.rate.is_some() != has_rate || flags.until.is_some() != has_end {
        let text = "--rate is only for limit, and --until only for skip and dead-letter";
        return Err(Failure::Usage(text.to_owned()));
    }
    let group = flags.change.connect()?;
    let until = flags.until.map(|until| until.resolve(&group)).transpose()?;
    let rule = Rule {
        id: flags.id.clone().unwrap_or_default(),
        topic: flags.topic.clone(),
        rate: flags.rate,
        until,
        ..name::rule(&flags.key, &flags.tenant, action)
    };
    add(&group, (rule, flags.note.read(&group)?), &flags.change, json)
}

pub(super) fn add(
    group: &Group,
    (rule, note): (Rule, Note),
    flags: &ChangeFlags,
    json: bool,
) -> Result {
    let checked = preview(group, &rule, flags.dry_run)?;
    let change = |to, matches: Option<u64>, facts| {
        let matches = matches
            .filter(|_| flags.dry_run)
            .map(|count| format!(" (matches {count} fetched messages)"));
        let what = describe(&rule) + &matches.unwrap_or_default();
        Change { to, what, command: operator::Command::AddRule(rule.clone(), note.clone()), facts }
    };
    if let Some(shared) = &group.shared {
        let matches: u64 = checked.iter().flatten().map(|it| it.matches).sum();
        return flags.send(
            group,
            &[change(&shared.writer, Some(matches), json!({"matches": matches}))],
            json,
        );
    }
    let changes = group.members.iter().zip(checked).map(|(member, checked)| {
        let (matches, warnings) = checked.map(|it| (it.matches, it.warnings)).unzip();
        change(&member.address, matches, json!({"matches": matches, "warnings": warnings}))
    });
    flags.send(group, &changes.collect::<Vec<_>>(), json)?;
    group.require_all("repeat the command when they are back")
}

/// Asks each member which messages the rule would match, and prints the members' warnings.
fn preview(group: &Group, rule: &Rule, is_dry_run: bool) -> Result<Vec<Option<operator::Checked>>> {
    let check = operator::Command::CheckRule(rule.clone());
    let replies = in_parallel(&group.members, |it| match group.client.send(&it.address, &check) {
        Ok(Reply::Checked(checked)) => Ok(Some(checked)),
        Err(refusal) if (is_dry_run || group.shared.is_some()) && refusal.is("invalid") => {
            Err(Failure::Check(format!("{}: {refusal}", it.address)))
        }
        Err(refusal) if is_dry_run => {
            note(&format!("warning: {} has not checked the rule: {refusal}", it.address));
            Ok(None)
        }
        // Any other error is reported when the rule is added.
        _ => Ok(None),
    });
    let all = replies.into_iter().collect::<Result<Vec<_>>>()?;
    let warnings: BTreeSet<_> = all.iter().flatten().flat_map(|it| &it.warnings).collect();
    warnings.iter().for_each(|warning| note(&format!("warning: {warning}")));
    let is_unmatched = all.iter().all(|it| it.as_ref().is_some_and(|it| it.matches == 0));
    if is_unmatched && group.missing.is_empty() && !all.is_empty() {
        note(
            "warning: the rule matches no fetched, unfinished message; if you expected some, check its spelling",
        );
    }
    Ok(all)
}

pub(super) fn remove(group: &Group, id: &str, flags: &ChangeFlags, json: bool) -> Result {
    let found: Vec<_> = merged(group).into_iter().filter(|rule| rule.status.id == id).collect();
    if flags.dry_run && found.is_empty() {
        return Err(Failure::Check(format!("no member has a rule {id:?}")));
    }
    let (what, command) = (
        format!("remove rule {id}"),
        operator::Command::RemoveRule(id.to_owned(), Note::default()),
    );
    match found.is_empty() || found.iter().any(|rule| rule.status.stamp.is_some()) {
        true => flags.store(group, &what, command, json),
        false => flags.send_to_all(group, &what, &command, json),
    }
}

fn describe(rule: &Rule) -> String {
    let mut words = vec![text(match rule.action {
        operator::Action::Pause => "pause",
        operator::Action::Limit => "limit",
        operator::Action::Skip => "skip",
        operator::Action::DeadLetter => "dead-letter",
    })];
    let names = [
        ("key", &rule.key),
        ("key-hex", &rule.key_hex),
        ("tenant", &rule.tenant),
        ("tenant-hex", &rule.tenant_hex),
        ("in", &rule.topic),
    ];
    words.extend(
        names.iter().filter_map(|(kind, it)| Some(format!("{kind} {}", text(it.as_ref()?)))),
    );
    words.extend(rule.rate.map(|rate| format!("to {} msg/s", rate.per_second)));
    words.extend(rule.concurrency.map(|calls| format!("with concurrency {calls}")));
    words.extend(rule.weight.map(|weight| format!("with weight {weight}")));
    if let Some(until) = &rule.until {
        let before = until.timestamp_ms().or(until.as_of_ms().map(|last| last.saturating_add(1)));
        words.extend(before.map(|time_ms| format!("before {}", time(time_ms))));
        if until.timestamp_ms().is_none() {
            words.push(format!(
                "below the given offsets of {} partitions",
                until.partitions().count()
            ));
        }
    }
    words.join(" ")
}
