//! librdkafka's mock cluster.
#![expect(unsafe_code, reason = "rdkafka does not wrap these functions of the mock")]

use std::fmt;
use std::time::Duration;

use rdkafka::ClientConfig;
use rdkafka::mocking::MockCluster;
use rdkafka::producer::{BaseProducer, DefaultProducerContext, Producer};
use rdkafka::types::{RDKafkaMockCluster, RDKafkaRespErr};

use crate::brokers::TIMEOUT;

/// Mock brokers, numbered from 1, whose groups form quickly.
pub struct Mock {
    owner: BaseProducer,
}

impl Mock {
    /// The session timeout of KIP-848 groups.
    pub const SESSION: Duration = Duration::from_secs(6);

    /// Starts this many brokers.
    pub fn start(brokers: i32) -> Self {
        let owner = ClientConfig::new().set("test.mock.num.brokers", brokers.to_string()).create();
        let mock = Self { owner: owner.expect("the mock cluster starts") };
        let session_ms = Self::SESSION.as_millis().try_into().expect("the session is short");
        // SAFETY: the mock cluster lives as long as its client.
        unsafe { rdkafka_sys::rd_kafka_mock_group_initial_rebalance_delay_ms(mock.raw(), 0) };
        // SAFETY: the same.
        unsafe {
            rdkafka_sys::rd_kafka_mock_set_group_consumer_session_timeout_ms(mock.raw(), session_ms)
        };
        // SAFETY: the same.
        unsafe {
            rdkafka_sys::rd_kafka_mock_set_group_consumer_heartbeat_interval_ms(mock.raw(), 1_000)
        };
        // Finishes the owner's own handshake, which would otherwise consume injected errors.
        mock.owner.client().fetch_metadata(None, TIMEOUT).expect("the mock cluster answers");
        mock
    }

    /// Fails the next request with this API key. rdkafka's own method lacks the newer keys.
    pub fn fail_next(&self, key: i16, error: RDKafkaRespErr) {
        // SAFETY: the mock cluster is alive, and copies the error.
        unsafe { rdkafka_sys::rd_kafka_mock_push_request_errors_array(self.raw(), key, 1, &error) };
    }

    /// The functions that rdkafka wraps.
    pub fn api(&self) -> MockCluster<'_, DefaultProducerContext> {
        self.owner.client().mock_cluster().expect("the client has a mock cluster")
    }

    fn raw(&self) -> *mut RDKafkaMockCluster {
        // SAFETY: the client is alive.
        unsafe { rdkafka_sys::rd_kafka_handle_mock_cluster(self.owner.client().native_ptr()) }
    }
}

impl fmt::Debug for Mock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Mock").field(&self.api().bootstrap_servers()).finish()
    }
}
