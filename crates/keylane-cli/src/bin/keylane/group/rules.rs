//! `keylane rules`. A change goes to the state topic or to every member, so that it holds wherever a
//! partition moves.

use std::collections::{BTreeMap, BTreeSet};

use clap::{ArgGroup, Args, Subcommand, ValueEnum};
use jiff::{SignedDuration, Span, Timestamp};
use keylane_cli::{Failure, Result};
use serde_json::{Map, Value, json};

use super::cell::{items, text};
use super::change::{Change, ChangeFlags, Route};
use super::members::{Group, GroupFlags, in_parallel, queue_order};
use super::name::{KeyFlags, TenantFlags};
use super::shared::{NoteFlags, note_cells};
use crate::output::note;
use crate::table::{print_json, print_table};
use crate::value;

const VOLATILE: Option<&str> = Some("until the member restarts");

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
    rate: Option<f64>,
    /// For skip and dead-letter: covers messages with a timestamp before `now`, +10m or
    /// 2026-03-01T14:30Z, or those below each partition's current `end`
    #[arg(long, value_parser = until, required_if_eq_any([("action", "skip"), ("action", "dead-letter")]))]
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
    DeadLetter,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Until {
    TimeMs(i64),
    End,
}

/// A duration needs its `+`, because other options read `10m` as ten minutes ago.
fn until(text: &str) -> std::result::Result<Until, &'static str> {
    let now = Timestamp::now();
    let later = |duration: &str| now.checked_add(duration.parse::<SignedDuration>().ok()?).ok();
    let time_ms = match text {
        "end" => return Ok(Until::End),
        // The end is exclusive.
        "now" => Some(now.as_millisecond() + 1),
        _ if text.starts_with('+') => later(text).map(|time| time.as_millisecond()),
        _ if text.parse::<Span>().is_ok() => None,
        _ => value::time_ms(text).ok(),
    };
    time_ms.map(Until::TimeMs).ok_or("expected now, end, +10m, +24h or a time (2026-03-01T14:30Z)")
}

pub(super) fn run(command: &Command, json: bool) -> Result {
    match command {
        Command::List(flags) => list(&flags.group.connect()?, json),
        Command::Add(flags) => add(flags, json),
        Command::Remove(flags) => remove(flags, json),
    }
}

fn list(group: &Group, json: bool) -> Result {
    let rules = merged(group);
    note(&format!("rules: {}", rules.len()));
    match json {
        true => print_json(rules)?,
        false => print_rules(group, &rules)?,
    }
    for member in &group.members {
        if let Some(error) = member.status["rules_file"]["error"].as_str() {
            note(&format!("{}: the rules file is not applied: {error}", member.address));
        }
    }
    note_warnings(group);
    group.require_all("their rules are unknown")
}

/// Prints what the members say about their rules and limits, such as conflicts.
pub(super) fn note_warnings(group: &Group) {
    for member in &group.members {
        for warning in items(&member.status["warnings"]) {
            note(&format!("{}: warning: {}", member.address, text(warning)));
        }
    }
}

/// Each distinct rule once, with the `members` that have it. It is `durable` or `spent` if it is on all.
pub(super) fn merged(group: &Group) -> Vec<Value> {
    let identity = |rule: &Value| (text(&rule["id"]), describe(rule), rule["until"].to_string());
    let stored = group.shared.iter().flat_map(|shared| shared.stored("rules"));
    let stored = stored.map(|rule| (identity(rule), (rule.clone(), Vec::new(), true, true)));
    let mut merged: BTreeMap<_, _> = stored.collect();
    for member in &group.members {
        for rule in items(&member.status["rules"]).iter().filter(|rule| rule.is_object()) {
            let (_, addresses, is_durable, is_spent) =
                merged.entry(identity(rule)).or_insert((rule.clone(), Vec::new(), true, true));
            addresses.push(member.address.to_string());
            *is_durable &= rule["durable"] == true;
            *is_spent &= rule["spent"] == true;
        }
    }
    let rules = merged.into_values().map(|(mut rule, addresses, is_durable, is_spent)| {
        rule["spent"] = (is_spent && !addresses.is_empty()).into();
        (rule["members"], rule["durable"]) = (addresses.into(), is_durable.into());
        rule
    });
    rules.collect()
}

pub(super) fn print_rules(group: &Group, rules: &[Value]) -> Result {
    let cells = |rule: &Value| {
        let members = format!("{} of {}", items(&rule["members"]).len(), group.members.len());
        let durable = if rule["durable"] == true { "yes" } else { "no" };
        let spent = if rule["spent"] == true { " (spent)" } else { "" };
        let [changed, expires, reason] = note_cells(rule);
        let effect = describe(rule) + spent;
        [text(&rule["id"]), members, durable.to_owned(), effect, changed, expires, reason]
    };
    let header = ["RULE", "MEMBERS", "DURABLE", "EFFECT", "CHANGED", "EXPIRES", "REASON"];
    print_table(header, &header[4..], rules.iter().map(cells))
}

fn add(flags: &AddFlags, json: bool) -> Result {
    let (action, has_rate, has_end) = match flags.action {
        Action::Pause => ("pause", false, false),
        Action::Limit => ("limit", true, false),
        Action::Skip => ("skip", false, true),
        Action::DeadLetter => ("dead_letter", false, true),
    };
    if flags.rate.is_some() != has_rate || flags.until.is_some() != has_end {
        let text = "--rate is only for limit, and --until only for skip and dead-letter";
        return Err(Failure::Usage(text.to_owned()));
    }
    let group = flags.change.connect()?;
    let until = match flags.until {
        None => Value::Null,
        Some(Until::TimeMs(time_ms)) => json!({"timestamp_ms": time_ms}),
        Some(Until::End) => json!({"offsets": ends(&group)?}),
    };
    let fields = [
        ("id", json!(flags.id)),
        ("key", json!(flags.key.key)),
        ("key_hex", json!(flags.key.key_hex)),
        ("tenant", json!(flags.tenant.tenant)),
        ("tenant_hex", json!(flags.tenant.tenant_hex)),
        ("topic", json!(flags.topic)),
        ("action", json!(action)),
        ("rate", json!(flags.rate.map(|rate| json!({"per_second": rate})))),
        ("until", until),
    ];
    let rule: Value = fields.into_iter().filter(|(_, value)| !value.is_null()).collect();
    let route = Route { path: "rules/add", needless: None, volatile: VOLATILE };
    let mut body = rule.clone();
    flags.note.add_to(&mut body, &group)?;
    let changes = preview(&group, &rule, flags.change.dry_run)?;
    let Some(shared) = &group.shared else {
        flags.change.send(&group, route, &changes, json)?;
        return group.require_all("repeat the command when they are back");
    };
    let matches: u64 = changes.iter().filter_map(|it| it.facts["matches"].as_u64()).sum();
    let what = describe_change(&rule, flags.change.dry_run.then_some(matches));
    let change = Change { member: &shared.writer, what, body, facts: json!({"matches": matches}) };
    flags.change.send(&group, route, &[change], json)
}

fn describe_change(rule: &Value, matches: Option<u64>) -> String {
    let matches = matches.map(|count| format!(" (matches {count} fetched messages)"));
    describe(rule) + &matches.unwrap_or_default()
}

/// Asks each member what the rule would cover, and prints the warnings. Returns each one's change.
fn preview<'a>(group: &'a Group, rule: &Value, is_dry_run: bool) -> Result<Vec<Change<'a>>> {
    let replies =
        in_parallel(&group.members, |it| group.client.post(&it.address, "rules/check", rule));
    let mut changes = Vec::new();
    let mut warnings = BTreeSet::new();
    let mut is_unmatched = group.missing.is_empty() && !group.members.is_empty();
    for (member, reply) in group.members.iter().zip(replies) {
        let reply = match reply {
            Ok(reply) => reply.body,
            Err(refusal) if (is_dry_run || group.shared.is_some()) && refusal.is("invalid") => {
                return Err(Failure::Check(format!("{}: {refusal}", member.address)));
            }
            // An older member lacks the route. Any other error shows when the rule is added.
            Err(_) => Value::Null,
        };
        let matches = reply["matches"].as_u64();
        is_unmatched &= matches == Some(0);
        warnings.extend(items(&reply["warnings"]).iter().map(text));
        let what = describe_change(rule, matches.filter(|_| is_dry_run));
        let facts = json!({"matches": matches, "warnings": reply["warnings"]});
        changes.push(Change { member, what, body: rule.clone(), facts });
    }
    warnings.iter().for_each(|warning| note(&format!("warning: {warning}")));
    if is_unmatched {
        note(
            "warning: the rule matches no fetched, unfinished message; if you expected some, check its spelling",
        );
    }
    Ok(changes)
}

/// A partition without an end would silently be left out of the rule.
fn ends(group: &Group) -> Result<Map<String, Value>> {
    let advice = "nothing was changed; try again, or use --until now";
    group.require_all(advice)?;
    let unknown = |what| Failure::Check(format!("the end of {what} is not known; {advice}"));
    if let Some(member) = group.members.iter().find(|it| it.status["health"]["ready"] != true) {
        return Err(unknown(format!("the partitions of {}", member.address)));
    }
    let end = |partition: &Value| match partition["queue"].as_str() {
        Some(queue) if partition["end"].is_u64() => Ok((queue.into(), partition["end"].clone())),
        _ => Err(unknown(text(&partition["queue"]))),
    };
    // A stored rule also reaches whoever gets a partition later.
    let unowned = if group.shared.is_some() { group.unowned() } else { Vec::new() };
    let partitions = group.partitions().into_iter().map(|(_, partition)| partition);
    let partitions: Vec<_> = partitions.chain(&unowned).collect();
    let owned: BTreeSet<_> = partitions.iter().map(|it| queue_order(it)).collect();
    if let Some(what) = uncovered(&owned) {
        let advice = "nothing was changed; name every member, or use --until now";
        return Err(Failure::Check(format!("none of these members owns {what}; {advice}")));
    }
    let ends = partitions.into_iter().map(end).collect::<Result<Vec<(String, Value)>>>()?;
    let list: Vec<_> =
        ends.iter().map(|(queue, end)| format!("{} below {end}", text(&json!(queue)))).collect();
    note(&format!("the rule covers only {}", list.join(", ")));
    let next = owned.iter().map(|(topic, it)| (*topic, it + 1)).filter(|it| !owned.contains(it));
    let next: Vec<_> = next.map(|(topic, it)| format!("{}/{it}", text(&json!(topic)))).collect();
    note(&format!(
        "any other partition, such as {}, is not covered; if one exists, repeat this with every \
         member's address, or use --until now",
        next.join(" or ")
    ));
    Ok(ends.into_iter().collect())
}

/// Names what is evidently missing. Members do not report how many partitions a topic has, so the
/// absence of its last ones can only be warned of.
fn uncovered(owned: &BTreeSet<(&str, u32)>) -> Option<String> {
    if owned.is_empty() {
        return Some("a partition".to_owned());
    }
    let mut previous = owned.iter().filter_map(|(topic, it)| Some((*topic, it.checked_sub(1)?)));
    let (topic, index) = previous.find(|it| !owned.contains(it))?;
    Some(format!("partition {}/{index}", text(&json!(topic))))
}

fn remove(flags: &RemoveFlags, json: bool) -> Result {
    let group = flags.change.connect()?;
    if flags.change.dry_run && !merged(&group).iter().any(|rule| rule["id"] == *flags.id) {
        return Err(Failure::Check(format!("no member has a rule {:?}", flags.id)));
    }
    // Of the members that share a rules file, only the first finds the rule.
    let route = Route { path: "rules/remove", needless: Some("no_rule"), volatile: None };
    let change = (format!("remove rule {}", flags.id), json!({"id": flags.id}));
    let is_in_a_file = |rule: &Value| rule["id"] == *flags.id && rule["stored_in"].is_null();
    let mut stored = group.shared.iter().flat_map(|shared| shared.stored("rules"));
    match stored.any(|rule| rule["id"] == *flags.id) || !merged(&group).iter().any(is_in_a_file) {
        true => flags.change.store(&group, route, change, json),
        false => flags.change.send_to_all(&group, route, change, json),
    }
}

fn describe(rule: &Value) -> String {
    let mut words = vec![text(&rule["action"]).replace('_', "-")];
    for field in ["key", "key_hex", "tenant", "tenant_hex"] {
        words.extend(rule.get(field).map(|it| format!("{} {}", field.replace('_', "-"), text(it))));
    }
    words.extend(rule.get("topic").map(|topic| format!("in {}", text(topic))));
    words.extend(rule["rate"]["per_second"].as_f64().map(|rate| format!("to {rate} msg/s")));
    for field in ["concurrency", "weight"] {
        words.extend(rule[field].as_u64().map(|number| format!("with {field} {number}")));
    }
    let until = &rule["until"];
    words.extend(until["timestamp_ms"].as_i64().map(|ms| format!("before {}", time(ms))));
    if let Some(offsets) = until["offsets"].as_object() {
        words.push(format!("below the given offsets of {} partitions", offsets.len()));
    }
    words.join(" ")
}

pub(super) fn time(time_ms: i64) -> String {
    Timestamp::from_millisecond(time_ms)
        .map_or_else(|_| time_ms.to_string(), |it| format!("{it:.3}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ends_need_a_partition_and_no_gap() {
        assert_eq!(uncovered(&[].into()).unwrap(), "a partition");
        assert_eq!(uncovered(&[("a", 0), ("a", 2)].into()).unwrap(), "partition a/1");
        assert_eq!(uncovered(&[("a", 0), ("b", 1)].into()).unwrap(), "partition b/0");
        assert_eq!(uncovered(&[("a", 0), ("a", 1), ("b", 0)].into()), None);
    }

    #[test]
    fn the_end_of_a_rule_is_unambiguous() {
        assert_eq!(until("1970-01-02"), Ok(Until::TimeMs(86_400_000)));
        let Ok(Until::TimeMs(later)) = until("+24h") else { panic!("not a time") };
        assert_eq!((later - Timestamp::now().as_millisecond() + 1_800_000) / 3_600_000, 24);
        for ambiguous in ["10m", "-10m", "150000", "+", "2026-03-01T14:30", ""] {
            assert!(until(ambiguous).is_err(), "{ambiguous}");
        }
    }
}
