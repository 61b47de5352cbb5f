//! `keylane status`.

use std::collections::BTreeMap;

use clap::Args;
use keylane_cli::Result;
use keylane_service::operator::{Identity, Incident, MemberStatus, Partition, Problem};
use serde_json::json;

use super::cell::{self, cut, duration, joined, optional, text, words};
use super::members::{Group, GroupFlags, Member};
use super::{blocked, name, rules, unowned};
use crate::output::print;
use crate::table::{print_json, print_table};

/// The maximum number of incidents, and of tenants per member, in text output. JSON output has
/// more.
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
        let found = group
            .members
            .iter()
            .map(|it| joined(&it.status, json!({"address": it.address.to_string()})));
        let missing = group.missing.iter().map(|(at, why)| json!({"address": at, "error": why}));
        let without_owner = unowned.iter().map(|it| json!({"error": "no owner", "partition": it}));
        print_json(found.chain(missing).chain(without_owner))?;
    } else {
        print_members(&group)?;
        print_mixed_versions(&group)?;
        print_problems(&group)?;
        blocked::print_causes(&group)?;
        print_routes(&group)?;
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
    let cells = |Member { address, status }: &Member| {
        let MemberStatus { member, gauges, counters, .. } = status;
        let unless_zero = |count: u64| optional(Some(count).filter(|count| *count > 0));
        [
            address.to_string(),
            text(&member.host),
            optional(member.group.as_ref()),
            state(status).to_owned(),
            text(status.partitions.len()),
            text(gauges.unfinished),
            unless_zero(gauges.delayed),
            text(gauges.running),
            text(counters.succeeded),
            unless_zero(counters.filtered),
            unless_zero(counters.superseded),
            unless_zero(counters.skipped.saturating_sub(counters.filtered)),
            text(counters.failed),
            text(counters.dead_lettered),
            words(&status.breaker.state),
            version(member),
            cut(member.source.as_ref().map(|it| format!("{} {}", it.kind, it.address)), 70),
        ]
    };
    let missing = group.missing.iter().map(|(address, _)| {
        let mut row = ["-"; 17].map(String::from);
        (row[0], row[3]) = (text(address), "no response".to_owned());
        row
    });
    let header = [
        "MEMBER",
        "HOST",
        "GROUP",
        "STATE",
        "PARTITIONS",
        "UNFINISHED",
        "DELAYED",
        "RUNNING",
        "DELIVERED",
        "FILTERED",
        "SUPERSEDED",
        "SKIPPED",
        "FAILED",
        "DEAD-LETTERED",
        "BREAKER",
        "VERSION",
        "SOURCE",
    ];
    print_table(
        header,
        &["HOST", "GROUP", "DELAYED", "FILTERED", "SUPERSEDED", "SKIPPED", "SOURCE"],
        group.members.iter().map(cells).chain(missing),
    )
}

fn version(member: &Identity) -> String {
    let commit = member.commit.as_ref().map(|commit| format!(" ({commit})")).unwrap_or_default();
    cut(Some(format!("{}{commit}", member.version)), 40)
}

fn print_mixed_versions(group: &Group) -> Result {
    let mut counts = BTreeMap::<_, usize>::new();
    for Member { status, .. } in &group.members {
        *counts.entry(version(&status.member)).or_default() += 1;
    }
    if counts.len() < 2 {
        return Ok(());
    }
    let all = Vec::from_iter(counts.iter().map(|(version, count)| format!("{count} on {version}")));
    print([String::new(), format!("The members run different versions: {}.", all.join(", "))])
}

/// Prints the limits that override the settings, because they are easy to forget.
fn print_limits(group: &Group) -> Result {
    let mut rows = Vec::new();
    for Member { address, status } in &group.members {
        for (limits, origin) in [
            (&status.controls.stored_limits, "the rules file"),
            (&status.controls.local_limits, "this process"),
        ] {
            for (name, limit) in limits {
                let in_force = cell::limit(status.limits.get(name).unwrap_or(&None));
                rows.push([
                    address.to_string(),
                    text(name),
                    cell::limit(limit),
                    origin.to_owned(),
                    in_force,
                ]);
            }
        }
    }
    separate(&rows)?;
    print_table(["MEMBER", "LIMIT", "VALUE", "STORED-IN", "IN-FORCE"], &[], rows)
}

fn state(status: &MemberStatus) -> &'static str {
    let health = &status.health;
    match &*health.source {
        "closed" => "stopped",
        _ if !health.live => "not live",
        "joining" => "joining",
        _ if !health.ready => "not ready",
        _ if status.paused => "paused",
        _ if status.held_for.is_some() => "held",
        _ if status.problems_total > status.notices_total.unwrap_or(0) => "degraded",
        "idle" => "idle",
        _ => "healthy",
    }
}

/// Returns "and N more" if some of the `total` rows are not shown.
fn more(total: u64, shown: usize) -> Option<String> {
    total.checked_sub(shown as u64).filter(|more| *more > 0).map(|more| format!("and {more} more"))
}

fn print_problems(group: &Group) -> Result {
    let mut incidents =
        Incident::group(group.members.iter().flat_map(|Member { address, status }| {
            status
                .health
                .problems
                .iter()
                .map(|it| Problem { member: Some(address.to_string()), ..it.clone() })
        }));
    incidents.truncate(SHOWN);
    let row = |it: &Incident| {
        let members = match it.members.len() {
            1 => optional(it.members.first()),
            count => format!("{count} members"),
        };
        let kinds = text(Vec::from_iter(it.kinds.clone()).join(","));
        let alike = more(it.problems as u64, 1).map(|more| format!(" ({more} with this cause)"));
        [
            members,
            kinds,
            duration(it.lasting),
            cut(Some(&it.what), 500) + &alike.unwrap_or_default(),
        ]
    };
    let mut rows: Vec<_> = incidents.iter().map(row).collect();
    let total =
        group.members.iter().map(|it| it.status.problems_total).fold(0, u64::saturating_add);
    let others = more(total, incidents.iter().map(|it| it.problems).sum());
    rows.extend(others.map(|more| ["-", "-", "-", &more].map(String::from)));
    separate(&rows)?;
    print_table(["MEMBER", "KIND", "FOR", "PROBLEM"], &["FOR"], rows)
}

fn print_routes(group: &Group) -> Result {
    let mut rows = Vec::new();
    for Member { address, status } in &group.members {
        rows.extend(status.routes.iter().map(|route| {
            [
                address.to_string(),
                text(&route.route),
                words(&route.state),
                text(route.waiting),
                text(route.running),
                duration(route.age),
                text(route.succeeded),
                text(route.failed),
                text(route.dead_lettered),
                cut(route.error.as_ref(), 200),
            ]
        }));
    }
    separate(&rows)?;
    let header = [
        "MEMBER",
        "ROUTE",
        "STATE",
        "WAITING",
        "RUNNING",
        "OLDEST",
        "DELIVERED",
        "FAILED",
        "DEAD-LETTERED",
        "ERROR",
    ];
    print_table(header, &["ERROR"], rows)
}

fn print_tenants(group: &Group) -> Result {
    let mut rows = Vec::new();
    // The tenants of a member with routes are those routes.
    let members = group.members.iter().filter(|member| member.status.routes.is_empty());
    for Member { address, status } in members {
        let shown = status.tenants.iter().take(SHOWN);
        let more = more(status.tenants_total, shown.len());
        rows.extend(shown.map(|it| {
            [
                address.to_string(),
                name::cell(&it.tenant),
                words(&it.state),
                text(it.waiting),
                text(it.running),
                duration(it.age),
                cut(it.error.as_ref(), 200),
            ]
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
    let cells = |(member, it): &(&Member, &Partition)| {
        [
            text(&it.queue),
            member.address.to_string(),
            optional(it.committed),
            text(it.finished_above),
            optional(it.end),
            optional(it.unfinished),
            duration(it.oldest),
            if it.paused { "yes" } else { "-" }.to_owned(),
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
