//! Decides when a classic member with `client.rack` checks its subscription against the metadata.
//! A state machine without clock or I/O.
//!
//! At each periodic refresh, librdkafka rejoins if the racks of a partition's replicas have changed
//! (KIP-881). Metadata omits a broker that is down, so a restart counts as two changes. The
//! periodic refresh is therefore off. Instead, the source lists all topics, which makes librdkafka
//! do the same check. The source requests that listing only while no broker is missing, or when a
//! topic has really changed.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use crate::config::Topics;
use crate::connections::REFRESH_EVERY;
use crate::native::Topic;

/// librdkafka's default metadata refresh interval, which is enough to find moved replicas. A broker
/// that is missing for this long has left the cluster.
const SLOW_REFRESH: Duration = Duration::from_secs(300);
/// The metadata probes cover this many topics in 24 s. With more topics, only a frequent listing of
/// all topics finds changes soon enough.
const PROBED_TOPICS_MAX: usize = 64;

#[derive(Debug)]
pub(super) struct RackRefresh {
    /// The interval between listings. The interval is short if the subscription has a pattern or
    /// many topics, because then only a listing finds changes soon enough.
    interval: Duration,
    /// The number of partitions of each topic, or 0 if it does not exist.
    partitions: HashMap<String, usize>,
    /// The number of brokers when none is down, and the last time that all of those brokers were
    /// seen.
    brokers: (usize, Instant),
    due_at: Instant,
    /// Whether a topic has changed since the last listing was requested.
    has_changed: bool,
}

impl RackRefresh {
    pub(super) fn new(topics: &Topics, now: Instant) -> Self {
        let needs_listing = matches!(topics, Topics::Subscribe(all)
            if all.len() > PROBED_TOPICS_MAX || all.iter().any(|it| it.starts_with('^')));
        Self {
            interval: if needs_listing { REFRESH_EVERY } else { SLOW_REFRESH },
            partitions: HashMap::new(),
            brokers: (0, now),
            due_at: now + REFRESH_EVERY,
            has_changed: false,
        }
    }

    /// Records the response to a metadata probe, and returns whether to list all topics now.
    pub(super) fn on_metadata(&mut self, topics: &[Topic], now: Instant) -> bool {
        for topic in topics {
            let count = match &topic.partitions {
                Ok(partitions) => partitions.len(),
                Err(code) if code.rejects_topic() => 0,
                Err(_) => continue,
            };
            match self.partitions.insert(topic.name.clone(), count) {
                Some(known) => self.has_changed |= known != count,
                // The topic may have changed since the join.
                None => self.due_at = self.due_at.min(now + REFRESH_EVERY),
            }
        }
        let Some(brokers) = topics.last().map(|topic| topic.brokers.len()) else { return false };
        let is_complete = brokers >= self.brokers.0 || now >= self.brokers.1 + SLOW_REFRESH;
        if is_complete {
            self.brokers = (brokers, now);
        }
        if std::mem::take(&mut self.has_changed) {
            // List again later, because the responding broker may not know of the change yet.
            self.due_at = now + REFRESH_EVERY;
        } else if is_complete && now >= self.due_at {
            self.due_at = now + self.interval;
        } else {
            return false;
        }
        true
    }

    pub(super) fn on_listing_failed(&mut self, now: Instant) {
        self.due_at = now;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::native::Code;

    /// Probes every 10 s; `cluster` gives the partition and broker counts at each second. Returns
    /// the seconds at which a listing is due.
    fn listings(subscribed: &str, cluster: impl Fn(u64) -> (u32, i32)) -> Vec<u64> {
        let start = Instant::now();
        let topics = Topics::Subscribe(subscribed.split(',').map(str::to_owned).collect());
        let mut refresh = RackRefresh::new(&topics, start);
        let probe = |second: &u64| {
            let (partitions, brokers) = cluster(*second);
            let partitions = Vec::from_iter(0..partitions);
            let topic = Topic {
                name: "t".to_owned(),
                partitions: Some(partitions).filter(|it| !it.is_empty()).ok_or(Code::UNKNOWN_TOPIC),
                leaders: Vec::new(),
                brokers: (0..brokers).map(|id| (id, String::new())).collect(),
            };
            refresh.on_metadata(&[topic], start + Duration::from_secs(*second))
        };
        (0..400).step_by(10).filter(probe).collect()
    }

    #[test]
    fn a_periodic_listing_waits_for_a_missing_broker_until_it_has_left() {
        assert_eq!(listings("t", |_| (1, 3)), [20, 320]);
        let restart =
            |second| (1, if (10..350).contains(&second) && second != 100 { 2 } else { 3 });
        assert_eq!(listings("^t", restart), [100, 350, 370, 390]);
        assert_eq!(listings("t", |second| (1, if second < 10 { 3 } else { 2 })), [300]);
    }

    #[test]
    fn many_topics_are_listed_as_often_as_a_pattern() {
        let names = Vec::from_iter((0..100).map(|n| format!("t{n}"))).join(",");
        assert_eq!(listings(&names, |_| (1, 3))[..3], [20, 40, 60]);
    }

    #[test]
    fn a_changed_topic_is_listed_at_once_and_again_later() {
        assert_eq!(listings("t", |second| ((second >= 100).into(), 3)), [20, 100, 120]);
        assert_eq!(listings("t", |second| if second < 200 { (1, 3) } else { (2, 2) }), [20, 200]);
    }
}
