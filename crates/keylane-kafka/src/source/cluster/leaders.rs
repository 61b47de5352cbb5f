//! Tracks partition leaders from the latest metadata, to group lookups by broker and to name the
//! broker in errors.

use std::collections::{BTreeSet, HashMap};
use std::time::{Duration, Instant};

use keylane_source::QueueId;

use crate::native::{Code, Topic};

/// How long a connection error counts as current. librdkafka repeats the same error only every
/// 30 s.
const ERROR_AGE_MAX: Duration = Duration::from_secs(45);

#[derive(Debug, Default)]
pub(crate) struct Leaders {
    /// Each partition's last known leader. An offline partition keeps its entry.
    leaders: HashMap<QueueId, i32>,
    addresses: HashMap<i32, String>,
    errors: HashMap<i32, (String, Instant)>,
    coordinator_error: Option<(String, Instant)>,
}

impl Leaders {
    pub(super) fn update(&mut self, topics: &[Topic]) {
        for topic in topics {
            self.leaders.extend(topic.leaders.iter().copied());
            self.addresses.extend(topic.brokers.iter().cloned());
        }
    }

    /// Attributes an error to the broker that its text names as `host:port/id`. librdkafka may connect
    /// to a broker before the first [`update`](Self::update) lists it.
    pub(super) fn on_connection_error(&mut self, text: &str, now: Instant) {
        if let Some((_, error)) = text.split_once("GroupCoordinator: ") {
            self.coordinator_error = Some((error.to_owned(), now));
        }
        if let Some((id, error)) = split_at_broker(text) {
            self.errors.insert(id, (error.to_owned(), now));
        }
    }

    pub(crate) fn of(&self, queue: QueueId) -> Option<i32> {
        self.leaders.get(&queue).copied()
    }

    /// Groups by leader, so that an unavailable broker fails only its own partitions.
    pub(crate) fn group<T>(&self, items: Vec<T>, queue: impl Fn(&T) -> QueueId) -> Vec<Vec<T>> {
        let mut groups = HashMap::<_, Vec<T>>::new();
        for item in items {
            groups.entry(self.leaders.get(&queue(&item))).or_default().push(item);
        }
        groups.into_values().collect()
    }

    /// Describes a stalled fetch, with the leader and its recent connection error.
    pub(crate) fn describe_stall(&self, queue: QueueId, cause: &str, now: Instant) -> String {
        let Some(id) = self.leaders.get(&queue) else {
            return format!("fetch is stalled, no leader is known: {cause}");
        };
        let error = if_recent(self.errors.get(id), now);
        format!("fetch from {} is stalled: {cause}{error}", self.name(*id))
    }

    /// Describes a failed request to the group coordinator. librdkafka retries until a timeout, and
    /// then reports only the timeout, without its cause.
    pub(crate) fn describe_coordinator(&self, code: Code, now: Instant) -> String {
        if code.is_from_broker() {
            return code.to_string();
        }
        format!("{code} (waiting for coordinator){}", self.recent_coordinator_error(now))
    }

    /// Returns the coordinator's recent connection error as a suffix for a description, or an empty
    /// string.
    pub(crate) fn recent_coordinator_error(&self, now: Instant) -> String {
        if_recent(self.coordinator_error.as_ref(), now)
    }

    /// Lists the leaders that may have caused a failed lookup. These are the leaders with a recent
    /// connection error. If no leader has such an error, all are listed.
    pub(crate) fn describe_suspects(&self, queues: &[QueueId], now: Instant) -> String {
        let ids: BTreeSet<_> = queues.iter().filter_map(|queue| self.leaders.get(queue)).collect();
        let error = |id| if_recent(self.errors.get(id), now);
        let has_errors = ids.iter().any(|id| !error(*id).is_empty());
        let suspects = ids.into_iter().filter(|id| !has_errors || !error(*id).is_empty());
        suspects.map(|id| format!("; needs {}{}", self.name(*id), error(id))).collect()
    }

    fn name(&self, id: i32) -> String {
        let address = self.addresses.get(&id).map_or("address unknown", String::as_str);
        format!("broker {id} ({address})")
    }
}

/// Returns the id in the first `host:port/id: `, and the text after it.
fn split_at_broker(text: &str) -> Option<(i32, &str)> {
    text.match_indices(": ").find_map(|(at, separator)| {
        let (address, id) = text[..at].rsplit_once('/')?;
        address.rsplit_once(':')?.1.parse::<u16>().ok()?;
        Some((id.parse().ok()?, &text[at + separator.len()..]))
    })
}

fn if_recent(error: Option<&(String, Instant)>, now: Instant) -> String {
    let recent = error.filter(|(_, at)| now < *at + ERROR_AGE_MAX);
    recent.map(|(error, _)| format!("; last connection error: {error}")).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_before_the_first_metadata_is_kept_for_its_broker() {
        let (mut leaders, now) = (Leaders::default(), Instant::now());
        for text in [
            "[thrd:kafka:9092/1]: kafka:9092/1: Disconnected: reset",
            "sasl_ssl://[::1]:9093/2: Connect failed",
            "kafka:9092/bootstrap: Disconnected",
            "GroupCoordinator/3: Timed out",
            "3/3 brokers are down",
        ] {
            leaders.on_connection_error(text, now);
        }
        let errors: BTreeSet<_> =
            leaders.errors.iter().map(|(id, (error, _))| (*id, error.as_str())).collect();
        assert_eq!(errors, [(1, "Disconnected: reset"), (2, "Connect failed")].into());
    }
}
