//! Reports where a group starts, and whether its dead-letter topic is compacted. Both the check and
//! a starting service use this.

use std::collections::HashSet;
use std::sync::{Arc, mpsc};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use keylane::source::{Committed, EndOffset, SourceError, SourceEvent, TopicClient};
use keylane::{QueueId, StartFrom};
use serde_json::json;

use super::reader::{Ranges, Reader};
use super::threads;
use crate::Error;
use crate::finding::Finding;
use crate::plan::EnginePlan;
use crate::source::Broker;

/// The maximum number of partitions that a finding's text names. Its JSON facts list all of them.
const NAMED_MAX: usize = 8;
const LISTING_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a stop waits for the thread that looks up cleanup policies to close its client.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a start waits for the dead-letter topic's cleanup policy. It allows for a TLS handshake
/// and a login, and is all that an unreachable broker adds to the start.
const POLICY_TIMEOUT: Duration = Duration::from_secs(5);
const FIX_FOR_COMPACTION: &str = "set its cleanup.policy to delete";

/// Returns whether the topic is compacted. An error counts as `false`, because reading the policy
/// needs a permission that consuming does not.
pub(super) fn is_compacted(client: &mut dyn TopicClient, topic: &str) -> bool {
    matches!(client.topic_setting(topic, "cleanup.policy"), Ok(Some(it)) if it.contains("compact"))
}

fn loses_letters(topic: &str) -> String {
    format!(
        "the dead-letter topic {topic} is compacted, so only the last letter of each key survives"
    )
}

pub(super) fn dead_letters(client: &mut dyn TopicClient, topic: &str) -> Option<Finding> {
    match client.topic_setting(topic, "cleanup.policy") {
        Ok(policy) => policy?
            .contains("compact")
            .then(|| Finding::fault("dead_letters", loses_letters(topic), FIX_FOR_COMPACTION)),
        Err(error) => {
            Some(Finding::warning("dead_letters", error, "make sure that it is not compacted"))
        }
    }
}

fn list(items: &[String]) -> String {
    match items.split_at_checked(NAMED_MAX) {
        Some((named, rest @ [_, ..])) => format!("{} and {} more", named.join(", "), rest.len()),
        _ => items.join(", "),
    }
}

/// Finds where the group would start in each partition of a topic, and its backlog.
pub(super) fn positions(
    reader: &mut Reader,
    (group, start_from): (&str, StartFrom),
    (topic, ranges): (&str, &Ranges),
) -> Result<Vec<Finding>, SourceError> {
    let queues: Vec<_> = ranges.iter().map(|(queue, _)| *queue).collect();
    let committed = reader.committed(group, &queues)?;
    // Once a topic has any commit, sources read an uncommitted partition from its start, regardless
    // of `start_from`.
    let is_new_group = committed.iter().all(Option::is_none);
    let defaults: Vec<_> = match start_from {
        StartFrom::Latest if is_new_group => ranges.iter().map(|(_, it)| it.end).collect(),
        StartFrom::TimestampMs(_) if is_new_group => reader.locate(&queues, start_from.into())?,
        _ => ranges.iter().map(|(_, it)| it.start).collect(),
    };
    let (mut starts, mut uncommitted, mut deleted, mut facts) = (vec![], vec![], vec![], vec![]);
    let mut total = 0_u64;
    for (((queue, range), committed), default) in ranges.iter().zip(committed).zip(defaults) {
        let start = committed.unwrap_or(default);
        // A running group may have committed past the end offset that was looked up earlier.
        let backlog = range.end.get().saturating_sub(start.max(range.start).get());
        total = total.saturating_add(backlog);
        starts.push(format!("{queue} at {start}"));
        if start < range.start {
            deleted.push(format!("{queue} ({} offsets)", start.distance_to(range.start)));
        } else if committed.is_none() && !is_new_group && backlog > 0 {
            uncommitted.push(format!("{queue} ({backlog} messages)"));
        }
        facts.push(json!({
            "partition": queue.to_string(), "start": start.get(), "backlog": backlog,
            "committed": committed.is_some(),
        }));
    }
    let verb = if is_new_group { "is new, and starts" } else { "continues" };
    let what = format!("{topic}: the group {verb} with a backlog of {total}: {}", list(&starts));
    let facts = json!({ "topic": topic, "backlog": total, "partitions": facts });
    let mut findings = vec![Finding::passed("start", what).with_facts(facts)];
    if !uncommitted.is_empty() {
        let what = format!("never committed, so read from the start: {}", list(&uncommitted));
        let fix = "to skip those, stop the group, and run `keylane reset` with --partition and --to latest";
        findings.push(Finding::warning("start", what, fix));
    }
    if !deleted.is_empty() {
        let what = format!("deleted before the group has read them: {}", list(&deleted));
        findings.push(Finding::warning("start", what, "out_of_range decides where it continues"));
    }
    Ok(findings)
}

/// Repeats the check's findings about start positions and compaction when a service starts, for
/// users who skip the check.
pub(crate) struct StartReport {
    /// The topics for which this member has seen a committed offset.
    committed: HashSet<&'static str>,
    /// The queues that were assigned without a committed offset, until their first fetch.
    uncommitted: HashSet<QueueId>,
    lookup: Option<JoinHandle<()>>,
}

impl Drop for StartReport {
    fn drop(&mut self) {
        if let Some(lookup) = self.lookup.take() {
            threads::join(lookup, Instant::now() + CLOSE_TIMEOUT);
        }
    }
}

impl StartReport {
    /// Looks up the topics' cleanup policies on a thread, so that an unresponsive broker cannot
    /// prevent the start. Fails if the dead-letter topic is compacted.
    pub(crate) fn new(broker: Option<&Arc<dyn Broker>>, plan: &EnginePlan) -> Result<Self, Error> {
        let mut report =
            Self { committed: HashSet::new(), uncommitted: HashSet::new(), lookup: None };
        let Some(broker) = broker.filter(|broker| broker.name().kind == "kafka").cloned() else {
            return Ok(report);
        };
        let subscription = plan.subscription.clone();
        let watches = Arc::clone(&plan.watches);
        let (sender, verdict) = mpsc::channel();
        let look_up = move || {
            let Ok(mut client) = broker.client() else { return };
            let mut letters = subscription.letters.all().into_iter();
            if let Some(topic) = letters.find(|topic| is_compacted(&mut *client, &topic.name)) {
                _ = sender.send(topic.clone());
                return;
            }
            drop(sender);
            let (topics, _) = broker.expand(&subscription, Instant::now() + LISTING_TIMEOUT);
            for topic in topics.into_iter().filter(|topic| is_compacted(&mut *client, topic)) {
                watches.of_topic(&topic).set_compacted(topic);
            }
        };
        let thread = std::thread::Builder::new().name("keylane-topics".into()).spawn(look_up);
        let thread = thread.map_err(|error| Error::start("look up the cleanup policies", error))?;
        report.lookup = Some(thread);
        if !plan.subscription.letters.is_empty()
            && let Ok(topic) = verdict.recv_timeout(POLICY_TIMEOUT)
        {
            let problem = format!("{}; {FIX_FOR_COMPACTION}", loses_letters(&topic.name));
            return Err(plan.settings.invalid(&topic.setting, problem));
        }
        Ok(report)
    }

    pub(crate) fn observe(&mut self, event: &SourceEvent) {
        match event {
            // Only the assignment event reveals that a queue has no committed offset. A later
            // lookup may instead return the start position that the source has stored meanwhile.
            SourceEvent::Assigned { queue, committed, .. } => match committed {
                Committed::None => _ = self.uncommitted.insert(*queue),
                Committed::At { .. } => {
                    self.uncommitted.remove(queue);
                    self.committed.insert(queue.topic());
                }
                _ => {}
            },
            // Ignore an empty fetch that only reports the position after a seek.
            SourceEvent::Fetched(fetch)
                if fetch.messages.is_empty() && fetch.end != EndOffset::At(fetch.position) => {}
            SourceEvent::Fetched(fetch) if self.uncommitted.remove(&fetch.queue) => {
                let Some(first) = fetch.messages.first().map(|it| it.offset().get()) else {
                    return;
                };
                let end = if let EndOffset::At(end) = fetch.end { end } else { fetch.position };
                let (queue, backlog) = (fetch.queue, end.get().saturating_sub(first));
                let is_odd = self.committed.contains(queue.topic());
                log::log!(
                    if is_odd { log::Level::Warn } else { log::Level::Info },
                    "{queue} was never committed, so its {backlog} messages from offset {first} are \
                     delivered; `keylane seek --partition {queue} --to latest` skips them"
                );
            }
            _ => {}
        }
    }
}
