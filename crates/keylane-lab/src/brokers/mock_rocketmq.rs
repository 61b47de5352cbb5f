//! The harness's mock of RocketMQ, in the lab's process.

use std::fmt;

use keylane_harness::mock_rocketmq::proxy::Topology;
use keylane_harness::mock_rocketmq::{Cluster, Put};
use keylane_source::QueueId;
use xtask::brokers::Broker;
use xtask::outcome::Ended;

use super::{Batch, Brokers, Commits, Placement, Route};
use crate::protocol::{Program, now_us};

/// Mock brokers, whose clients all take one route.
pub struct MockRocketMq {
    cluster: Cluster,
    names: Vec<&'static str>,
    servers: Vec<String>,
}

impl MockRocketMq {
    /// Starts brokers with these names.
    pub fn start(names: &[&'static str], route: Route) -> Self {
        let topology = if route == Route::Proxy { Topology::Proxied } else { Topology::Direct };
        let cluster = topology.start(names);
        let mut servers = vec![cluster.name_server.clone()];
        if route == Route::Direct {
            servers.extend(names.iter().map(|name| cluster.state().brokers[*name].address.clone()));
        }
        Self { cluster, names: names.to_vec(), servers }
    }

    /// The mock's own controls.
    pub fn cluster(&self) -> &Cluster {
        &self.cluster
    }
}

impl Brokers for MockRocketMq {
    fn kind(&self) -> Broker {
        Broker::Rocketmq
    }

    fn servers(&self, _: Route) -> Vec<&str> {
        self.servers.iter().map(String::as_str).collect()
    }

    fn troubled_address(&self) -> &str {
        self.servers.get(1).unwrap_or(&self.servers[0])
    }

    fn create_topic(&self, topic: &str, queues: u32, _: Placement) -> Ended<Vec<(QueueId, bool)>> {
        let each = (queues as usize).div_ceil(self.names.len());
        let mut queues = Vec::new();
        for name in &self.names {
            self.cluster.topic(name, topic, each);
            let ids = (0..).take(each).map(|index| QueueId::on_broker(topic, name, index));
            queues.extend(ids.map(|id| (id, *name == self.names[0])));
        }
        Ok(queues)
    }

    fn prepare_group(&self, _: &Program) -> Ended {
        Ok(())
    }

    fn send(&self, batches: &[Batch]) -> Ended {
        self.cluster.change(|state| {
            for Batch { queue, records, .. } in batches {
                let broker = queue.broker().and_then(|name| state.brokers.get_mut(name));
                let logs = broker.and_then(|broker| broker.topics.get_mut(queue.topic()));
                let log = &mut logs.expect("the topic was created")[queue.index() as usize];
                for record in records {
                    let mut put = Put::new(record.payload.clone().unwrap_or_default());
                    put.stored_ms = record.timestamp_ms.unwrap_or((now_us() / 1_000).cast_signed());
                    log.put(record.key.iter().fold(put, |put, key| put.with("__SHARDINGKEY", key)));
                }
            }
        });
        Ok(())
    }

    fn commits(&self, group: &str, queues: &[QueueId]) -> Ended<Commits<'_>> {
        let (group, queues) = (group.to_owned(), queues.to_vec());
        Ok(Box::new(move || {
            let committed = |queue: &QueueId| {
                let (broker, index) = (queue.broker()?, queue.index().cast_signed());
                self.cluster.committed(broker, &group, queue.topic(), index)?.try_into().ok()
            };
            Some(queues.iter().map(|queue| committed(queue).unwrap_or_default()).collect())
        }))
    }

    fn read(&self, topic: &str) -> Ended<Vec<String>> {
        let state = self.cluster.state();
        let logs = state.brokers.values().filter_map(|broker| broker.topics.get(topic)).flatten();
        let puts = logs.flat_map(|log| &log.messages).flatten();
        Ok(puts.map(|put| String::from_utf8_lossy(&put.body).into_owned()).collect())
    }
}

impl fmt::Debug for MockRocketMq {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("MockRocketMq").field(&self.servers).finish()
    }
}
