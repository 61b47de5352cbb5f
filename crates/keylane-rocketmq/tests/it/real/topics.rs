//! Creates and changes topics as `mqadmin updateTopic` does.

use std::sync::Arc;
use std::time::Instant;

use keylane_rocketmq::{Client, Route};

use crate::engine::until;

/// Creates or changes a topic on one broker, and returns whether the broker has confirmed that.
pub(crate) fn configure_topic(
    client: &Client,
    address: &str,
    topic: &str,
    [readable, writable]: [u32; 2],
    permission: u8,
) -> bool {
    let fields = vec![
        ("topic", topic.to_owned()),
        ("defaultTopic", "TBW102".to_owned()),
        ("readQueueNums", readable.to_string()),
        ("writeQueueNums", writable.to_string()),
        ("perm", permission.to_string()),
        ("topicFilterType", "SINGLE_TAG".to_owned()),
        ("order", "false".to_owned()),
    ];
    matches!(client.operate(address, 17, fields, Vec::new()), Ok((0, _)))
}

/// Creates or resizes a topic. Two brokers get half of the queues each, and the second an odd one.
pub(crate) fn create_topic(client: &Client, topic: &str, queues: u32) -> Arc<Route> {
    // A broker that has just started, and uses TLS to its name server, is known there only after
    // its second registration ten seconds later.
    until("a broker is registered", || {
        client.route("DefaultCluster").map(drop).map_err(|error| error.to_string())
    });
    let cluster = client.route("DefaultCluster").unwrap();
    let counts = match cluster.masters().count() {
        2 => vec![queues / 2, queues.div_ceil(2)],
        masters => vec![queues; masters],
    };
    let create = |extra: u32| {
        for ((_, address), count) in cluster.masters().zip(&counts) {
            if *count > 0 {
                // A failure shows in the route.
                configure_topic(client, address, topic, [count + extra; 2], 6);
            }
        }
    };
    let mut route = None;
    let mut created = Instant::now();
    create(0);
    until("the topic has its queues", || {
        if created.elapsed() > Client::TIMEOUT {
            // Among concurrent topic changes, the name server can miss a new queue count. The
            // broker ignores a repeated request, so only another change makes it register again.
            create(1);
            create(0);
            created = Instant::now();
        }
        let found = route.insert(client.route(topic).map_err(|error| error.to_string())?);
        if found.readable().len() == queues as usize { Ok(()) } else { Err(format!("{found:?}")) }
    });
    route.unwrap()
}
