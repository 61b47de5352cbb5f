//! Builds the status of the whole group from its members' reports.

use std::collections::HashSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::report::{self, BLOCKED_MAX};
use super::{Node, blocked, group, status};
use crate::protocol::{
    BlockedKey, Command, GroupStatus, MemberStatus, Members, Refusal, Reply, Search,
};
use crate::state::cadence::Cadence;
use crate::state::directory::{self, Directory, owned};
use crate::state::history::Sample;
use crate::state::roster::SILENT_MS;
use crate::state::{millis, now_ms};

const SEARCH_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Serialize)]
pub(crate) struct Overview {
    #[serde(flatten)]
    status: GroupStatus,
    history: Vec<Sample>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct GroupSearch {
    /// A substring that the key must contain.
    contains: Option<String>,
    cause: Option<String>,
    #[serde(default)]
    skip: usize,
    limit: Option<usize>,
    #[serde(default)]
    cached: bool,
}

#[derive(Serialize)]
pub(crate) struct Found {
    keys: Vec<BlockedKey>,
    total: usize,
    is_complete: bool,
}

fn read(node: &Node, own: Option<MemberStatus>) -> Directory {
    Directory::read(group::of(node).link(), now_ms() - SILENT_MS, own)
}

/// Like [`read`], but while the state topic is unavailable, it keeps the members that were alive
/// when this member last read its own heartbeat. Their silence then says nothing about them.
fn read_last_known(node: &Node, own: Option<MemberStatus>) -> Directory {
    let link = group::of(node).link();
    let own_seen_ms = link.view().roster.get(link.id()).map(|member| member.seen_ms);
    let known_ms = match own_seen_ms {
        Some(seen_ms @ 1..) if !link.is_current() => seen_ms,
        _ => now_ms(),
    };
    Directory::read(link, known_ms - SILENT_MS, own)
}

/// Returns the other members' reports. Without a state topic there are none.
pub(super) fn others(node: &Node) -> Vec<MemberStatus> {
    match node.member.group {
        Some(_) => read_last_known(node, None).members,
        None => Vec::new(),
    }
}

/// Returns the partitions that this member owns and, with a state topic, those of the other
/// members.
pub(super) fn owned_partitions(node: &Node) -> HashSet<String> {
    let mut all =
        node.member.group.as_ref().map(|_| owned(&read(node, None).members)).unwrap_or_default();
    all.extend(node.consumer.metrics().queues.iter().map(|it| it.queue.to_string()));
    all
}

pub(crate) fn members(node: &Node) -> Members {
    read(node, Some(report::now(node))).into_members(group::of(node).link())
}

pub(crate) fn overview(node: &Node) -> Overview {
    let own = status::snapshot(node);
    let directory = read_last_known(node, Some(report::of(node, own.clone())));
    let members = &directory.members;
    let unowned = node.member.survey.as_ref().map(|survey| survey.unowned(&owned(members)));
    let status =
        GroupStatus::merge(own, members, &directory.missing(), unowned.unwrap_or_default());
    let view = group::of(node).link().view();
    // An interval of the history is complete only once every member has reported it in a later
    // heartbeat.
    let delay = Cadence::of(&view.roster, now_ms()).pulse_interval() - Duration::from_secs(1);
    Overview { status, history: view.history.rates(now_ms() - millis(delay)) }
}

impl GroupSearch {
    /// Returns the cache key, or `None` for a filtered search. Such a search waits for other
    /// members, and must not hold the cache's lock meanwhile.
    pub(crate) fn cache_key(&self) -> Option<String> {
        (self.cached && !self.of_member().is_filtered()).then(|| format!("{self:?}"))
    }

    fn of_member(&self) -> Search {
        Search {
            contains: self.contains.clone(),
            cause: self.cause.clone(),
            limit: Some(BLOCKED_MAX),
            ..Search::default()
        }
    }

    /// Finds up to 100 blocked keys per member. An unfiltered search reads the members' stored
    /// reports instead of querying the members. A status page repeats that search every two
    /// seconds, and every member would have to read all replies from the state topic.
    pub(crate) fn run(&self, node: &Node) -> Result<Found, Refusal> {
        let (link, search) = (group::of(node).link(), self.of_member());
        let directory = read_last_known(node, Some(report::now(node)));
        let others = directory.members.iter().filter(|it| it.member.id != link.id());
        let ids: Vec<_> = others.clone().map(|it| &*it.member.id).collect();
        let whole = |keys: Vec<_>| (keys.len() < BLOCKED_MAX, keys);
        let lists: Vec<_> = if search.is_filtered() {
            let replies =
                directory::call(link, &ids, &Command::Blocked(search.clone()), SEARCH_TIMEOUT);
            let list = |reply| match reply {
                Ok(Reply::Keys(keys)) => whole(keys),
                _ => (false, Vec::new()),
            };
            replies.into_iter().map(list).collect()
        } else {
            others
                .map(|it| {
                    (it.blocked_is_complete == Some(true), it.blocked.clone().unwrap_or_default())
                })
                .collect()
        };
        let own = (link.id(), whole(blocked::list(node, &search)?));
        let (mut keys, mut is_complete) = (directory.orphaned_keys(), true);
        keys.retain(|key| search.selects(key));
        for (id, (is_whole, list)) in ids.into_iter().zip(lists).chain([own]) {
            is_complete &= is_whole;
            keys.extend(
                list.into_iter().map(|it| BlockedKey { member: Some(id.to_owned()), ..it }),
            );
        }
        keys.sort_by(|one, other| one.place().cmp(&other.place()));
        let (total, limit) = (keys.len(), Search { limit: self.limit, ..search }.page_size());
        Ok(Found {
            keys: keys.into_iter().skip(self.skip).take(limit).collect(),
            total,
            is_complete,
        })
    }
}
