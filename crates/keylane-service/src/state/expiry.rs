//! Refuses to start a group whose offsets have expired.
//!
//! To the broker, such a group looks new, so it would repeat or skip all messages. The members' last
//! reports in the state topic show which topics it has read.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use keylane::source::SourceError;
use parking_lot::{Condvar, Mutex};

use super::link::{self, Link};
use super::roster::{Roster, SILENT_MS};
use super::{Clients, now_ms, spawn};
use crate::protocol::MemberStatus;

/// The longest wait before the thread notices that the service has stopped.
const TICK: Duration = Duration::from_millis(50);
/// After this many failed lookups the group starts unchecked. One unavailable RocketMQ broker, or
/// one open Kafka transaction, must not keep it from reading the other partitions.
const ATTEMPTS: u32 = 3;
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// The maximum number of partitions of a topic that the error names.
const NAMED_MAX: usize = 8;

/// The last reported offset of each partition, by topic.
type Reported = BTreeMap<String, BTreeMap<String, u64>>;

/// Whether the group may start. The check runs on its own thread, because a client can block.
#[derive(Default)]
pub(crate) struct OffsetCheck {
    verdict: Mutex<Option<Result<(), SourceError>>>,
    decided: Condvar,
}

impl OffsetCheck {
    /// Checks the `subscribed` topics and patterns, once the state topic has been read.
    pub(crate) fn start(
        link: &Arc<Link>,
        clients: Clients,
        subscribed: Vec<String>,
    ) -> std::io::Result<Arc<Self>> {
        let check = Arc::new(Self::default());
        let shared = Arc::clone(&check);
        let group = link.location().group.clone();
        let link = Arc::downgrade(link);
        spawn("keylane-offsets", move || {
            let Some(mut reported) = await_reports(&link) else { return };
            // Only the broker can evaluate every pattern, so assume that it still matches.
            if !subscribed.iter().any(|topic| topic.starts_with('^')) {
                reported.retain(|topic, _| subscribed.contains(topic));
            }
            let verdict = judge(&clients, &group, &reported);
            *shared.verdict.lock() = Some(verdict);
            shared.decided.notify_all();
        })?;
        Ok(check)
    }

    /// Returns the verdict, or `None` if there is none by the deadline.
    pub(crate) fn wait_until(&self, deadline: Instant) -> Option<Result<(), SourceError>> {
        let mut verdict = self.verdict.lock();
        self.decided.wait_while_until(&mut verdict, |verdict| verdict.is_none(), deadline);
        verdict.clone()
    }
}

/// Returns `None` if the service stops before it has read the state topic.
fn await_reports(link: &Weak<Link>) -> Option<Reported> {
    loop {
        let link = link.upgrade()?;
        if link.is_loaded() {
            return Some(reported_offsets(&link.view().roster));
        }
        link.wait_for_change(TICK);
    }
}

/// Returns the offsets in the members' last reports. Returns none if a member is running, because
/// the offsets of a running group do not expire.
fn reported_offsets(roster: &Roster) -> Reported {
    let mut reported = Reported::new();
    if roster.members().any(|(_, member)| member.was_seen_since(now_ms() - SILENT_MS)) {
        return reported;
    }
    let mut reports: Vec<_> = roster.members().filter_map(|(_, it)| it.report.as_ref()).collect();
    reports.sort_by_key(|(_, place)| place.offset);
    for (report, _) in reports {
        let Ok(status) = serde_json::from_str::<MemberStatus>(report.get()) else { continue };
        for partition in status.partitions {
            let Some(offset) = partition.committed else { continue };
            let topic = partition.queue.split(['@', '/']).next().unwrap_or_default().to_owned();
            reported.entry(topic).or_default().insert(partition.queue, offset);
        }
    }
    reported
}

fn judge(clients: &Clients, group: &str, reported: &Reported) -> Result<(), SourceError> {
    if reported.is_empty() {
        return Ok(());
    }
    let mut attempts = 1;
    let expired = loop {
        match find_expired(clients, group, reported) {
            Ok(expired) => break expired,
            Err(error) if error.is_fatal() || attempts == ATTEMPTS => {
                log::warn!("starting without a check for expired offsets: {error}");
                return Ok(());
            }
            Err(_) => std::thread::sleep(RETRY_AFTER),
        }
        attempts += 1;
    };
    if expired.is_empty() {
        return Ok(());
    }
    let refusals = expired.into_iter().map(|topic| refusal(group, topic, &reported[topic]));
    Err(SourceError::fatal(refusals.collect::<Vec<_>>().join("; ")))
}

/// Returns the reported topics that have messages, but no offset of the group in any partition.
fn find_expired<'a>(
    clients: &Clients,
    group: &str,
    reported: &'a Reported,
) -> Result<Vec<&'a str>, SourceError> {
    let mut client = link::connect(clients)?;
    let mut queues = Vec::new();
    for topic in reported.keys() {
        match client.queue_ids(topic) {
            Ok(ids) => queues.extend(ids),
            // The topic was deleted. If it is created again, it is a new topic.
            Err(error) if error.is_fatal() => {}
            Err(error) => return Err(error),
        }
    }
    let committed = client.committed(group, &queues)?;
    let mut expired = Vec::new();
    for topic in reported.keys() {
        let own = queues.iter().zip(&committed).filter(|(queue, _)| queue.topic() == topic);
        let offsets: Vec<_> = own.map(|(_, offset)| offset).collect();
        if offsets.is_empty() || offsets.iter().any(|offset| offset.is_some()) {
            continue;
        }
        if client.queues(topic)?.iter().any(|(_, range)| !range.is_empty()) {
            expired.push(topic.as_str());
        }
    }
    Ok(expired)
}

fn refusal(group: &str, topic: &str, offsets: &BTreeMap<String, u64>) -> String {
    let named = offsets.iter().take(NAMED_MAX).map(|(queue, at)| format!("{queue} at {at}"));
    let mut last = named.collect::<Vec<_>>().join(", ");
    if offsets.len() > NAMED_MAX {
        last += &format!(" and {} more", offsets.len() - NAMED_MAX);
    }
    format!(
        "group {group} has no offsets in topic {topic}, but its state topic last reported {last}: \
         they have expired or were deleted, so messages would be repeated or skipped; choose where \
         to continue with `keylane reset --group {group} --topic {topic} --new-group --to \
         POSITION` (earliest, latest, a time, or an offset with --partition)"
    )
}
