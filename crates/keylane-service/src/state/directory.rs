//! What the members have reported, and requests to them. The admin API and the command share this.

use std::collections::{BTreeSet, HashSet};
use std::time::Duration;

use serde_json::{Value, json};

use super::link::Link;
use super::record::{Reply, Request};
use super::{controls, now_ms, survey};
use crate::rules::from_hex;

pub(crate) fn items(array: &Value) -> &[Value] {
    array.as_array().map_or(&[], Vec::as_slice)
}

/// The names of the partitions in these statuses.
pub(crate) fn owned<'a>(statuses: impl IntoIterator<Item = &'a Value>) -> HashSet<String> {
    let partitions = statuses.into_iter().flat_map(|status| items(&status["partitions"]));
    partitions.filter_map(|partition| Some(partition["queue"].as_str()?.to_owned())).collect()
}

/// The members' latest reports.
pub(crate) struct Directory {
    /// The statuses of those that respond, by id.
    pub(crate) members: Vec<Value>,
    /// Those of members that have stopped or fallen silent, the latest first.
    former: Vec<Value>,
}

impl Directory {
    /// A member responds if it has written since this time. `own` replaces this process's report.
    pub(crate) fn read(link: &Link, seen_since_ms: i64, own: Option<Value>) -> Self {
        let view = link.view();
        let others = view.roster.members().filter(|(id, _)| *id != link.id());
        let mut reports: Vec<_> = others
            .filter_map(|(id, it)| {
                let (report, _) = it.report.clone()?;
                Some((id.clone(), it.was_seen_since(seen_since_ms), it.seen_ms, report))
            })
            .collect();
        drop(view);
        reports.sort_by_key(|(_, _, seen_ms, _)| std::cmp::Reverse(*seen_ms));
        let (mut members, mut former) = (Vec::from_iter(own), Vec::new());
        for (id, responds, seen_ms, report) in reports {
            let status = serde_json::from_str::<Value>(report.get()).ok();
            let Some(mut status) = status.filter(|it| it["member"]["id"] == id) else { continue };
            status["silent_for"] = (now_ms().saturating_sub(seen_ms).max(0) as f64 / 1e3).into();
            if responds { members.push(status) } else { former.push(status) }
        }
        members.sort_by_cached_key(|status| status["member"]["id"].to_string());
        Self { members, former }
    }

    /// The keys that were blocked in partitions that have no owner now, as last reported.
    pub(crate) fn orphaned_keys(&self) -> Vec<Value> {
        let (mut taken, mut keys) = (owned(&self.members), Vec::new());
        for status in &self.former {
            let is_orphaned =
                |it: &&Value| it["queue"].as_str().is_some_and(|it| !taken.contains(it));
            for mut key in items(&status["blocked"]).iter().filter(is_orphaned).cloned() {
                key["reported_ago"] = status["silent_for"].clone();
                keys.push(key);
            }
            taken.extend(owned([status]));
        }
        keys
    }

    /// The topics that the group should be reading, by the latest member that says so.
    fn topics(&self) -> BTreeSet<String> {
        let reporting = || self.members.iter().chain(self.former.first());
        let latest = reporting().next().filter(|status| status["reads_whole_topics"] == true);
        let subscribed = latest.map_or(&[][..], |status| items(&status["member"]["topics"]));
        survey::topics_of(subscribed.iter().filter_map(Value::as_str), &owned(reporting()))
    }

    /// The response of `GET /group/members`.
    pub(crate) fn to_json(&self, link: &Link) -> Value {
        let without_keys = |status: &Value| {
            let mut status = status.clone();
            status.as_object_mut().map(|fields| fields.remove("blocked"));
            status
        };
        let members: Value = self.members.iter().map(without_keys).collect();
        json!({
            "members": members,
            "orphaned_keys": self.orphaned_keys(),
            "topics": self.topics(),
            "state_topic": controls::describe(link),
        })
    }
}

/// Whether a key's bytes have this text in them.
pub(crate) fn contains(key: &[u8], part: &str) -> bool {
    part.is_empty() || key.windows(part.len()).any(|window| window == part.as_bytes())
}

/// Whether a reported blocked key is among those that the parameters of `GET /blocked` select.
pub(crate) fn is_selected(entry: &Value, query: &Value) -> bool {
    let key = entry["key_hex"].as_str().and_then(|hex| from_hex(hex).ok());
    let key = key.or_else(|| entry["key"].as_str().map(Into::into)).unwrap_or_default();
    let given = |name: &str| query[name].as_str();
    given("key").is_none_or(|it| key == it.as_bytes() || entry["key"] == it)
        && given("key_hex").is_none_or(|hex| from_hex(hex).is_ok_and(|it| it == key))
        && given("contains").is_none_or(|part| contains(&key, part))
        && given("queue").is_none_or(|queue| entry["queue"] == queue)
}

/// Answers a request for blocked keys from the member's report, if that has all that it asks for.
fn from_report(link: &Link, request: &Request) -> Option<Reply> {
    let query = Some(&request.body).filter(|_| request.route == "blocked")?;
    let (report, _) = link.view().roster.get(&request.member)?.report.clone()?;
    let status: Value = serde_json::from_str(report.get()).ok()?;
    let limit = usize::try_from(query["limit"].as_u64().unwrap_or(100)).ok()?;
    let selected = items(&status["blocked"]).iter().filter(|entry| is_selected(entry, query));
    let found: Vec<_> = selected.take(limit).cloned().collect();
    let suffices = status["blocked_is_complete"] == true || found.len() == limit;
    (suffices && query["after_queue"].is_null()).then(|| Reply {
        request: String::new(),
        status: 200,
        body: found.into(),
    })
}

/// Sends requests to other members, and returns a reply for each.
pub(crate) fn call(link: &Link, requests: Vec<Request>, timeout: Duration) -> Vec<Reply> {
    let known: Vec<_> = requests.iter().map(|request| from_report(link, request)).collect();
    let open = requests.into_iter().zip(&known).filter(|(_, reply)| reply.is_none());
    let mut replies = link.ask(open.map(|(request, _)| request).collect(), timeout).into_iter();
    let mut next = || {
        replies.next().expect("each request has a result").unwrap_or_else(|error| {
            let body = json!({ "code": "timeout", "error": error.to_string() });
            Reply { request: String::new(), status: 504, body }
        })
    };
    known.into_iter().map(|reply| reply.unwrap_or_else(&mut next)).collect()
}
