//! One Kafka broker or three nodes, real or mock.

mod mock;
mod requests;
mod servers;
mod writer;

use std::fmt;
use std::path::Path;
use std::time::Duration;

use keylane_kafka::{ClientProperties, KafkaTopics};
use keylane_source::QueueId;
use rdkafka::admin::{AdminClient, AdminOptions, NewPartitions, NewTopic, TopicReplication};
use rdkafka::client::DefaultClientContext;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::mocking::MockCoordinator;
use rdkafka::types::RDKafkaErrorCode::TopicAlreadyExists;
use rdkafka::{ClientConfig, TopicPartitionList};
use xtask::brokers::{Broker, KafkaCluster, Place};
use xtask::outcome::{Ended, Failure};

use super::{Batch, Brokers, Commits, Node, Placement, Route, Size, read_with, retry};
use crate::protocol::{Program, Protocol};
pub use mock::Mock;
pub(crate) use requests::exchange;
use servers::Servers;
pub use writer::Writer;

/// The topic whose only partition's leader coordinates all groups.
pub const OFFSETS_TOPIC: &str = "__consumer_offsets";
/// The same for transactions.
pub const TRANSACTIONS_TOPIC: &str = "__transaction_state";
/// A KIP-848 group's defaults. The local brokers have short sessions, for tests that wait for one to
/// expire. On a busy machine those would expel members, which the judge would count as repeats.
pub const SESSION_DEFAULTS: [(&str, &str); 2] =
    [("consumer.session.timeout.ms", "45000"), ("consumer.heartbeat.interval.ms", "5000")];

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const COMPACTION: [(&str, &str); 3] =
    [("cleanup.policy", "compact"), ("segment.ms", "15000"), ("min.cleanable.dirty.ratio", "0.05")];
/// The replicas of the partitions that nodes 1, 2 and 3 lead.
const REPLICAS: [[i32; 3]; 3] = [[1, 2, 3], [2, 3, 1], [3, 1, 2]];

/// Clients of a Kafka cluster.
pub struct Kafka {
    /// The nodes' addresses, in the order of their ids.
    addresses: Vec<String>,
    troubled: i32,
    writer: Writer,
    admin: AdminClient<DefaultClientContext>,
    /// The last field, so that a mock cluster outlives its clients.
    servers: Servers,
}

/// Returns the settings of a plain client that recovers quickly, so that measured recovery times
/// are those of the members.
pub fn client_config(servers: &str) -> ClientConfig {
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", servers).set("reconnect.backoff.max.ms", "500");
    config.set("topic.metadata.refresh.interval.ms", "3000").set("metadata.max.age.ms", "900000");
    config.set("allow.auto.create.topics", "false").set("enable.metrics.push", "false");
    config
}

fn failed<E: fmt::Display>(doing: &str) -> impl Fn(E) -> Failure {
    move |error| Failure::other(format!("Kafka: {doing}"), error)
}

impl Kafka {
    pub(super) fn start(like: Place, size: Size) -> Ended<Self> {
        let servers = Servers::new(like, size)?;
        let kafka = Self::new(&KafkaCluster::bootstrap_servers(&servers.up()?), servers)?;
        Ok(Self { troubled: kafka.coordinator()?, ..kafka })
    }

    /// Connects to a broker that the lab cannot stop.
    pub fn at(address: &str) -> Ended<Self> {
        Self::new(address, Servers::Foreign)
    }

    /// Starts the three nodes in this folder unless they run, and leaves them running.
    pub fn in_folder(folder: &Path) -> Ended<Self> {
        let servers = Servers::Cluster(KafkaCluster::new(3, Some(folder))?, None);
        let nodes = servers.running().ok().filter(|nodes| nodes.len() == 3);
        Self::new(
            &KafkaCluster::bootstrap_servers(&nodes.map_or_else(|| servers.up(), Ok)?),
            servers,
        )
    }

    /// Starts this many mock brokers, of which the first coordinates the groups. They store no
    /// transactional offsets, and have no time index.
    pub fn mock(brokers: i32) -> Ended<Self> {
        let mock = Mock::start(brokers);
        let address = mock.api().bootstrap_servers();
        Self::new(&address, Servers::Mock(mock))
    }

    fn new(address: &str, servers: Servers) -> Ended<Self> {
        let addresses = address.split(',').map(str::to_owned).collect();
        let admin = client_config(address).create().map_err(failed("connect"))?;
        Ok(Self { addresses, troubled: 1, writer: Writer::new(address)?, admin, servers })
    }

    /// Returns the node that coordinates the groups.
    pub fn coordinator(&self) -> Ended<i32> {
        // The first lookup creates the topic.
        let lookup = self.commits("lab", &[QueueId::new(OFFSETS_TOPIC, 0)])?;
        retry("Kafka: find the coordinator", || lookup().ok_or("no answer"))?;
        self.leader(QueueId::new(OFFSETS_TOPIC, 0))
    }

    /// Returns the node that leads a partition.
    pub fn leader(&self, queue: QueueId) -> Ended<i32> {
        Ok(leaders(&self.admin, queue.topic())?[queue.index() as usize])
    }

    /// Adds partitions until the topic has this many.
    pub fn grow_topic(&self, topic: &str, partitions: usize) -> Ended {
        let more = NewPartitions::new(topic, partitions);
        let grown = pollster::block_on(self.admin.create_partitions([&more], &AdminOptions::new()));
        let grown = grown.map_err(failed("add partitions"))?.remove(0);
        grown.map(drop).map_err(|(_, code)| failed("add partitions")(code))
    }

    /// Waits until every node knows the topic, or none does.
    pub fn await_topic(&self, topic: &str, exists: bool) -> Ended {
        self.addresses.iter().try_for_each(|node| {
            retry("Kafka: await the metadata", || match requests::knows_topic(node, topic) {
                Ok(is_known) if is_known == exists => Ok(()),
                other => Err(other),
            })
        })
    }

    /// Overrides a setting of the brokers for one KIP-848 group.
    pub fn configure_group(&self, group: &str, name: &str, value: &str) -> Ended {
        let configure = || requests::configure_group(&self.addresses[0], group, name, value);
        retry("Kafka: configure a group", configure)
    }
}

/// Returns the leader of each partition, once all have one.
fn leaders(admin: &AdminClient<DefaultClientContext>, topic: &str) -> Ended<Vec<i32>> {
    retry("Kafka: find the leaders", || {
        let metadata = admin
            .inner()
            .fetch_metadata(Some(topic), REQUEST_TIMEOUT)
            .map_err(|error| error.to_string())?;
        let partitions = metadata.topics().iter().flat_map(|topic| topic.partitions());
        let mut leaders: Vec<_> = partitions.map(|it| (it.id(), it.leader())).collect();
        leaders.sort_unstable();
        let is_led = !leaders.is_empty() && leaders.iter().all(|(_, node)| *node >= 0);
        is_led
            .then(|| leaders.into_iter().map(|(_, node)| node).collect())
            .ok_or_else(|| "none".to_owned())
    })
}

impl Brokers for Kafka {
    fn kind(&self) -> Broker {
        Broker::Kafka
    }

    fn servers(&self, _: Route) -> Vec<&str> {
        self.addresses.iter().map(String::as_str).collect()
    }

    fn troubled_address(&self) -> &str {
        &self.addresses[self.troubled.cast_unsigned() as usize - 1]
    }

    fn pids(&self, node: Node) -> Ended<Vec<u32>> {
        let is_named = |id: i32| match node {
            Node::Troubled => id == self.troubled,
            Node::Number(number) => id == number,
            Node::All => true,
        };
        let running = self.servers.running()?.into_iter();
        Ok(running.filter(|it| is_named(it.id.into())).map(|it| it.pid).collect())
    }

    fn up(&self) -> Ended {
        self.servers.up().map(drop)
    }

    /// Elects the next node as each partition's leader, while the old leader stays up.
    fn move_leaders(&self, queues: &[QueueId]) -> Ended {
        for queue in queues {
            let (topic, partition) = (queue.topic(), queue.index().cast_signed());
            let replicas = &REPLICAS[self.leader(*queue)?.cast_unsigned() as usize % 3];
            if let Servers::Mock(mock) = &self.servers {
                let moved = mock.api().partition_leader(topic, partition, Some(replicas[0]));
                moved.map_err(failed("move a leader"))?;
                continue;
            }
            retry("Kafka: move a leader", || {
                let sent = requests::elect(&self.addresses[0], topic, partition, replicas);
                if self.leader(*queue).ok() == Some(replicas[0]) { Ok(()) } else { Err(sent) }
            })?;
        }
        Ok(())
    }

    fn is_in_sync(&self) -> bool {
        self.admin.inner().fetch_metadata(None, REQUEST_TIMEOUT).is_ok_and(|metadata| {
            let mut partitions = metadata.topics().iter().flat_map(|topic| topic.partitions());
            partitions.all(|partition| partition.isr().len() == partition.replicas().len())
        })
    }

    fn indexes_timestamps(&self) -> bool {
        !matches!(self.servers, Servers::Mock(_))
    }

    fn create_topic(
        &self,
        topic: &str,
        queues: u32,
        placement: Placement,
    ) -> Ended<Vec<(QueueId, bool)>> {
        let nodes = self.addresses.len();
        let copies = if placement == Placement::Unreplicated { 1 } else { nodes };
        let replicas = REPLICAS[..nodes].iter().cycle().take(queues as usize);
        let replicas: Vec<_> = replicas.map(|all| &all[..copies]).collect();
        if let Servers::Mock(mock) = &self.servers {
            let (api, copies) = (mock.api(), REPLICAS[0][nodes - 1]);
            api.create_topic(topic, queues.cast_signed(), copies).map_err(failed(topic))?;
            for (index, replicas) in (0..).zip(&replicas) {
                api.partition_leader(topic, index, Some(replicas[0])).map_err(failed(topic))?;
            }
        } else {
            let replication = match nodes {
                1 => TopicReplication::Fixed(1),
                _ => TopicReplication::Variable(&replicas),
            };
            let mut new = NewTopic::new(topic, queues.cast_signed(), replication);
            new.config = match placement {
                Placement::Unreplicated => vec![("min.insync.replicas", "1")],
                Placement::Compacted => COMPACTION.to_vec(),
                _ => Vec::new(),
            };
            retry("Kafka: create a topic", || {
                let created = self.admin.create_topics([&new], &AdminOptions::new());
                match pollster::block_on(created).as_deref() {
                    Ok([Ok(_) | Err((_, TopicAlreadyExists))]) => Ok(()),
                    other => Err(format!("{other:?}")),
                }
            })?;
            // A client refreshes every topic that it has looked up, also a deleted one.
            leaders(&client_config(&self.address()).create().map_err(failed("connect"))?, topic)?;
        }
        let queues = (0..).zip(replicas);
        Ok(queues.map(|(at, nodes)| (QueueId::new(topic, at), nodes[0] == self.troubled)).collect())
    }

    fn discard_topics(&self, topics: &[&str]) {
        if matches!(self.servers, Servers::Cluster(_, None)) {
            _ = pollster::block_on(self.admin.delete_topics(topics, &AdminOptions::new()));
        }
    }

    fn prepare_group(&self, program: &Program) -> Ended {
        if let Servers::Mock(mock) = &self.servers {
            let group = MockCoordinator::Group(program.group.clone());
            return mock.api().coordinator(group, 1).map_err(failed("place a coordinator"));
        }
        let settings = match &program.tuning {
            _ if program.protocol != Some(Protocol::Kip848) => Vec::new(),
            Some(tuning) => tuning.group_settings.iter().map(|it| (&*it.0, &*it.1)).collect(),
            None => SESSION_DEFAULTS.to_vec(),
        };
        settings.iter().try_for_each(|it| self.configure_group(&program.group, it.0, it.1))
    }

    fn set_quota(&self, client: &str, bytes: f64) -> Ended {
        // Each broker enforces the quota by itself.
        let bytes = (bytes / self.addresses.len() as f64).round();
        retry("Kafka: set a quota", || requests::limit_fetches(&self.addresses[0], client, bytes))
    }

    fn send(&self, batches: &[Batch]) -> Ended {
        self.writer.send(batches)
    }

    fn commits(&self, group: &str, queues: &[QueueId]) -> Ended<Commits<'_>> {
        let mut config = client_config(&self.address());
        // Returns the last committed offsets instead of waiting for open transactions.
        config.set("group.id", group).set("isolation.level", "read_uncommitted");
        let client: BaseConsumer = config.create().map_err(failed("connect"))?;
        let queues = queues.to_vec();
        Ok(Box::new(move || {
            let mut asked = TopicPartitionList::new();
            for queue in &queues {
                asked.add_partition(queue.topic(), queue.index().cast_signed());
            }
            let found = client.committed_offsets(asked, REQUEST_TIMEOUT).ok()?;
            let offset = |queue: &QueueId| {
                let partition = found.find_partition(queue.topic(), queue.index().cast_signed())?;
                partition.error().ok()?;
                Some(u64::try_from(partition.offset().to_raw()?).unwrap_or_default())
            };
            queues.iter().map(offset).collect()
        }))
    }

    fn read(&self, topic: &str) -> Ended<Vec<String>> {
        let reader = KafkaTopics::new(self.address(), &ClientProperties::default());
        read_with(&mut reader.map_err(failed("connect"))?, topic)
    }
}

impl fmt::Debug for Kafka {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Kafka").field(&self.addresses).finish()
    }
}
