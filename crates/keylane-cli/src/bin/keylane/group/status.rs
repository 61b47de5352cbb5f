//! `keylane status`.

use clap::Args;
use keylane_cli::Result;
use serde_json::{Value, json};

use super::cell::{cut, duration, items, text, words};
use super::members::{Group, GroupFlags, Member};
use super::{name, rules, unowned};
use crate::output::print;
use crate::table::{print_json, print_table};

/// The most problems and tenants that are printed for each member. JSON has more.
const SHOWN: usize = 10;

#[derive(Debug, Args)]
pub(crate) struct Flags {
    /// Also lists every partition and its owner
    #[arg(long)]
    partitions: bool,
    #[command(flatten)]
    group: GroupFlags,
}

pub(super) fn run(flags: &Flags, json: bool) -> Result {
    let group = flags.group.connect()?;
    let unowned = group.unowned();
    if json {
        let found = group.members.iter().map(|member| {
            let mut status = member.status.clone();
            status["address"] = member.address.to_string().into();
            status
        });
        let missing = group.missing.iter().map(|(at, why)| json!({"address": at, "error": why}));
        let without_owner = unowned.iter().map(|it| json!({"error": "no owner", "partition": it}));
        print_json(found.chain(missing).chain(without_owner))?;
    } else {
        print_members(&group)?;
        print_problems(&group)?;
        print_tenants(&group)?;
        let rules = rules::merged(&group);
        separate(&rules)?;
        rules::print_rules(&group, &rules)?;
        print_limits(&group)?;
        group.shared.iter().try_for_each(|shared| shared.print_limits_and_pauses())?;
        rules::note_warnings(&group);
        if flags.partitions {
            print_partitions(&group)?;
        }
        unowned::print(&unowned)?;
    }
    group.require_owners(&unowned, "the status is incomplete")
}

/// Prints an empty line before a table that has rows.
pub(super) fn separate<T>(rows: &[T]) -> Result {
    print(rows.first().map(|_| ""))
}

fn print_members(group: &Group) -> Result {
    let cells = |member: &Member| {
        let status = &member.status;
        [
            member.address.to_string(),
            text(&status["member"]["host"]),
            text(&status["member"]["group"]),
            state(status).to_owned(),
            member.partitions().len().to_string(),
            text(&status["gauges"]["unfinished"]),
            text(&status["gauges"]["running"]),
            text(&status["counters"]["failed"]),
            text(&status["counters"]["dead_lettered"]),
            words(&status["breaker"]["state"]),
            source(&status["member"]["source"]),
        ]
    };
    let missing = group.missing.iter().map(|(address, _)| {
        let mut row = ["-"; 11].map(String::from);
        (row[0], row[3]) = (text(&json!(address)), "no response".to_owned());
        row
    });
    let header = [
        "MEMBER",
        "HOST",
        "GROUP",
        "STATE",
        "PARTITIONS",
        "UNFINISHED",
        "RUNNING",
        "FAILED",
        "DEAD-LETTERED",
        "BREAKER",
        "SOURCE",
    ];
    print_table(
        header,
        &["HOST", "GROUP", "SOURCE"],
        group.members.iter().map(cells).chain(missing),
    )
}

fn source(source: &Value) -> String {
    match source.is_object() {
        true => format!("{} {}", text(&source["kind"]), cut(&source["address"], 60)),
        false => "-".to_owned(),
    }
}

pub(super) fn limit_value(limit: &Value) -> String {
    match limit["per_second"].as_f64() {
        Some(rate) => format!("{rate} msg/s"),
        None if limit.is_null() => "off".to_owned(),
        None => text(limit),
    }
}

/// Lists the limits that override the settings, and are easy to forget.
fn print_limits(group: &Group) -> Result {
    let mut rows = Vec::new();
    for Member { address, status } in &group.members {
        for (field, origin) in
            [("stored_limits", "the rules file"), ("local_limits", "this process")]
        {
            for (name, limit) in status[field].as_object().into_iter().flatten() {
                let in_force = limit_value(&status["limits"][name]);
                rows.push([
                    address.to_string(),
                    text(&json!(name)),
                    limit_value(limit),
                    origin.to_owned(),
                    in_force,
                ]);
            }
        }
    }
    separate(&rows)?;
    print_table(["MEMBER", "LIMIT", "VALUE", "STORED-IN", "IN-FORCE"], &[], rows)
}

fn state(status: &Value) -> &'static str {
    let health = &status["health"];
    match health["source"].as_str() {
        Some("closed") => "stopped",
        _ if health["live"] != true => "not live",
        Some("joining") => "joining",
        _ if health["ready"] != true => "not ready",
        _ if status["paused"] == true => "paused",
        _ if !status["held_for"].is_null() => "held",
        _ if !items(&health["problems"]).is_empty() => "degraded",
        Some("idle") => "idle",
        _ => "healthy",
    }
}

/// The first entries of a member's list, and a remark on the others.
fn first<'a>(list: &'a Value, total: &Value) -> (&'a [Value], Option<String>) {
    let shown = &items(list)[..items(list).len().min(SHOWN)];
    let more = total.as_u64().unwrap_or(0).saturating_sub(shown.len() as u64);
    (shown, (more > 0).then(|| format!("and {more} more")))
}

fn print_problems(group: &Group) -> Result {
    let mut rows = Vec::new();
    for Member { address, status } in &group.members {
        let (shown, more) = first(&status["health"]["problems"], &status["problems_total"]);
        let row =
            |it: &Value| [address.to_string(), duration(&it["lasting"]), cut(&it["what"], 500)];
        rows.extend(shown.iter().map(row));
        rows.extend(more.map(|more| [address.to_string(), "-".to_owned(), more]));
    }
    separate(&rows)?;
    print_table(["MEMBER", "FOR", "PROBLEM"], &["FOR"], rows)
}

fn print_tenants(group: &Group) -> Result {
    let mut rows = Vec::new();
    for Member { address, status } in &group.members {
        let (shown, more) = first(&status["tenants"], &status["tenants_total"]);
        rows.extend(shown.iter().map(|it| {
            let tenant = name::cell(&it["tenant"]);
            let [waiting, running] = ["waiting", "running"].map(|name| text(&it[name]));
            let (state, age) = (words(&it["state"]), duration(&it["age"]));
            [address.to_string(), tenant, state, waiting, running, age, cut(&it["error"], 200)]
        }));
        rows.extend(more.map(|more| {
            let mut row = ["-"; 7].map(String::from);
            (row[0], row[1]) = (address.to_string(), more);
            row
        }));
    }
    separate(&rows)?;
    let header = ["MEMBER", "TENANT", "STATE", "WAITING", "RUNNING", "OLDEST", "ERROR"];
    print_table(header, &["ERROR"], rows)
}

fn print_partitions(group: &Group) -> Result {
    let partitions = group.partitions();
    let cells = |(member, it): &(&Member, &Value)| {
        [
            text(&it["queue"]),
            member.address.to_string(),
            text(&it["committed"]),
            text(&it["finished_above"]),
            text(&it["end"]),
            text(&it["unfinished"]),
            duration(&it["oldest"]),
            if it["paused"] == true { "yes" } else { "-" }.to_owned(),
        ]
    };
    let header = [
        "PARTITION",
        "MEMBER",
        "COMMITTED",
        "FINISHED-ABOVE",
        "END",
        "UNFINISHED",
        "OLDEST",
        "PAUSED",
    ];
    separate(&partitions)?;
    print_table(header, &["PAUSED"], partitions.iter().map(cells))
}
