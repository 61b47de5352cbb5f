//! Partition leaders from the latest metadata: lookups are grouped by them, and problems name them.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use keylane_source::QueueId;

use crate::native::Topic;

/// How long a connection error counts as current. librdkafka repeats one only every 30 s.
const ERROR_AGE_MAX: Duration = Duration::from_secs(45);

#[derive(Debug, Default)]
pub(super) struct Leaders {
    /// The last known leader; a partition that is offline keeps its entry.
    leaders: HashMap<QueueId, i32>,
    addresses: HashMap<i32, String>,
    errors: HashMap<i32, (String, Instant)>,
}

impl Leaders {
    pub(super) fn update(&mut self, topics: &[Topic]) {
        for topic in topics {
            self.leaders.extend(topic.leaders.iter().copied());
            self.addresses.extend(topic.brokers.iter().cloned());
        }
    }

    /// Attributes an error to the broker that its text names as `host:port/id`.
    pub(super) fn on_connection_error(&mut self, text: &str, now: Instant) {
        for (id, address) in &self.addresses {
            if let Some((_, error)) = text.split_once(&format!("{address}/{id}: ")) {
                self.errors.insert(*id, (error.to_owned(), now));
            }
        }
    }

    /// Groups by leader, so that an unavailable broker fails only its own partitions.
    pub(super) fn group<T>(&self, items: Vec<T>, queue: impl Fn(&T) -> QueueId) -> Vec<Vec<T>> {
        let mut groups = HashMap::<_, Vec<T>>::new();
        for item in items {
            groups.entry(self.leaders.get(&queue(&item))).or_default().push(item);
        }
        groups.into_values().collect()
    }

    /// Describes a stalled fetch, with the leader and its recent connection error.
    pub(super) fn describe_stall(&self, queue: QueueId, cause: &str, now: Instant) -> String {
        let Some(id) = self.leaders.get(&queue) else {
            return format!("fetch is stalled, no leader is known: {cause}");
        };
        let address = self.addresses.get(id).map_or("address unknown", String::as_str);
        let text = format!("fetch from broker {id} ({address}) is stalled: {cause}");
        match self.errors.get(id).filter(|(_, at)| now < *at + ERROR_AGE_MAX) {
            Some((error, _)) => format!("{text}; last connection error: {error}"),
            None => text,
        }
    }
}
