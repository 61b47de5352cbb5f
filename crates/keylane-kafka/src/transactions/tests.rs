use keylane_source::{CommitTag, QueueId, Watermark};
use rdkafka::ClientConfig;
use rdkafka::producer::{BaseProducer, Producer};
use rdkafka::types::{RDKafkaApiKey, RDKafkaRespErr};

use super::*;
use crate::native::Client;

const TIMEOUT: Duration = Duration::from_secs(60);

/// Starts a mock cluster with a topic, and a transaction whose requests of one type all fail.
fn start_failing(request: RDKafkaApiKey, error: RDKafkaRespErr) -> (BaseProducer, Transactions) {
    let owner: BaseProducer =
        ClientConfig::new().set("test.mock.num.brokers", "1").create().unwrap();
    let cluster = owner.client().mock_cluster().unwrap();
    cluster.create_topic("t", 1, 1).unwrap();
    let servers = cluster.bootstrap_servers();
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", &servers).set("group.id", "g").set("log.queue", "true");
    let group = Client::new(&config, Arc::default(), None).unwrap().group().unwrap();
    let producer = KafkaProducer::builder(servers);
    let transactions = Transactions::start(producer, "id".to_owned(), Arc::default()).unwrap();

    cluster.request_errors(request, &[error; 1_000]);
    let (queue, metadata) = (QueueId::new("t", 0), String::new());
    let commit = Commit { queue, watermark: Watermark::ZERO, metadata, tag: CommitTag(1) };
    let commits = vec![Part { commit, leader_epoch: None, outputs: vec![Output::to("t")] }];
    transactions.begin(Job { group, commits });
    drop(cluster);
    (owner, transactions)
}

#[test]
fn a_transaction_that_is_still_being_filled_at_the_close_is_aborted() {
    let busy = RDKafkaRespErr::RD_KAFKA_RESP_ERR_CONCURRENT_TRANSACTIONS;
    let (owner, transactions) = start_failing(RDKafkaApiKey::AddOffsetsToTxn, busy);
    let start = Instant::now();
    while owner.client().fetch_watermarks("t", 0, TIMEOUT).unwrap().1 == 0 {
        assert!(start.elapsed() < TIMEOUT, "the output was not sent");
    }
    transactions.close();
    owner.client().mock_cluster().unwrap().clear_request_errors(RDKafkaApiKey::AddOffsetsToTxn);

    let stored = transactions.results.recv_timeout(TIMEOUT).unwrap();
    assert!(matches!(stored[..], [Stored::No { .. }]), "{stored:?}");
}

#[test]
fn a_stall_names_the_error_that_librdkafka_retries() {
    use RDKafkaApiKey::{AddPartitionsToTxn, EndTxn, Produce};
    let moved = (RDKafkaRespErr::RD_KAFKA_RESP_ERR_NOT_COORDINATOR, "Not coordinator");
    let replicas = (RDKafkaRespErr::RD_KAFKA_RESP_ERR_NOT_ENOUGH_REPLICAS, "in-sync replicas");
    for (request, (error, cause)) in
        [(AddPartitionsToTxn, moved), (EndTxn, moved), (Produce, replicas)]
    {
        let (_owner, transactions) = start_failing(request, error);
        let start = Instant::now();
        while !transactions.describe_stall().contains(cause) {
            assert!(start.elapsed() < TIMEOUT, "{request:?}: {}", transactions.describe_stall());
            std::thread::sleep(PAUSE);
        }
    }
}
