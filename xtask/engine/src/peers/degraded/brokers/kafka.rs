//! Three Kafka nodes, each with a replica of every partition. The groups' coordinator is the
//! troubled broker.

use std::fs::File;
use std::io;
use std::net::TcpStream;
use std::time::{Duration, Instant};

use keylane_harness::faults::{read_frame, write_frame};
use keylane_kafka::{KafkaProducer, Record};
use keylane_source::QueueId;
use rdkafka::TopicPartitionList;
use rdkafka::consumer::{BaseConsumer, Consumer};

use super::Brokers;
use crate::brokers::{KafkaCluster, KafkaNode};
use crate::folders::unused_folder;
use crate::outcome::{Ended, Failure, say};
use crate::peers::degraded::case::{Case, Route};
use crate::peers::degraded::traffic::Placement;

const NODES: u8 = 3;
const TIMEOUT: Duration = Duration::from_secs(60);

/// A guard that kills the nodes and deletes their data.
struct Servers {
    cluster: KafkaCluster,
    _folder_lock: File,
}

impl Servers {
    fn discard(&self) -> Ended {
        self.cluster.kill().and_then(|()| self.cluster.delete())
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
    pub(super) fn start() -> Ended<Self> {
        let (folder, _folder_lock) = unused_folder("kafka-peers")?;
        let servers = Servers { cluster: KafkaCluster::new(NODES, Some(&folder))?, _folder_lock };
        // An interrupted run may have left its cluster.
        servers.discard()?;
        say("starting three Kafka nodes");
        let nodes = servers.cluster.up()?;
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

    fn troubled(&self) -> Ended<KafkaCluster> {
        self.servers.cluster.clone().only(self.troubled.id)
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
        let running = self.troubled()?.status()?;
        running.first().map(|node| node.pid).ok_or_else(|| failed("find a node")("it has ended"))
    }

    fn start_troubled(&self) -> Ended {
        self.troubled()?.up().map(drop)
    }

    fn create_topic(&self, topic: &str, queues: u32, _: Placement) -> Ended<Vec<(QueueId, bool)>> {
        self.producer.create_topic(topic, queues).map_err(failed("create a topic"))?;
        let leaders = (0..).zip(preferred_leaders(&self.metadata, topic)?);
        let troubled = i32::from(self.troubled.id);
        Ok(leaders
            .map(|(index, leader)| (QueueId::new(topic, index), leader == troubled))
            .collect())
    }

    fn prepare_group(&self, _: &str, _: &Case) -> Ended {
        Ok(())
    }

    fn set_quota(&self, group: &str, megabits: u32) -> Ended {
        // Each broker enforces the quota by itself.
        let bytes = f64::from(megabits) * 125_000.0 / f64::from(NODES);
        alter_quota(self.troubled_address(), group, bytes.round()).map_err(failed("set a quota"))
    }

    fn send(&self, batches: &[(QueueId, Vec<String>)], payload: &[u8]) -> Ended {
        let sent = self.producer.send_all(|bulk| {
            for (queue, keys) in batches {
                for key in keys {
                    let record =
                        Record::to(queue.topic()).partition(queue.index()).payload(payload);
                    bulk.push(record.key(key.as_bytes()))?;
                }
            }
            Ok(())
        });
        sent.map_err(failed("send"))
    }
}

/// Sends AlterClientQuotas in version 0, which rdkafka does not expose.
fn alter_quota(server: &str, client_id: &str, bytes_per_second: f64) -> io::Result<()> {
    let string = |text: &str| -> io::Result<Vec<u8>> {
        let length = i16::try_from(text.len()).map_err(io::Error::other)?;
        Ok([&length.to_be_bytes(), text.as_bytes()].concat())
    };
    let one = 1_i32.to_be_bytes();
    // API key and version, correlation id, an empty client id.
    let mut request = vec![0, 49, 0, 0, 0, 0, 0, 1, 0, 0];
    // One entry, whose entity has one part.
    request.extend([&one[..], &one, &string("client-id")?, &string(client_id)?].concat());
    request.extend([&one[..], &string("consumer_byte_rate")?].concat());
    request.extend(bytes_per_second.to_be_bytes());
    request.extend([0, 0]); // Neither removed, nor only validated.
    let mut stream = TcpStream::connect(server)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    write_frame(&mut stream, &request)?;
    // The error code follows the correlation id, the throttle time and the number of entries.
    match read_frame(&mut stream)?.get(12..14) {
        Some([0, 0]) => Ok(()),
        code => Err(io::Error::other(format!("the broker's error code is {code:?}"))),
    }
}
