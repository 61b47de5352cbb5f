//! A mock cluster for one test.

use keylane_kafka::{KafkaProducer, KafkaSource, KafkaSourceBuilder, Record};
use rdkafka::ClientConfig;
use rdkafka::mocking::{MockCluster, MockCoordinator};
use rdkafka::producer::{BaseProducer, DefaultProducerContext, Producer};
use rdkafka::types::{RDKafkaApiKey, RDKafkaRespErr};

/// A librdkafka mock cluster that runs until it is dropped. Groups have no initial rebalance delay.
pub(crate) struct Cluster {
    owner: BaseProducer,
}

impl Cluster {
    /// One broker with one topic `t` of this many partitions.
    pub(crate) fn new(partitions: i32) -> Self {
        Self::start(1, partitions, 1)
    }

    /// Two brokers have the only partition of `t`, and broker 1 leads it.
    pub(crate) fn new_replicated() -> Self {
        let cluster = Self::start(2, 1, 2);
        cluster.mock().partition_leader("t", 0, Some(1)).unwrap();
        cluster
    }

    /// Broker `n + 1` leads partition `n` of `t`, and broker 1 coordinates group `g`.
    pub(crate) fn with_brokers(brokers: i32) -> Self {
        let cluster = Self::start(brokers, brokers, 1);
        for partition in 0..brokers {
            cluster.mock().partition_leader("t", partition, Some(partition + 1)).unwrap();
        }
        cluster.mock().coordinator(MockCoordinator::Group("g".to_owned()), 1).unwrap();
        cluster
    }

    fn start(brokers: i32, partitions: i32, replicas: i32) -> Self {
        let owner: BaseProducer =
            ClientConfig::new().set("test.mock.num.brokers", brokers.to_string()).create().unwrap();
        let cluster = Self { owner };
        // SAFETY: the client lives as long as the pointer is used, and has a mock cluster.
        let raw = unsafe {
            rdkafka_sys::rd_kafka_handle_mock_cluster(cluster.owner.client().native_ptr())
        };
        // SAFETY: the mock cluster belongs to a live client.
        unsafe { rdkafka_sys::rd_kafka_mock_group_initial_rebalance_delay_ms(raw, 0) };
        cluster.mock().create_topic("t", partitions, replicas).unwrap();
        cluster
    }

    pub(crate) fn mock(&self) -> MockCluster<'_, DefaultProducerContext> {
        self.owner.client().mock_cluster().unwrap()
    }

    pub(crate) fn servers(&self) -> String {
        self.mock().bootstrap_servers()
    }

    /// Fails the next requests of this kind with these errors.
    pub(crate) fn fail(&self, requests: RDKafkaApiKey, errors: &[RDKafkaRespErr]) {
        self.mock().request_errors(requests, errors);
    }

    /// Fails all further heartbeats of both protocols. rdkafka's own method lacks the newer key.
    pub(crate) fn fail_heartbeats(&self, error: RDKafkaRespErr) {
        let (client, errors) = (self.owner.client().native_ptr(), [error; 1_000]);
        // SAFETY: the client is alive.
        let raw = unsafe { rdkafka_sys::rd_kafka_handle_mock_cluster(client) };
        for key in [12, 68] {
            let (count, errors) = (errors.len(), errors.as_ptr());
            // SAFETY: the mock cluster is alive, and copies the errors.
            unsafe {
                rdkafka_sys::rd_kafka_mock_push_request_errors_array(raw, key, count, errors)
            };
        }
    }

    /// Sets the lowest and highest version of a request that new connections may use; -1 for none.
    pub(crate) fn set_versions(&self, key: i16, (min, max): (i16, i16)) {
        // SAFETY: the client is alive.
        let raw =
            unsafe { rdkafka_sys::rd_kafka_handle_mock_cluster(self.owner.client().native_ptr()) };
        // SAFETY: the mock cluster lives as long as its client.
        unsafe { rdkafka_sys::rd_kafka_mock_set_apiversion(raw, key, min, max) };
    }

    /// A source of topic `t` in group `g`, with short sessions so that a takeover takes seconds.
    pub(crate) fn source(&self) -> KafkaSourceBuilder {
        KafkaSource::builder(self.servers(), "g")
            .subscribe(["t"])
            .set("session.timeout.ms", "4000")
            .set("heartbeat.interval.ms", "100")
            .set("fetch.wait.max.ms", "20")
    }

    /// A source of the first partitions of `t`, without group membership.
    pub(crate) fn assigned(&self, partitions: u32) -> KafkaSourceBuilder {
        KafkaSource::builder(self.servers(), "g")
            .assign((0..partitions).map(|partition| ("t", partition)))
            .set("reconnect.backoff.max.ms", "500")
    }

    pub(crate) fn producer(&self) -> KafkaProducer {
        KafkaProducer::builder(self.servers()).build().unwrap()
    }

    /// Writes messages with the payloads `first..end` to a partition of `t`, and waits for them.
    pub(crate) fn fill(&self, partition: u32, payloads: std::ops::Range<u64>) {
        let producer = self.producer();
        let sent = producer.send_all(|bulk| {
            for n in payloads {
                let payload = n.to_string();
                let record = Record::to("t").partition(partition).payload(payload.as_bytes());
                bulk.push(record)?;
            }
            Ok(())
        });
        sent.unwrap();
    }
}
