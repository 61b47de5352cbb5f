//! Merges the members' statuses into the status of the whole group.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;

use super::{
    BlockedKey, Breaker, Cause, Counters, Gauges, Health, HotKey, Identity, Letters, MemberStatus,
    Partition, Problem, Tenant, TopicStatus, Unowned,
};

/// The maximum number of rows in each list, except the lists of members and partitions.
const ROWS_MAX: usize = 100;
/// Tenant states from best to worst. A tenant's state in the group is the worst that any member
/// reports.
const TENANT_STATES: [&str; 5] = ["active", "limited", "held", "paused", "failing"];

object! {
    /// The response of `GET /group/members`.
    struct Members {
        members: Vec<MemberStatus>,
        /// The keys that were last reported as blocked in partitions that have no owner now.
        orphaned_keys: Vec<BlockedKey>,
        /// The topics that the group should be consuming.
        topics: BTreeSet<String>,
        state_topic: TopicStatus,
    }
}

object! {
    /// A set of problems that share one cause.
    struct Incident {
        /// The text of the first problem. Health lists the broadest problem first, such as an open
        /// circuit breaker.
        what: String,
        kinds: BTreeSet<String>,
        problems: usize,
        members: BTreeSet<String>,
        lasting: Option<f64>,
    }
}

/// The response of `GET /group`, apart from its history.
#[derive(Debug, Serialize)]
pub(crate) struct GroupStatus {
    #[serde(flatten)]
    total: MemberStatus,
    members: Vec<Summary>,
    /// The members that fell silent without leaving the group, as they last reported.
    missing_members: Vec<Summary>,
}

#[derive(Debug, Serialize)]
struct Summary {
    member: Identity,
    /// The member's health, with the list of problems left empty.
    health: Health,
    problems_total: u64,
    notices_total: Option<u64>,
    paused: bool,
    held_for: Option<f64>,
    breaker: Breaker,
    partitions: usize,
    gauges: Gauges,
    rate_share: Option<f64>,
    time_ms: i64,
    /// Seconds since the member's last heartbeat, or `None` for the responding member.
    silent_for: Option<f64>,
}

impl Incident {
    /// Groups problems by cause. Problems without a known cause are grouped if they differ only in
    /// partition and member.
    pub fn group(problems: impl IntoIterator<Item = Problem>) -> Vec<Self> {
        let (mut all, mut places) = (Vec::new(), BTreeMap::new());
        for Problem { kind, queue, what, lasting, cause, member, .. } in problems {
            let cause = cause.unwrap_or_else(|| what.replace(&queue.unwrap_or_default(), ""));
            let place = *places.entry(cause).or_insert_with(|| {
                all.push(Self { what, ..Self::default() });
                all.len() - 1
            });
            let incident = &mut all[place];
            incident.problems += 1;
            incident.kinds.insert(kind);
            incident.members.extend(member);
            incident.lasting = incident.lasting.into_iter().chain(lasting).reduce(f64::max);
        }
        all
    }
}

impl GroupStatus {
    /// Builds the group's status from `total`, the responding member's own status, by replacing its
    /// numbers and lists with those of all members. The `missing` members add only their counts of
    /// past events, because their partitions may have new owners.
    pub(crate) fn merge(
        mut total: MemberStatus,
        members: &[MemberStatus],
        missing: &[&MemberStatus],
        unowned: Vec<Unowned>,
    ) -> Self {
        let lag = unowned.iter().filter_map(|it| it.lag).fold(0, u64::saturating_add);
        let unread = Gauges { lag, unfinished: lag, ..Gauges::default() };
        total.gauges = members.iter().map(|it| &it.gauges).fold(unread, Gauges::plus);
        let with_missing = || members.iter().chain(missing.iter().copied());
        let counters = with_missing().map(|status| &status.counters);
        total.counters = counters.fold(Counters::default(), Counters::plus);
        total.held_for = members.iter().filter_map(|it| it.held_for).reduce(f64::max);

        let mut problems = Vec::from_iter((!unowned.is_empty()).then(|| Problem {
            kind: "no_owner".to_owned(),
            what: format!("partitions without an owner: {}", unowned.len()),
            ..Problem::default()
        }));
        problems.extend(missing.iter().map(|status| Problem {
            kind: "member_missing".to_owned(),
            what: "this member is missing".to_owned(),
            lasting: status.silent_for,
            member: Some(status.member.id.clone()),
            ..Problem::default()
        }));
        total.problems_total = members
            .iter()
            .map(|it| it.problems_total)
            .fold(problems.len() as u64, u64::saturating_add);
        let notices = members.iter().filter_map(|it| it.notices_total);
        total.notices_total = Some(notices.fold(0, u64::saturating_add));
        problems.extend(
            rows(members, |it| &it.health.problems).map(|(member, it)| Problem { member, ..it }),
        );
        total.incidents = first(Incident::group(problems.clone()));
        total.health.problems = first(problems);

        let tenants = tenants(members);
        total.tenants_total =
            members.iter().map(|it| it.tenants_total).fold(tenants.len() as u64, u64::max);
        total.tenants = first(tenants);
        let mut hot_keys: Vec<_> =
            rows(members, |it| &it.hot_keys).map(|(member, it)| HotKey { member, ..it }).collect();
        hot_keys.sort_by(|one, other| other.busy.total_cmp(&one.busy));
        total.hot_keys = first(hot_keys);
        total.blocked_by = first(Cause::merge(members.iter().flat_map(|it| it.blocked_by.clone())));
        total.dead_letters_by = Some(first(dead_letters(with_missing())));
        total.partitions = partitions(members, unowned);
        let missing_members = missing.iter().copied().map(summary).collect();
        Self { total, members: members.iter().map(summary).collect(), missing_members }
    }
}

fn first<T>(mut rows: Vec<T>) -> Vec<T> {
    rows.truncate(ROWS_MAX);
    rows
}

/// Iterates over one list of every member, pairing each row with the member's id.
fn rows<'a, T: Clone + 'a>(
    members: impl IntoIterator<Item = &'a MemberStatus>,
    list: fn(&MemberStatus) -> &Vec<T>,
) -> impl Iterator<Item = (Option<String>, T)> {
    members
        .into_iter()
        .flat_map(move |it| list(it).iter().map(|row| (Some(it.member.id.clone()), row.clone())))
}

fn summary(status: &MemberStatus) -> Summary {
    Summary {
        member: status.member.clone(),
        health: Health { problems: Vec::new(), ..status.health.clone() },
        problems_total: status.problems_total,
        notices_total: status.notices_total,
        paused: status.paused,
        held_for: status.held_for,
        breaker: status.breaker.clone(),
        partitions: status.partitions.len(),
        gauges: status.gauges.clone(),
        rate_share: status.controls.state_topic.as_ref().and_then(|it| it.rate_share),
        time_ms: status.time_ms,
        silent_for: status.silent_for,
    }
}

fn partitions(members: &[MemberStatus], unowned: Vec<Unowned>) -> Vec<Partition> {
    // During a rebalance, two reports can list the same partition. The later report wins.
    let mut members: Vec<_> = members.iter().collect();
    members.sort_by_key(|member| member.time_ms);
    let unowned = unowned.into_iter().map(|Unowned { queue, committed, end, lag, .. }| {
        (None, Partition { queue, committed, end, lag, unfinished: lag, ..Partition::default() })
    });
    let all = rows(members, |it| &it.partitions).chain(unowned);
    let by_name =
        all.map(|(owner, it)| (it.queue.clone(), Partition { member: Some(owner), ..it }));
    by_name.collect::<BTreeMap<_, _>>().into_values().collect()
}

/// Merges the members' tenants, sorted by worst state first, and then by most waiting messages.
fn tenants(members: &[MemberStatus]) -> Vec<Tenant> {
    let rank = |tenant: &Tenant| TENANT_STATES.iter().position(|state| tenant.state == *state);
    let mut by_name = BTreeMap::<_, Tenant>::new();
    for (index, part) in members.iter().flat_map(|it| &it.tenants).enumerate() {
        // Tenants with hidden names cannot be matched across members, so each keeps its own row.
        let known = by_name.entry(part.tenant_hex.as_ref().ok_or(index)).or_default();
        let worst = if rank(part) >= rank(known) { part } else { &*known };
        *known = Tenant {
            waiting: known.waiting.saturating_add(part.waiting),
            running: known.running.saturating_add(part.running),
            spilled: known.spilled.saturating_add(part.spilled),
            age: known.age.max(part.age),
            ..worst.clone()
        };
    }
    let mut all: Vec<_> = by_name.into_values().collect();
    all.sort_by_key(|tenant| Reverse((rank(tenant), tenant.waiting)));
    all
}

fn dead_letters<'a>(members: impl Iterator<Item = &'a MemberStatus>) -> Vec<Letters> {
    let mut by_kind = BTreeMap::<_, Letters>::new();
    for row in members.filter_map(|status| status.dead_letters_by.as_ref()).flatten() {
        let known = by_kind.entry((&row.reason, &row.tenant)).or_default();
        *known = Letters { count: known.count.saturating_add(row.count), ..row.clone() };
    }
    let mut all: Vec<_> = by_kind.into_values().collect();
    all.sort_by_key(|row| Reverse(row.count));
    all
}
