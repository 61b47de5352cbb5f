//! Reads the members' status reports from the state topic, and sends commands to members through
//! it.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::time::Duration;

use super::cadence::REPORT_MAX;
use super::link::Link;
use super::missing::{self, Lifetime};
use super::record::Request;
use super::{controls, millis, now_ms, survey};
use crate::protocol::{BlockedKey, Command, MemberStatus, Members, Refusal, Reply};

/// Returns the names of the partitions that these members own.
pub(crate) fn owned<'a>(all: impl IntoIterator<Item = &'a MemberStatus>) -> HashSet<String> {
    all.into_iter().flat_map(|it| &it.partitions).map(|it| it.queue.clone()).collect()
}

/// The members' latest reports.
pub(crate) struct Directory {
    /// The reports of live members, sorted by member id.
    pub(crate) members: Vec<MemberStatus>,
    /// The reports of members that have stopped or gone silent, newest first.
    former: Vec<MemberStatus>,
    /// The time of the last heartbeat of each former member that has not left the group, by id.
    lost_ms: HashMap<String, i64>,
}

impl Directory {
    /// Collects the members' reports. A member counts as live if it has written since
    /// `seen_since_ms`. `own` is used in place of this process's stored report.
    pub(crate) fn read(link: &Link, seen_since_ms: i64, own: Option<MemberStatus>) -> Self {
        let view = link.view();
        let others = view.roster.members().filter(|(id, _)| *id != link.id());
        let mut reports: Vec<_> = others
            .filter_map(|(id, it)| {
                Some((it.report.clone()?, id.clone(), it.was_seen_since(seen_since_ms), it.seen_ms))
            })
            .collect();
        let mut lost_ms = HashMap::new();
        for (id, member) in view.roster.members().filter(|(id, _)| *id != link.id()) {
            // Without a pulse, it is unknown whether the member has left.
            if member.seen_ms > 0 && !member.pulse.left && !member.was_seen_since(seen_since_ms) {
                lost_ms.insert(id.clone(), member.seen_ms);
            }
        }
        drop(view);
        reports.sort_by_key(|((_, place), ..)| std::cmp::Reverse(place.offset));
        let (mut members, mut former) = (Vec::from_iter(own), Vec::new());
        for ((report, _), id, responds, seen_ms) in reports {
            let status = serde_json::from_str::<MemberStatus>(report.get()).ok();
            let Some(mut status) = status.filter(|it| it.member.id == id) else { continue };
            // Compaction may have removed the member's pulses; fall back to the report's time.
            let seen_ms = if seen_ms == 0 { status.time_ms } else { seen_ms };
            status.silent_for = Some(now_ms().saturating_sub(seen_ms).max(0) as f64 / 1e3);
            if responds { members.push(status) } else { former.push(status) }
        }
        members.sort_by(|one, other| one.member.id.cmp(&other.member.id));
        Self { members, former, lost_ms }
    }

    /// Returns the last reports of the [missing] members.
    pub(crate) fn missing(&self) -> Vec<&MemberStatus> {
        let all = self.members.iter().chain(&self.former).map(|status| Lifetime {
            id: &status.member.id,
            started_ms: status.member.started_ms,
            lost_ms: self.lost_ms.get(&status.member.id).copied(),
        });
        let ids = missing::among(all.collect(), now_ms());
        self.former.iter().filter(|status| ids.contains(&&*status.member.id)).collect()
    }

    /// Returns the members whose settings apply: the live ones, or if there are none, the last one
    /// that ran.
    pub(crate) fn latest(&self) -> impl Iterator<Item = &MemberStatus> {
        self.members.iter().chain(self.former.first().filter(|_| self.members.is_empty()))
    }

    /// Returns the last reported blocked keys of partitions that currently have no owner.
    pub(crate) fn orphaned_keys(&self) -> Vec<BlockedKey> {
        let (mut taken, mut keys) = (owned(&self.members), Vec::new());
        for status in &self.former {
            let orphaned = status.blocked.iter().flatten().filter(|it| !taken.contains(&it.queue));
            keys.extend(
                orphaned.map(|it| BlockedKey { reported_ago: status.silent_for, ..it.clone() }),
            );
            taken.extend(owned([status]));
        }
        keys
    }

    /// Returns the topics that the group should be reading, according to the first of the
    /// [`latest`](Self::latest) members. The result is empty unless that member reads whole topics.
    pub(crate) fn topics(&self) -> BTreeSet<String> {
        let latest = self.latest().next().filter(|it| it.reads_whole_topics == Some(true));
        let subscribed = latest.into_iter().flat_map(|status| &status.member.topics);
        survey::topics_of(
            subscribed.map(String::as_str),
            &owned(self.members.iter().chain(self.former.first())),
        )
    }

    pub(crate) fn into_members(self, link: &Link) -> Members {
        Members {
            orphaned_keys: self.orphaned_keys(),
            topics: self.topics(),
            state_topic: controls::describe(link),
            members: self
                .members
                .into_iter()
                .map(|it| MemberStatus { blocked: None, ..it })
                .collect(),
            ..Members::default()
        }
    }
}

/// Serves a search for blocked keys from the member's stored report. Returns `None` if the report
/// is stale or may lack some of the results.
fn from_report(link: &Link, member: &str, command: &Command) -> Option<Reply> {
    let Command::Blocked(search) = command else { return None };
    let member = link.view().roster.get(member)?.clone();
    let status: MemberStatus = serde_json::from_str(member.report?.0.get()).ok()?;
    let is_recent = member.pulse.time_ms.saturating_sub(status.time_ms) <= millis(REPORT_MAX);
    let selected = status.blocked.into_iter().flatten().filter(|entry| search.selects(entry));
    let found: Vec<_> = selected.take(search.page_size()).collect();
    let suffices = status.blocked_is_complete == Some(true) || found.len() == search.page_size();
    (is_recent && suffices && search.after_queue.is_none()).then_some(Reply::Keys(found))
}

/// Sends a command to these members concurrently, and returns each member's result.
pub(crate) fn call(
    link: &Link,
    members: &[&str],
    command: &Command,
    timeout: Duration,
) -> Vec<Result<Reply, Refusal>> {
    let known: Vec<_> = members.iter().map(|member| from_report(link, member, command)).collect();
    let (route, body) = command.encode();
    let open = members.iter().zip(&known).filter(|(_, reply)| reply.is_none());
    let requests = open.map(|(member, _)| Request {
        member: (*member).to_owned(),
        route: route.to_owned(),
        body: body.clone(),
    });
    let mut replies = link.request_all(requests.collect(), timeout).into_iter();
    let mut next = || match replies.next().expect("each request has a result") {
        Ok(reply) => Reply::decode(command, reply.status, reply.body),
        Err(error) => Err(Refusal::new(504, "timeout", error)),
    };
    known.into_iter().map(|reply| reply.map_or_else(&mut next, Ok)).collect()
}
