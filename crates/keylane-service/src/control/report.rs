//! A member's status as the other members and the command read it.

use serde_json::value::to_raw_value;

use super::{Node, blocked, group, status};
use crate::protocol::{MemberStatus, Search};
use crate::state::cadence::REPORT_BYTES_MAX;
use crate::state::record::{Record, Report};

/// The member is asked if more of its blocked keys are needed.
pub(super) const BLOCKED_MAX: usize = 100;
/// A status page lists only reported keys, so even the shortest report shows a small incident.
const BLOCKED_MIN: usize = 5;
/// The lengths to which the lists of a report are cut, until it fits.
const LENGTHS: [usize; 4] = [50, 20, 5, 2];

pub(super) fn now(node: &Node) -> MemberStatus {
    of(node, status::snapshot(node))
}

/// Turns a snapshot into a report.
pub(super) fn of(node: &Node, mut status: MemberStatus) -> MemberStatus {
    let first = Search { limit: Some(BLOCKED_MAX), ..Search::default() };
    let blocked = blocked::list(node, &first).expect("the search is valid");
    status.blocked_is_complete = Some(blocked.len() < BLOCKED_MAX);
    status.blocked = Some(blocked);
    status.incidents.clear();
    status.dead_letters_by =
        Some(group::of(node).membership.letters.rows(node.consumer.hides_keys()));
    status.reads_whole_topics = Some(node.member.survey.is_some());
    if let Some(topic) = &mut status.controls.state_topic {
        // Every reader has the topic's entries, so the ids of its rules are enough.
        let shared = status.controls.rules.extract_if(.., |rule| rule.stamp.is_some());
        topic.spent = Some(shared.map(|rule| (rule.id, rule.spent)).collect());
        (topic.rules, topic.limits, topic.pauses) = Default::default();
    }
    status
}

/// Shortens the lists, whose worst rows come first, if the report is larger than `bytes_max`.
pub(super) fn encode(mut report: MemberStatus, bytes_max: usize) -> Report {
    let encode = |report: &MemberStatus| to_raw_value(report).expect("a status has only text keys");
    let mut status = encode(&report);
    for length in LENGTHS {
        if status.get().len() <= bytes_max {
            break;
        }
        let keys = length.max(BLOCKED_MIN);
        if let Some(blocked) = report.blocked.as_mut().filter(|it| it.len() > keys) {
            blocked.truncate(keys);
            report.blocked_is_complete = Some(false);
        }
        report.hot_keys.truncate(length);
        report.tenants.truncate(length);
        report.health.problems.truncate(2 * length);
        report.blocked_by.truncate(2 * length);
        status = encode(&report);
    }
    if status.get().len() > REPORT_BYTES_MAX {
        report.controls.rules.clear();
        status = encode(&report);
    }
    let partition = report.partitions.first().map(|it| it.queue.clone()).unwrap_or_default();
    Report { member: report.member.id, status, partition }
}

pub(super) fn send_last(node: &Node) {
    let report = now(node);
    // A consumer that has stopped by itself knows less than its previous report.
    if report.health.ready {
        group::of(node).link().send(&Record::Report(encode(report, REPORT_BYTES_MAX)));
    }
}
