//! The routes that show the whole group, from its members' reports.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use axum::extract::rejection::QueryRejection;
use axum::extract::{Query, State};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{Inner, report};
use crate::admin::actions::Handle;
use crate::admin::refusal::{Refusal, Responded, blocking};
use crate::admin::status::{Freshness, Page, respond, snapshot};
use crate::admin::unowned::unavailable;
use crate::state::directory::{self, Directory, is_selected, items, owned};
use crate::state::now_ms;
use crate::state::record::Request;
use crate::state::roster::SILENT_MS;

/// The most problems, tenants, hot keys and kinds of dead letters in a response.
const ROWS_MAX: usize = 100;
const PAGE_MAX: usize = 1_000;
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(4);
const SEARCH_TIMEOUT: Duration = Duration::from_secs(3);
/// A tenant's state in the group is the last of these that a member reports.
const TENANT_STATES: [&str; 5] = ["active", "limited", "held", "paused", "failing"];

/// The latest reports, with this member's status in place of its own.
fn read(inner: &Inner, status: Value) -> Directory {
    let group = super::of(inner);
    Directory::read(group.link(), now_ms() - SILENT_MS, Some(report::of(inner, group, status)))
}

/// Whether a member owns the partition, or should.
pub(super) fn has_partition(inner: &Inner, name: &str) -> Result<bool, Refusal> {
    let owned = owned(&read(inner, snapshot(inner)).members);
    match &inner.member.survey {
        Some(survey) if !owned.contains(name) => {
            let found = survey.now(owned, LOOKUP_TIMEOUT).map_err(unavailable)?;
            Ok(found.all.iter().any(|queue| queue.to_string() == name))
        }
        _ => Ok(owned.contains(name)),
    }
}

/// `GET /group/members`: each member's status.
pub(super) async fn members(State(inner): Handle) -> Responded {
    let make = |inner: &Inner| Ok(read(inner, snapshot(inner)).to_json(super::of(inner).link()));
    blocking(inner, move |inner| respond(inner, None, || make(inner))).await
}

/// `GET /group`: like `GET /status`, with the sums and lists of all members.
pub(super) async fn overview(
    State(inner): Handle,
    query: Result<Query<Freshness>, QueryRejection>,
) -> Responded {
    let key = query?.cached.then(|| "group".to_owned());
    blocking(inner, |inner| respond(inner, key, || Ok(merge(inner)))).await
}

fn merge(inner: &Inner) -> Value {
    let mut group = snapshot(inner);
    let members = read(inner, group.clone()).members;
    let survey = inner.member.survey.as_ref();
    let unowned = survey.map(|survey| survey.unowned(&owned(&members))).unwrap_or_default();
    for table in ["counters", "gauges"] {
        for (name, sum) in group[table].as_object_mut().into_iter().flatten() {
            *sum = total(members.iter().map(|member| &member[table]), name).into();
        }
    }
    for gauge in ["lag", "unfinished"] {
        let of_members = group["gauges"][gauge].as_u64().unwrap_or(0);
        group["gauges"][gauge] = of_members.saturating_add(total(&unowned, "lag")).into();
    }
    let is_unowned = (!unowned.is_empty()).then(|| {
        let what = format!("partitions without an owner: {}", unowned.len());
        json!({ "kind": "no_owner", "queue": null, "what": what, "lasting": null })
    });
    let problems = total(&members, "problems_total") + u64::from(is_unowned.is_some());
    let of_members = rows(&members, |it| &it["health"]["problems"]);
    group["health"]["problems"] = is_unowned.into_iter().chain(of_members).take(ROWS_MAX).collect();
    group["problems_total"] = problems.into();
    let held = members.iter().filter_map(|member| member["held_for"].as_f64());
    group["held_for"] = held.reduce(f64::max).into();
    let tenants = tenants(&members);
    let most = members.iter().filter_map(|member| member["tenants_total"].as_u64()).max();
    group["tenants_total"] = most.unwrap_or(0).max(tenants.len() as u64).into();
    group["tenants"] = tenants.into_iter().take(ROWS_MAX).collect();
    let mut hot_keys: Vec<_> = rows(&members, |it| &it["hot_keys"]).collect();
    let busy = |key: &Value| key["busy"].as_f64().unwrap_or(0.0);
    hot_keys.sort_by(|one, other| busy(other).total_cmp(&busy(one)));
    group["hot_keys"] = hot_keys.into_iter().take(ROWS_MAX).collect();
    group["dead_letters_by"] = dead_letters(&members).into();
    group["partitions"] = partitions(&members, unowned).into();
    group["members"] = members.iter().map(summary).collect();
    group["history"] = json!(super::of(inner).link().view().history.rates(now_ms()));
    group
}

fn total<'a>(objects: impl IntoIterator<Item = &'a Value>, name: &str) -> u64 {
    objects.into_iter().filter_map(|it| it[name].as_u64()).fold(0, u64::saturating_add)
}

/// Names the member that a row comes from.
fn labelled(row: &Value, member: &Value) -> Option<Value> {
    let (mut row, identity) = (row.as_object()?.clone(), &member["member"]);
    row.insert("member".to_owned(), identity["id"].clone());
    Some(row.into())
}

/// The rows of one list of every member.
fn rows(members: &[Value], list: fn(&Value) -> &Value) -> impl Iterator<Item = Value> {
    members.iter().flat_map(move |member| {
        items(list(member)).iter().filter_map(move |row| labelled(row, member))
    })
}

fn summary(member: &Value) -> Value {
    let health = &member["health"];
    json!({
        "member": member["member"],
        "health": { "live": health["live"], "ready": health["ready"], "source": health["source"] },
        "problems_total": member["problems_total"],
        "paused": member["paused"],
        "held_for": member["held_for"],
        "breaker": member["breaker"],
        "partitions": items(&member["partitions"]).len(),
        "gauges": member["gauges"],
        "rate_share": member["state_topic"]["rate_share"],
        "time_ms": member["time_ms"],
    })
}

fn partitions(members: &[Value], unowned: Vec<Value>) -> Vec<Value> {
    // During a rebalance two reports can have a partition. The later one counts.
    let mut members: Vec<_> = members.iter().collect();
    members.sort_by_key(|member| member["time_ms"].as_i64());
    let owned =
        members.into_iter().flat_map(|it| rows(std::slice::from_ref(it), |it| &it["partitions"]));
    let without_owner = unowned.into_iter().map(|mut partition| {
        (partition["member"], partition["unfinished"]) = (Value::Null, partition["lag"].clone());
        partition
    });
    let by_name = owned.chain(without_owner).map(|it| (it["queue"].to_string(), it));
    by_name.collect::<BTreeMap<_, _>>().into_values().collect()
}

/// Those in trouble first, and then by the messages that wait.
fn tenants(members: &[Value]) -> Vec<Value> {
    let mut by_name = BTreeMap::<_, Vec<Value>>::new();
    for (index, tenant) in rows(members, |it| &it["tenants"]).enumerate() {
        // Hidden names cannot be matched.
        let name = tenant["tenant_hex"].as_str().map(str::to_owned).ok_or(index);
        by_name.entry(name).or_default().push(tenant);
    }
    let rank = |tenant: &Value| TENANT_STATES.iter().position(|state| tenant["state"] == *state);
    let merged = |parts: Vec<Value>| {
        let mut worst = parts.iter().max_by_key(|part| rank(part))?.clone();
        for name in ["waiting", "running", "spilled"] {
            worst[name] = total(&parts, name).into();
        }
        worst["age"] = parts.iter().filter_map(|it| it["age"].as_f64()).reduce(f64::max).into();
        worst.as_object_mut()?.remove("member");
        Some(worst)
    };
    let mut all: Vec<_> = by_name.into_values().filter_map(merged).collect();
    all.sort_by_key(|tenant| Reverse((rank(tenant), tenant["waiting"].as_u64())));
    all
}

fn dead_letters(members: &[Value]) -> Vec<Value> {
    let mut by_kind = BTreeMap::<_, Vec<Value>>::new();
    for row in rows(members, |it| &it["dead_letters_by"]) {
        by_kind
            .entry((row["reason"].to_string(), row["tenant"].to_string()))
            .or_default()
            .push(row);
    }
    let merged = |rows: Vec<Value>| json!({ "reason": rows[0]["reason"], "tenant": rows[0]["tenant"], "count": total(&rows, "count") });
    let mut all: Vec<_> = by_kind.into_values().map(merged).collect();
    all.sort_by_key(|row| Reverse(row["count"].as_u64()));
    all.truncate(ROWS_MAX);
    all
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Search {
    /// A part of the key.
    contains: Option<String>,
    #[serde(default)]
    skip: usize,
    limit: Option<usize>,
    #[serde(default)]
    cached: bool,
}

/// `GET /group/blocked`: up to 100 matching keys of each member, by partition and offset.
pub(super) async fn blocked(
    State(inner): Handle,
    query: Result<Query<Search>, QueryRejection>,
) -> Responded {
    let Query(search) = query?;
    // The cache is locked while a response is made, and a search may wait for other members.
    let key = (search.cached && search.contains.is_none()).then(|| format!("{search:?}"));
    blocking(inner, move |inner| respond(inner, key, || search.run(inner))).await
}

impl Search {
    fn run(&self, inner: &Inner) -> Result<Value, Refusal> {
        let (link, directory) = (super::of(inner).link(), read(inner, snapshot(inner)));
        let query = json!({ "contains": self.contains, "limit": report::BLOCKED_MAX });
        let (own, others): (Vec<_>, Vec<_>) =
            directory.members.iter().partition(|it| it["member"]["id"] == link.id());
        let request = |member: &&Value| Request {
            member: member["member"]["id"].as_str().unwrap_or_default().to_owned(),
            route: "blocked".to_owned(),
            body: query.clone(),
        };
        let replies = directory::call(link, others.iter().map(request).collect(), SEARCH_TIMEOUT);
        let own_keys = Page::first(report::BLOCKED_MAX, self.contains.clone()).list(inner)?;
        let lists = replies.into_iter().map(|reply| reply.body).chain([own_keys]);
        let (mut keys, mut is_complete) = (directory.orphaned_keys(), true);
        keys.retain(|key| is_selected(key, &query));
        for (member, list) in others.into_iter().chain(own).zip(lists) {
            is_complete &= list.as_array().is_some_and(|list| list.len() < report::BLOCKED_MAX);
            keys.extend(items(&list).iter().filter_map(|key| labelled(key, member)));
        }
        keys.sort_by_cached_key(|key| {
            let queue =
                key["queue"].as_str().and_then(|it| it.rsplit_once('/')).unwrap_or_default();
            (queue.0.to_owned(), queue.1.parse::<u32>().ok(), key["offset"].as_u64())
        });
        let (total, limit) = (keys.len(), self.limit.unwrap_or(100).min(PAGE_MAX));
        let page: Value = keys.into_iter().skip(self.skip).take(limit).collect();
        Ok(json!({ "keys": page, "total": total, "is_complete": is_complete }))
    }
}
