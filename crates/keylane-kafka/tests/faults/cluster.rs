//! Controls the real three-node cluster that `KEYLANE_KAFKA_CLUSTER` names.

use std::fs::File;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::sync::LazyLock;
use std::time::Duration;

use rdkafka::admin::{AdminClient, AdminOptions, NewPartitions, NewTopic, TopicReplication};
use rdkafka::client::DefaultClientContext;
use rdkafka::types::RDKafkaErrorCode;

use crate::topics::{client_config, retry};
use crate::wire;

pub(crate) const NODES: [i32; 3] = [1, 2, 3];
/// Each internal topic has one partition, whose leader coordinates all groups or all transactions.
pub(crate) const OFFSETS_TOPIC: &str = "__consumer_offsets";
pub(crate) const TRANSACTIONS_TOPIC: &str = "__transaction_state";
/// The nodes' `group.consumer.session.timeout.ms`.
pub(crate) const SESSION: Duration = Duration::from_secs(10);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Use it only while holding the guard of [`reserve`] or [`share`].
pub(crate) static CLUSTER: LazyLock<Cluster> = LazyLock::new(|| {
    let starting = lock_file("starting");
    starting.lock().unwrap();
    let output = xtask("up").stderr(Stdio::inherit()).output().unwrap();
    assert!(output.status.success(), "the cluster did not start");
    let servers = String::from_utf8(output.stdout).unwrap().trim().to_owned();
    Cluster { admin: client_config(&servers).create().unwrap(), servers }
});

pub(crate) struct Cluster {
    /// The nodes' addresses, in the order of [`NODES`].
    pub(crate) servers: String,
    admin: AdminClient<DefaultClientContext>,
}

/// Gives one test the cluster to itself.
pub(crate) fn reserve() -> File {
    let file = lock_file("in-use");
    file.lock().unwrap();
    file
}

/// Shares the cluster between tests that disturb no node and no coordinator.
pub(crate) fn share() -> File {
    let file = lock_file("in-use");
    file.lock_shared().unwrap();
    file
}

/// Locks are files because nextest runs each test in its own process.
fn lock_file(name: &str) -> File {
    let folder = PathBuf::from(keylane_harness::required("KEYLANE_KAFKA_CLUSTER"));
    std::fs::create_dir_all(&folder).unwrap();
    File::create(folder.join(name).with_extension("lock")).unwrap()
}

pub(crate) fn folder() -> Option<PathBuf> {
    std::env::var_os("KEYLANE_KAFKA_CLUSTER").map(PathBuf::from)
}

/// Starts `xtask brokers up` or `down` for a node.
pub(crate) fn control(action: &str, node: i32) -> Child {
    xtask(action).args(["--node", &node.to_string()]).stdout(Stdio::null()).spawn().unwrap()
}

pub(crate) fn pid_of(node: i32) -> u32 {
    let file = folder().unwrap().join(format!("node-{node}/broker.pid"));
    std::fs::read_to_string(file).unwrap().parse().unwrap()
}

fn xtask(action: &str) -> Command {
    let mut xtask = Command::new(std::env::var_os("KEYLANE_XTASK").expect("KEYLANE_XTASK"));
    xtask.args(["brokers", action, "kafka", "--nodes", "3", "--folder"]).arg(folder().unwrap());
    xtask
}

fn leader(admin: &AdminClient<DefaultClientContext>, topic: &str, partition: i32) -> i32 {
    let leader = || {
        let metadata = admin.inner().fetch_metadata(Some(topic), REQUEST_TIMEOUT).ok()?;
        let mut partitions = metadata.topics().first()?.partitions().iter();
        Some(partitions.find(|it| it.id() == partition)?.leader()).filter(|node| *node > 0)
    };
    retry("find the leader", || leader().ok_or(topic))
}

impl Cluster {
    /// Creates a topic whose partition N prefers node N % 3 + 1.
    pub(crate) fn create_topic(
        &self,
        name: &str,
        partitions: usize,
        copies: usize,
        config: &[(&str, &str)],
    ) {
        let replicas = NODES.map(replicas_led_by);
        let replicas = replicas.iter().cycle().take(partitions);
        let replicas: Vec<&[i32]> = replicas.map(|nodes| &nodes[..copies]).collect();
        let count = i32::try_from(partitions).unwrap();
        let mut topic = NewTopic::new(name, count, TopicReplication::Variable(&replicas));
        topic.config = config.to_vec();
        retry("create a topic", || {
            match block_on(self.admin.create_topics([&topic], &AdminOptions::new())).as_deref() {
                Ok([Ok(_) | Err((_, RDKafkaErrorCode::TopicAlreadyExists))]) => Ok(()),
                other => Err(format!("{other:?}")),
            }
        });
        // A client refreshes every topic that it has looked up, also a deleted one. After the matrix's
        // thousands of topics, the shared client would do nothing else.
        leader(&client_config(&self.servers).create().unwrap(), name, 0);
    }

    pub(crate) fn grow_topic(&self, name: &str, partitions: usize) {
        let more = NewPartitions::new(name, partitions);
        let results = block_on(self.admin.create_partitions([&more], &AdminOptions::new()));
        results.unwrap().remove(0).unwrap();
    }

    pub(crate) fn delete_topics(&self, names: &[&str]) {
        _ = block_on(self.admin.delete_topics(names, &AdminOptions::new()));
    }

    /// Waits until every node knows the topic, or none does.
    pub(crate) fn await_topic(&self, topic: &str, exists: bool) {
        for node in self.addresses() {
            retry("await the metadata", || match wire::knows_topic(node, topic) {
                Ok(is_known) if is_known == exists => Ok(()),
                other => Err(other),
            });
        }
    }

    pub(crate) fn addresses(&self) -> Vec<SocketAddr> {
        self.servers.split(',').map(|address| address.parse().unwrap()).collect()
    }

    pub(crate) fn leader(&self, topic: &str, partition: i32) -> i32 {
        leader(&self.admin, topic, partition)
    }

    /// Elects the next node as the partition's leader, while the old leader stays up.
    pub(crate) fn move_leader(&self, topic: &str, partition: i32) {
        let next = self.leader(topic, partition) % 3 + 1;
        let broker = self.addresses()[0];
        retry("move the leader", || {
            let sent = wire::elect(broker, topic, partition, replicas_led_by(next));
            if self.leader(topic, partition) == next { Ok(()) } else { Err((topic, sent)) }
        });
    }

    /// Whether all replicas are in sync, so that the cluster tolerates another failure.
    pub(crate) fn is_in_sync(&self) -> bool {
        self.admin.inner().fetch_metadata(None, REQUEST_TIMEOUT).is_ok_and(|metadata| {
            let mut partitions = metadata.topics().iter().flat_map(|topic| topic.partitions());
            partitions.all(|partition| partition.isr().len() == partition.replicas().len())
        })
    }
}

fn replicas_led_by(leader: i32) -> [i32; 3] {
    [leader, leader % 3 + 1, (leader + 1) % 3 + 1]
}

fn block_on<T>(future: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(future)
}
