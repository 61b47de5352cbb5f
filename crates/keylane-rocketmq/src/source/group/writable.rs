//! Notices changes of a topic's writable queues, which move keys between queues, and writable
//! queues that cannot be read.

use std::collections::BTreeMap;

use keylane_source::QueueId;

use crate::Route;

/// The number of queues that producers choose from, by broker name.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Writable(BTreeMap<&'static str, usize>);

impl Writable {
    /// Applies a route, and returns a warning if keys move.
    pub(super) fn update(&mut self, topic: &str, route: &Route) -> Option<String> {
        let mut next = Self::default();
        let queues = route.ordered().unwrap_or(route.writable());
        // Java's producers skip a broker that has no master, unless the topic is ordered.
        let is_used = |broker: &&str| route.ordered().is_some() || route.master(broker).is_some();
        for broker in queues.iter().filter_map(|queue| queue.broker()).filter(is_used) {
            *next.0.entry(broker).or_default() += 1;
        }
        // Without writable queues nothing is sent, so no key moves.
        if next.0.is_empty() || next == *self {
            return None;
        }
        let previous = std::mem::replace(self, next);
        (!previous.0.is_empty()).then(|| {
            format!(
                "rocketmq: the writable queues of topic {topic} have changed from {previous} to \
                 {self}. Producers now send many keys to another queue, so a key's new messages \
                 can overtake its unfinished ones; see \"Add queues\" in the RocketMQ guide to \
                 keep their order"
            )
        })
    }
}

/// Describes the queues that producers can write and no member can read, if there are any.
pub(super) fn unreadable(topic: &str, route: &Route) -> Option<String> {
    let is_unreadable = |queue: &&QueueId| route.readable().binary_search(queue).is_err();
    let queues: Vec<_> = route.writable().iter().filter(is_unreadable).collect();
    let describe = |queues: &[&QueueId]| {
        let broker = queues[0].broker().unwrap_or_default();
        match queues {
            [first, .., last] => {
                format!("queues {} to {} on {broker}", first.index(), last.index())
            }
            _ => format!("queue {} on {broker}", queues[0].index()),
        }
    };
    let by_broker = queues.chunk_by(|one, next| one.broker() == next.broker());
    let list = by_broker.map(describe).collect::<Vec<_>>().join(", ");
    (!list.is_empty()).then(|| {
        format!(
            "topic {topic}: writable but not readable, and so not consumed: {list}; set the topic's \
             permission to 6, and readQueueNums to at least writeQueueNums"
        )
    })
}

impl std::fmt::Display for Writable {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let counts = self.0.iter().map(|(broker, count)| format!("{count} on {broker}"));
        f.write_str(&counts.collect::<Vec<_>>().join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::body::from_json;

    fn route(replica: u8, readable: u8, writable: u8) -> Route {
        let json = format!(
            r#"{{"brokerDatas":[{{"brokerAddrs":{{"{replica}":"h:1"}},"brokerName":"a"}}],
                "queueDatas":[{{"brokerName":"a","perm":6,"readQueueNums":{readable},
                "writeQueueNums":{writable}}}]}}"#
        );
        Route::new("t", from_json(json.as_bytes()).unwrap())
    }

    #[test]
    fn neither_readable_queues_nor_the_failover_of_a_single_broker_move_keys() {
        let mut writable = Writable::default();
        let routes = [route(0, 2, 2), route(0, 4, 2), route(1, 4, 2), route(0, 4, 2)];
        assert_eq!(routes.map(|route| writable.update("t", &route)), [None, None, None, None]);
        assert_eq!(writable.update("t", &route(1, 4, 4)), None);
        assert!(writable.update("t", &route(0, 4, 4)).unwrap().contains("from 2 on a to 4 on a."));
    }
}
