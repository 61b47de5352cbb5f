//! Reports when the lack of sharding keys limits a topic to one listener call per queue.
//!
//! This is a problem only if several values of `KEYS` recur, because `KEYS` is then probably a better
//! key. Otherwise it is logged as information.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicBool, Ordering};

use keylane_source::{Fetch, Hazard, Offset, ProblemChange, ProblemReporter, QueueId, SourceEvent};
use xxhash_rust::xxh3::xxh3_64;

use crate::key::{QueueOrder, has_sharding_key};
use crate::wire::properties::KEYS;
use crate::{Config, KeyFrom};

/// The number of messages to sample from the start of each topic.
const SAMPLE_MAX: usize = 10_000;
/// A value of `KEYS` recurs once it is in this many messages. A producer's resend makes only two.
const OCCURRENCES_MIN: usize = 3;
/// The number of recurring values that suggests an entity's id. A constant has only one.
const RECURRING_MIN: usize = 5;

pub(super) struct QueueKeyWatch {
    /// Whether the engine orders by the source's keys: it is key-sharded, and has no `route_by`.
    are_keys_used: AtomicBool,
    /// The samples that have not been evaluated, by topic.
    topics: HashMap<String, Sample>,
    problems: ProblemReporter,
}

#[derive(Default)]
struct Sample {
    rule: KeyFrom,
    messages: usize,
    /// The number of messages without a sharding key.
    keyed_by_queue: usize,
    /// The last offset and the number of messages of each value of `KEYS`, by its queue and hash.
    values: HashMap<(QueueId, u64), (Offset, usize)>,
    /// The number of messages whose `KEYS` an earlier message had.
    repeats: usize,
    /// The hashes of the values that recur.
    recurring: HashSet<u64>,
}

impl QueueKeyWatch {
    pub(super) fn new(config: &Config, problems: ProblemReporter) -> Self {
        let mut topics = HashMap::new();
        for (topic, _) in &config.subscriptions {
            let rule = config.keys.of(topic).clone();
            if matches!(rule, KeyFrom::ShardingKey | KeyFrom::ShardingKeyOrQueue) {
                topics.insert(topic.clone(), Sample { rule, ..Sample::default() });
            }
        }
        Self { are_keys_used: AtomicBool::new(false), topics, problems }
    }

    pub(super) fn mark_keys_used(&self) {
        self.are_keys_used.store(true, Ordering::Relaxed);
    }

    /// Examines the new events of a poll.
    pub(super) fn observe(&mut self, events: &[SourceEvent], order: Option<&QueueOrder>) {
        if self.topics.is_empty() {
            return;
        }
        for event in events {
            if let SourceEvent::Fetched(fetch) = event
                && let Some(sample) = self.topics.get_mut(fetch.queue.topic())
            {
                sample.add(fetch);
            }
        }
        let is_applied = |rule: &KeyFrom| match rule {
            KeyFrom::ShardingKey => order.is_some_and(QueueOrder::is_adopted),
            _ => self.are_keys_used.load(Ordering::Relaxed),
        };
        let is_due = |sample: &Sample| sample.is_conclusive() && is_applied(&sample.rule);
        for (topic, sample) in self.topics.extract_if(|_, sample| is_due(sample)) {
            sample.report(&topic, &self.problems);
        }
    }
}

impl Sample {
    fn add(&mut self, fetch: &Fetch) {
        if self.messages == SAMPLE_MAX {
            return;
        }
        let queue_name = fetch.queue.to_string();
        for message in fetch.messages.iter().take(SAMPLE_MAX - self.messages) {
            self.messages += 1;
            let has_own_lane = match self.rule {
                KeyFrom::ShardingKey => has_sharding_key(message),
                _ => message.key() != Some(queue_name.as_bytes()),
            };
            if has_own_lane {
                continue;
            }
            self.keyed_by_queue += 1;
            if let Some(keys) = message.headers().first(KEYS).flatten() {
                self.count(fetch.queue, message.offset(), xxh3_64(keys));
            }
        }
        if self.messages == SAMPLE_MAX {
            self.values = HashMap::new();
        }
    }

    fn count(&mut self, queue: QueueId, offset: Offset, hash: u64) {
        let (last, occurrences) = self.values.entry((queue, hash)).or_insert((offset, 1));
        // A message that is fetched again does not count as a repeated key.
        if offset <= *last {
            return;
        }
        *last = offset;
        *occurrences += 1;
        self.repeats += 1;
        if *occurrences >= OCCURRENCES_MIN {
            self.recurring.insert(hash);
        }
    }

    /// Whether several values of `KEYS` recur, and at least a quarter of the messages repeat one.
    fn has_entities(&self) -> bool {
        self.recurring.len() >= RECURRING_MIN && 4 * self.repeats >= self.keyed_by_queue
    }

    fn is_limited(&self) -> bool {
        2 * self.keyed_by_queue > self.messages
    }

    fn is_conclusive(&self) -> bool {
        self.messages == SAMPLE_MAX || (self.has_entities() && self.is_limited())
    }

    fn report(&self, topic: &str, problems: &ProblemReporter) {
        if !self.is_limited() {
            return;
        }
        let limit = "most messages have no sharding key, so each queue runs one call at a time";
        if self.has_entities() {
            let text = format!(
                "{topic}: {limit}. Their KEYS repeat. If KEYS identifies the entity whose messages \
                 must stay in order, run this topic's keys in parallel: set \
                 rocketmq.topics.{topic}.key = \"keys\", or select KEYS in a program's setting \
                 `topic_key`"
            );
            problems.report(Hazard::Throughput, topic, ProblemChange::Began(text));
        } else {
            log::info!(
                "{topic}: {limit}. To run keys in parallel, select the entity's id with the \
                 setting rocketmq.topics.{topic}.key, or with a program's `topic_key` or `route_by`"
            );
        }
    }
}
