//! One Kafka broker, or three nodes with a replica of every partition each. The groups' coordinator
//! is the troubled broker.

use std::fs::File;
use std::io;
use std::net::TcpStream;
use std::time::{Duration, Instant};

use keylane_harness::faults::{read_frame, write_frame};
use keylane_kafka::{ClientProperties, KafkaProducer, KafkaTopics};
use keylane_lab_member::{Program, Protocol};
use keylane_source::{QueueId, TopicClient};
use rdkafka::TopicPartitionList;
use rdkafka::consumer::{BaseConsumer, Consumer};

use super::{Brokers, Placement, Record, Route, Size};
use xtask::brokers::{Broker, KafkaCluster, KafkaNode, Place};
use xtask::folders::unused_folder;
use xtask::outcome::{Ended, Failure, say};

const NODES: u8 = 3;
const TIMEOUT: Duration = Duration::from_secs(60);

/// A KIP-848 group's defaults. The local brokers have short sessions, for tests that wait for one to
/// expire. On a busy machine those would expel members, which the judge would count as repeats.
const SESSION_DEFAULTS: [(&str, &str); 2] =
    [("consumer.session.timeout.ms", "45000"), ("consumer.heartbeat.interval.ms", "5000")];

/// A guard that kills the nodes and deletes their data.
struct Servers {
    layout: Layout,
    _folder_lock: File,
}

enum Layout {
    Single(Place),
    Cluster(KafkaCluster),
}

impl Servers {
    fn new(size: Size) -> Ended<Self> {
        let name = if size == Size::OneBroker { "kafka-lab" } else { "kafka-lab-cluster" };
        let (folder, _folder_lock) = unused_folder(name)?;
        let layout = match size {
            Size::OneBroker => Layout::Single(Place { folder, ..Place::usual(Broker::Kafka) }),
            Size::SeveralBrokers => Layout::Cluster(KafkaCluster::new(NODES, Some(&folder))?),
        };
        Ok(Self { layout, _folder_lock })
    }

    /// Starts the nodes that are not running.
    fn up(&self) -> Ended<Vec<KafkaNode>> {
        match &self.layout {
            Layout::Single(place) => {
                let running = place.up()?;
                Ok(vec![KafkaNode { id: 1, address: running.address, pid: running.pid }])
            }
            Layout::Cluster(cluster) => cluster.up(),
        }
    }

    fn discard(&self) -> Ended {
        match &self.layout {
            Layout::Single(place) => place.discard(),
            Layout::Cluster(cluster) => cluster.kill().and_then(|()| cluster.delete()),
        }
    }
}

impl Drop for Servers {
    fn drop(&mut self) {
        if let Err(failure) = self.discard() {
            say(&failure.to_string());
        }
    }
}

pub(super) struct Kafka {
    producer: KafkaProducer,
    metadata: BaseConsumer,
    nodes: Vec<KafkaNode>,
    troubled: KafkaNode,
    servers: Servers,
}

fn failed<E: std::fmt::Display>(doing: &str) -> impl Fn(E) -> Failure {
    move |error| Failure::other(format!("Kafka: {doing}"), error)
}

impl Kafka {
    pub(super) fn start(size: Size) -> Ended<Self> {
        let servers = Servers::new(size)?;
        // An interrupted run may have left its cluster.
        servers.discard()?;
        let nodes = servers.up()?;
        let address = KafkaCluster::bootstrap_servers(&nodes);
        // The batch size is the default of Java's producer. A fetch never splits a batch.
        let producer = KafkaProducer::builder(&address).set("batch.size", "16384");
        // Messages wait for a broker that the case has frozen or killed.
        let producer = producer.set("message.timeout.ms", "300000");
        let producer =
            producer.set("compression.type", "none").build().map_err(failed("connect"))?;
        let metadata: BaseConsumer = rdkafka::ClientConfig::new()
            .set("bootstrap.servers", &address)
            .set("group.id", "peers")
            .set_log_level(rdkafka::config::RDKafkaLogLevel::Emerg)
            .create()
            .map_err(failed("connect"))?;
        // The first lookup creates the topic of offsets, whose only partition has the coordinator.
        let mut any = TopicPartitionList::new();
        any.add_partition("peers", 0);
        // It fails if it overtakes the coordinator's start, which does not matter here.
        _ = metadata.committed_offsets(any, TIMEOUT);
        let coordinator = preferred_leaders(&metadata, "__consumer_offsets")?[0];
        let troubled = nodes.iter().find(|node| i32::from(node.id) == coordinator).cloned();
        let troubled = troubled.ok_or_else(|| failed("find the coordinator")(coordinator))?;
        Ok(Self { producer, metadata, nodes, troubled, servers })
    }
}

/// Returns the node that leads each partition while all nodes are healthy.
fn preferred_leaders(client: &BaseConsumer, topic: &str) -> Ended<Vec<i32>> {
    let deadline = Instant::now() + TIMEOUT;
    while Instant::now() < deadline {
        let metadata = client.fetch_metadata(Some(topic), TIMEOUT).map_err(failed(topic))?;
        let mut partitions: Vec<_> =
            metadata.topics().iter().flat_map(|it| it.partitions()).collect();
        partitions.sort_by_key(|partition| partition.id());
        if !partitions.is_empty() {
            return Ok(partitions.iter().map(|partition| partition.replicas()[0]).collect());
        }
        std::thread::sleep(Duration::from_millis(100));
    }
    Err(failed(topic)("it has no partitions"))
}

impl Brokers for Kafka {
    fn kind(&self) -> Broker {
        Broker::Kafka
    }

    fn servers(&self, _: Route) -> Vec<&str> {
        self.nodes.iter().map(|node| &*node.address).collect()
    }

    fn address(&self) -> String {
        KafkaCluster::bootstrap_servers(&self.nodes)
    }

    fn troubled_address(&self) -> &str {
        &self.troubled.address
    }

    fn troubled_pid(&self) -> Ended<u32> {
        let node = self.servers.up()?.into_iter().find(|node| node.id == self.troubled.id);
        node.map(|node| node.pid).ok_or_else(|| failed("find a node")("it has ended"))
    }

    fn start_troubled(&self) -> Ended {
        self.servers.up().map(drop)
    }

    fn create_topic(&self, topic: &str, queues: u32, _: Placement) -> Ended<Vec<(QueueId, bool)>> {
        self.producer.create_topic(topic, queues).map_err(failed("create a topic"))?;
        let leaders = (0..).zip(preferred_leaders(&self.metadata, topic)?);
        let troubled = i32::from(self.troubled.id);
        Ok(leaders
            .map(|(index, leader)| (QueueId::new(topic, index), leader == troubled))
            .collect())
    }

    fn prepare_group(&self, program: &Program) -> Ended {
        if program.protocol != Some(Protocol::Kip848) {
            return Ok(());
        }
        // IncrementalAlterConfigs for one resource, of the type "group".
        let mut body = [&ONE[..], &[32], &string(&program.group), &2_i32.to_be_bytes()].concat();
        for (name, value) in SESSION_DEFAULTS {
            body.extend([string(name), vec![0], string(value)].concat()); // 0: set.
        }
        body.push(0); // Not only validated.
        alter(self.troubled_address(), 44, &body).map_err(failed("configure a group"))
    }

    fn set_quota(&self, group: &str, megabits: u32) -> Ended {
        // Each broker enforces the quota by itself.
        let bytes = f64::from(megabits) * 125_000.0 / self.nodes.len() as f64;
        // AlterClientQuotas with one entry, whose entity has one part.
        let mut body = [&ONE[..], &ONE, &string("client-id"), &string(group)].concat();
        body.extend([&ONE[..], &string("consumer_byte_rate")].concat());
        body.extend(bytes.round().to_be_bytes());
        body.extend([0, 0]); // Neither removed, nor only validated.
        alter(self.troubled_address(), 49, &body).map_err(failed("set a quota"))
    }

    fn send(&self, batches: &[(QueueId, Vec<Record>)]) -> Ended {
        let sent = self.producer.send_all(|bulk| {
            for (queue, records) in batches {
                for Record { key, payload } in records {
                    let mut record =
                        keylane_kafka::Record::to(queue.topic()).partition(queue.index());
                    if let Some(key) = key {
                        record = record.key(key.as_bytes());
                    }
                    if let Some(payload) = payload {
                        record = record.payload(payload);
                    }
                    bulk.push(record)?;
                }
            }
            Ok(())
        });
        sent.map_err(failed("send"))
    }

    fn reader(&self) -> Ended<Box<dyn TopicClient>> {
        let topics = KafkaTopics::new(self.address(), &ClientProperties::default());
        Ok(Box::new(topics.map_err(failed("connect"))?))
    }
}

const ONE: [u8; 4] = 1_i32.to_be_bytes();

fn string(text: &str) -> Vec<u8> {
    let length = i16::try_from(text.len()).expect("the lab's names are short");
    [&length.to_be_bytes(), text.as_bytes()].concat()
}

/// Sends version 0 of a request that alters one thing, and that rdkafka does not expose.
fn alter(server: &str, api_key: u8, body: &[u8]) -> io::Result<()> {
    // API key and version, correlation id, an empty client id.
    let request = [&[0, api_key, 0, 0, 0, 0, 0, 1, 0, 0], body].concat();
    let mut stream = TcpStream::connect(server)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    write_frame(&mut stream, &request)?;
    // The error code follows the correlation id, the throttle time and the number of entries.
    match read_frame(&mut stream)?.get(12..14) {
        Some([0, 0]) => Ok(()),
        code => Err(io::Error::other(format!("the broker's error code is {code:?}"))),
    }
}
