//! A member's status as the other members and the command read it.

use serde_json::value::to_raw_value;
use serde_json::{Map, Value, json};

use super::{Group, Inner};
use crate::admin::status::{Page, snapshot};
use crate::state::directory::items;
use crate::state::record::{Record, Report};

/// The member is asked if more of its blocked keys are needed.
pub(super) const BLOCKED_MAX: usize = 100;
/// A larger report leaves out its lists, in this order, until it fits.
const BYTES_MAX: usize = 256 << 10;
const DISPENSABLE: [&str; 4] = ["blocked", "hot_keys", "rules", "tenants"];

/// Turns the response of `GET /status` into a report.
pub(super) fn of(inner: &Inner, group: &Group, mut status: Value) -> Value {
    let blocked = Page::first(BLOCKED_MAX, None).list(inner).unwrap_or_else(|_| json!([]));
    status["blocked_is_complete"] = (items(&blocked).len() < BLOCKED_MAX).into();
    status["blocked"] = blocked;
    status["dead_letters_by"] = group.membership.letters.to_json(inner.consumer.hides_keys());
    status["reads_whole_topics"] = inner.member.survey.is_some().into();
    // Every reader has the topic's rules, so their ids are enough.
    let is_shared = |rule: &&Value| rule["stored_in"] == "state_topic";
    let (shared, own): (Vec<_>, Vec<_>) = items(&status["rules"]).iter().partition(is_shared);
    let spent = |rule: &Value| Some((rule["id"].as_str()?.to_owned(), rule["spent"].clone()));
    let spent_by_id: Map<_, _> = shared.into_iter().filter_map(spent).collect();
    status["rules"] = own.into_iter().cloned().collect();
    let topic = status["state_topic"].take();
    status["state_topic"] =
        json!({ "name": topic["name"], "rate_share": topic["rate_share"], "spent": spent_by_id });
    status
}

pub(super) fn record(inner: &Inner, group: &Group) -> Record {
    let mut report = of(inner, group, snapshot(inner));
    let encode = |report: &Value| to_raw_value(report).expect("a value has only text keys");
    let mut status = encode(&report);
    for list in DISPENSABLE {
        if status.get().len() > BYTES_MAX {
            (report[list], report["blocked_is_complete"]) = (json!([]), false.into());
            status = encode(&report);
        }
    }
    Record::Report(Report { member: group.link().id().to_owned(), status })
}
