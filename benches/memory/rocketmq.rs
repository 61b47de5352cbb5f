//! The RocketMQ source, on the mock broker of the adaptor's tests. The broker runs in the parent
//! process.

use keylane_harness::mock_rocketmq as broker;
use keylane_rocketmq::{Config, KeyFrom, RocketMqSource};

use super::{Filled, Result, Shape};

pub(super) fn fill(shape: Shape) -> Filled {
    let cluster = broker::Cluster::start(&["a"]);
    cluster.topic("a", "t", usize::try_from(shape.queues)?);
    let mut template = broker::Put::new(vec![7; shape.bytes]);
    for (name, value) in shape.header_list() {
        template = template.with(&name, value);
    }
    for n in 0..shape.each() {
        for queue in 0..shape.queues {
            let key = (n * 7 + u64::from(queue)).to_string();
            let put = template.clone().with("KEYS", &key);
            cluster.put("a", "t", usize::try_from(queue)?, put);
        }
    }
    Ok((cluster.name_server.clone(), Box::new(cluster)))
}

pub(super) fn source(name_server: &str) -> Result<RocketMqSource> {
    Ok(RocketMqSource::new(Config::new([name_server], "g").subscribe("t", "*").key(KeyFrom::Keys))?)
}
