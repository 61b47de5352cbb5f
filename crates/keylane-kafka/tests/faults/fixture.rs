//! Three brokers, mock or real, behind the proxy.

use std::collections::{BTreeMap, HashSet};
use std::net::SocketAddr;
use std::time::Duration;

use keylane::StartFrom;
use keylane_harness::faults::{Diagnosis, Fault, Fixture, Ledger, Proxy, Target};
use keylane_source::{Message, QueueId, SeekTo};
use rdkafka::mocking::MockCoordinator;

use crate::cluster::{self, CLUSTER, NODES};
use crate::consumer::{Assignment, Options, Running, Setup, servers_of};
use crate::mock::{self, Mock};
use crate::topics::{self, Offsets, Writer, output_topic, retry, unique_name};
use crate::wire::{Kafka, configure_group};

const JOIN: &str = "join the group";
const PROPERTIES: &[(&str, &str)] = &[
    // Below `Proxy::DELAY`, as are the timeouts that derive from the session timeout.
    ("socket.timeout.ms", "5000"),
    ("reconnect.backoff.max.ms", "1000"),
    ("enable.metrics.push", "false"),
];

/// The size of the topic, and the timing of its consumers.
#[derive(Debug, Clone, Copy)]
struct Shape {
    partitions: u32,
    /// The session timeout of classic groups. A rebalance of the mock takes almost as long.
    session: Duration,
    commit_interval: Option<Duration>,
    logs_handovers: bool,
    properties: &'static [(&'static str, &'static str)],
}

const NARROW: Shape = Shape {
    partitions: 3,
    session: Duration::from_secs(4),
    commit_interval: None,
    logs_handovers: false,
    properties: PROPERTIES,
};

/// The shape for slow requests: no timeout expires unless they pile up.
const WIDE: Shape = Shape {
    partitions: 64,
    session: Duration::from_secs(10),
    commit_interval: Some(Duration::from_millis(100)),
    logs_handovers: true,
    properties: &[("enable.metrics.push", "false")],
};

pub(crate) struct Brokers {
    setup: Setup,
    shape: Shape,
    /// The name of both the topic and the group.
    name: String,
    servers: String,
    proxy: Proxy,
    writer: Writer,
    offsets: Offsets,
    /// The mock cluster. It is the last field, so that it outlives its clients.
    mock: Option<Mock>,
}

impl Brokers {
    pub(crate) fn mock(setup: Setup) -> Self {
        Self::on_mock(setup, NARROW)
    }

    pub(crate) fn wide_mock(setup: Setup) -> Self {
        Self::on_mock(setup, WIDE)
    }

    pub(crate) fn real(setup: Setup) -> Self {
        Self::on_cluster(setup, NARROW)
    }

    pub(crate) fn wide_real(setup: Setup) -> Self {
        // Partitions are costly on a real cluster. A slow commit for each still exceeds the session.
        let brokers = Self::on_cluster(setup, Shape { partitions: 24, ..WIDE });
        // The interval is also the timeout of a KIP-848 heartbeat, which a busy machine must not reach.
        let (broker, interval) = (CLUSTER.addresses()[0], "consumer.heartbeat.interval.ms");
        retry("configure the group", || configure_group(broker, &brokers.name, interval, "4000"));
        brokers
    }

    fn on_mock(setup: Setup, shape: Shape) -> Self {
        let (mock, name) = (Mock::start(3), "orders".to_owned());
        let servers = {
            let api = mock.api();
            api.create_topic(&name, shape.partitions.cast_signed(), 3).unwrap();
            api.create_topic(&output_topic(&name), 1, 3).unwrap();
            api.partition_leader(&output_topic(&name), 0, Some(1)).unwrap();
            api.coordinator(MockCoordinator::Group(name.clone()), 1).unwrap();
            for node in NODES {
                api.partition_leader(&name, node - 1, Some(node)).unwrap();
            }
            api.bootstrap_servers()
        };
        Self::new(setup, shape, name, servers, Some(mock))
    }

    fn on_cluster(setup: Setup, shape: Shape) -> Self {
        let name = unique_name("orders");
        // No node fails here, and replication would multiply the CPU time of the matrix.
        let config = [("min.insync.replicas", "1")];
        CLUSTER.create_topic(&name, shape.partitions as usize, 1, &config);
        CLUSTER.create_topic(&output_topic(&name), 1, 1, &config);
        Self::new(setup, shape, name, CLUSTER.servers.clone(), None)
    }

    fn new(setup: Setup, shape: Shape, name: String, servers: String, mock: Option<Mock>) -> Self {
        let brokers: Vec<SocketAddr> = servers.split(',').map(|it| it.parse().unwrap()).collect();
        let proxy = Proxy::start(&brokers, Kafka::new(brokers[0], &name)).unwrap();
        let (writer, offsets) = (Writer::new(&servers), Offsets::new(&servers, &name));
        Self { setup, shape, name, servers, proxy, writer, offsets, mock }
    }

    fn check_dead_letters(&self, ledger: &Ledger) -> Result<(), String> {
        let letters = topics::read_all(&self.servers, QueueId::new(&output_topic(&self.name), 0));
        let stored: HashSet<_> = letters.into_iter().map(|(_, payload)| payload).collect();
        let required =
            |queue| ledger.required(queue).into_iter().map(move |n| format!("{queue}@{n}"));
        let lost = self.queues().into_iter().flat_map(required).find(|it| !stored.contains(it));
        lost.map_or(Ok(()), |lost| Err(format!("no dead letter for {lost}")))
    }
}

impl Drop for Brokers {
    fn drop(&mut self) {
        if self.mock.is_none() {
            CLUSTER.delete_topics(&[&self.name, &output_topic(&self.name)]);
        }
    }
}

impl Fixture for Brokers {
    type Member = Running;

    fn proxy(&self) -> &Proxy {
        &self.proxy
    }

    fn queues(&self) -> Vec<QueueId> {
        (0..self.shape.partitions).map(|index| QueueId::new(&self.name, index)).collect()
    }

    fn produce(&self, messages: &[Message]) {
        messages.iter().for_each(|message| self.writer.send(message));
        let is_stored = |it: &Message| self.writer.acknowledged(it.queue()) > it.offset().get();
        retry("produce", || messages.iter().all(is_stored).then_some(()).ok_or("timed out"));
    }

    fn committed(&self) -> BTreeMap<QueueId, u64> {
        self.offsets.committed(&self.queues())
    }

    fn start(&self, member: u32, from: SeekTo, ledger: &Ledger) -> Running {
        let options = Options {
            setup: self.setup,
            servers: &servers_of(&self.proxy),
            group: &self.name,
            topics: &[&self.name],
            partitions: self.shape.partitions,
            member,
            instance: member,
            from: match from {
                SeekTo::Latest => StartFrom::Latest,
                SeekTo::TimestampMs(timestamp) => StartFrom::TimestampMs(timestamp),
                _ => StartFrom::Earliest,
            },
            session: self.shape.session,
            broker_session: if self.mock.is_some() { mock::SESSION } else { cluster::SESSION },
            batch_max: None,
            commit_interval: self.shape.commit_interval,
            logs_handovers: self.shape.logs_handovers,
            properties: self.shape.properties,
        };
        let ledger = ledger.clone();
        options.start(move |epoch, message, began| {
            ledger.began(member, epoch, message.queue(), began);
            ledger.handled(member, epoch, message.queue(), message.offset().get());
        })
    }

    fn diagnosis(&self, target: &Target, fault: Fault) -> Diagnosis {
        let broker = self.proxy.addresses()[2].to_string();
        let cause: &[&str] = match fault {
            Fault::Delay => &["timed out", "timeout", "no response", "no answer"],
            Fault::Error => {
                &["coordinator", "leader", "replicas", "disk error", "request timed out"]
            }
            _ => &["connect", "transport", "broken pipe"],
        };
        let (objects, symptoms) = match target {
            Target::Every(request) => (vec![&*self.name, JOIN], symptoms(request, fault)),
            Target::Broker => (vec![&*broker], &[][..]),
            _ => (vec![&*self.name, JOIN], &[][..]),
        };
        Diagnosis::default().mentions_any(objects).mentions_any(cause.iter().chain(symptoms))
    }

    fn rebalances(&self) -> bool {
        self.setup.assignment() != Assignment::Assign
    }

    fn indexes_timestamps(&self) -> bool {
        self.mock.is_none()
    }

    fn move_leaders(&self) {
        for node in NODES {
            let (partition, next) = (node - 1, Some(node % 3 + 1));
            match &self.mock {
                Some(mock) => mock.api().partition_leader(&self.name, partition, next).unwrap(),
                None => CLUSTER.move_leader(&self.name, partition),
            }
        }
    }

    fn check_writes(&self, ledger: &Ledger) -> Result<(), String> {
        match self.setup {
            Setup::Plain(_) => Ok(()),
            Setup::DeadLetters(_) => self.check_dead_letters(ledger),
            Setup::Outputs(_) | Setup::LargeOutputs(_) => {
                topics::check_outputs(&self.servers, &self.name, ledger, &self.committed())
                    .map(drop)
            }
        }
    }
}

/// librdkafka retries these failures internally and does not report them. Health can then only name
/// the operation that is stuck, so that is accepted in place of the root cause.
fn symptoms(request: &str, fault: Fault) -> &'static [&'static str] {
    match (request, fault) {
        ("FindCoordinator", _) => &[JOIN, "waiting for coordinator"],
        ("JoinGroup" | "SyncGroup", _) => &[JOIN],
        ("Heartbeat" | "ConsumerGroupHeartbeat", _) => &[JOIN, "unknown member"],
        ("Fetch" | "OffsetForLeaderEpoch", Fault::Error) => &["fetch from broker"],
        ("Produce" | "InitProducerId", _) => &["dead-letter sink"],
        _ => &[],
    }
}
