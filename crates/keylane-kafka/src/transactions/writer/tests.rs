use std::time::Duration;

use keylane_source::{Commit, CommitTag, QueueId, Watermark};
use rdkafka::ClientConfig;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::error::KafkaError;
use rdkafka::mocking::{MockCluster, MockCoordinator};
use rdkafka::producer::{BaseProducer, DefaultProducerContext, Producer};
use rdkafka::types::RDKafkaApiKey::{
    AddOffsetsToTxn, AddPartitionsToTxn, EndTxn, InitProducerId, Produce, TxnOffsetCommit,
};
use rdkafka::types::RDKafkaRespErr;

use super::*;
use crate::native::{Client, list_at};
use crate::transactions::{ExactlyOnce, TransactionalId, Transactions};

const TIMEOUT: Duration = Duration::from_secs(60);

fn named(id: &str) -> ExactlyOnce {
    ExactlyOnce { id: TransactionalId::named(id.to_owned()), has_fixed_brokers: false }
}

/// A transaction thread on a mock cluster. Broker 1 is the coordinator, and broker 2 leads the
/// topic.
struct Setup {
    transactions: Transactions,
    consumer: Client,
    owner: BaseProducer,
}

impl Setup {
    fn new() -> Self {
        let owner: BaseProducer =
            ClientConfig::new().set("test.mock.num.brokers", "2").create().unwrap();
        let servers = {
            let cluster = owner.client().mock_cluster().unwrap();
            cluster.create_topic("t", 1, 1).unwrap();
            cluster.partition_leader("t", 0, Some(2)).unwrap();
            cluster.coordinator(MockCoordinator::Group("g".to_owned()), 1).unwrap();
            cluster.coordinator(MockCoordinator::Transaction("id".to_owned()), 1).unwrap();
            cluster.bootstrap_servers()
        };
        let mut config = ClientConfig::new();
        config.set("bootstrap.servers", &servers).set("group.id", "g").set("log.queue", "true");
        let consumer = Client::new(&config, Arc::default(), None).unwrap();
        let producer = KafkaProducer::builder(servers)
            .set("socket.timeout.ms", "2000")
            .set("transaction.timeout.ms", "60000");
        let transactions = Transactions::start(producer, named("id"), Arc::default()).unwrap();
        Self { transactions, consumer, owner }
    }

    fn cluster(&self) -> MockCluster<'_, DefaultProducerContext> {
        self.owner.client().mock_cluster().unwrap()
    }

    /// Starts a transaction with one output.
    fn begin(&self) {
        let (queue, metadata) = (QueueId::new("t", 0), String::new());
        let commit = Commit::new(queue, Watermark::ZERO, metadata, CommitTag(1));
        let commits = vec![Part {
            commit,
            leader_epoch: None,
            has_offset: true,
            outputs: vec![Output::to("t")],
            bytes: 0,
        }];
        self.transactions.begin(Job { group: self.consumer.group().unwrap(), commits });
    }

    fn is_stored(&self) -> bool {
        matches!(self.transactions.results.recv_timeout(TIMEOUT).unwrap()[..], [Stored::Yes])
    }

    fn store(&self) {
        let start = Instant::now();
        self.begin();
        while !self.is_stored() {
            assert!(start.elapsed() < TIMEOUT, "no transaction was committed");
            self.begin();
        }
    }

    /// Returns the number of appended outputs, including aborted ones. Offsets would count markers
    /// too.
    fn appended(&self) -> usize {
        let mut config = ClientConfig::new();
        config.set("bootstrap.servers", self.cluster().bootstrap_servers());
        config.set("group.id", "reader").set("isolation.level", "read_uncommitted");
        let reader: BaseConsumer = config.set("enable.partition.eof", "true").create().unwrap();
        reader.assign(&list_at(&[(QueueId::new("t", 0), 0)]).unwrap()).unwrap();
        let results = std::iter::from_fn(|| Some(reader.poll(TIMEOUT).unwrap()));
        let results = results.take_while(|it| !matches!(it, Err(KafkaError::PartitionEOF(_))));
        results.filter(Result::is_ok).count()
    }

    fn await_cause(&self, cause: &str) {
        let start = Instant::now();
        while !self.transactions.describe_stall().contains(cause) {
            assert!(start.elapsed() < TIMEOUT, "{}", self.transactions.describe_stall());
            std::thread::sleep(PAUSE / 10);
        }
    }
}

#[test]
fn a_transaction_that_is_still_being_filled_at_the_close_is_aborted() {
    let setup = Setup::new();
    let busy = RDKafkaRespErr::RD_KAFKA_RESP_ERR_CONCURRENT_TRANSACTIONS;
    setup.cluster().request_errors(AddOffsetsToTxn, &[busy; 1_000]);
    setup.begin();
    let start = Instant::now();
    while setup.appended() == 0 {
        assert!(start.elapsed() < TIMEOUT, "the output was not sent");
    }
    setup.transactions.close();
    setup.cluster().clear_request_errors(AddOffsetsToTxn);

    let stored = setup.transactions.results.recv_timeout(TIMEOUT).unwrap();
    assert!(matches!(stored[..], [Stored::No { .. }]), "{stored:?}");
}

#[test]
fn a_stall_names_the_error_that_librdkafka_retries() {
    let moved = (RDKafkaRespErr::RD_KAFKA_RESP_ERR_NOT_COORDINATOR, "Not coordinator");
    let replicas = (RDKafkaRespErr::RD_KAFKA_RESP_ERR_NOT_ENOUGH_REPLICAS, "in-sync replicas");
    let loading = (RDKafkaRespErr::RD_KAFKA_RESP_ERR_COORDINATOR_LOAD_IN_PROGRESS, "LOAD_IN");
    for (request, (error, cause)) in
        [(AddPartitionsToTxn, moved), (EndTxn, moved), (EndTxn, loading), (Produce, replicas)]
    {
        let setup = Setup::new();
        setup.cluster().request_errors(request, &[error; 1_000]);
        setup.begin();
        setup.await_cause(cause);
    }
}

#[test]
fn a_commit_that_was_sent_twice_ends_the_epoch() {
    let setup = Setup::new();
    setup.store();
    let loading = RDKafkaRespErr::RD_KAFKA_RESP_ERR_COORDINATOR_LOAD_IN_PROGRESS;
    setup.cluster().request_errors(InitProducerId, &[loading; 1_000]);
    setup.cluster().request_errors(EndTxn, &[RDKafkaRespErr::RD_KAFKA_RESP_ERR__TRANSPORT]);
    setup.begin();
    assert!(setup.is_stored());
    setup.await_cause("initialize the producer");
}

#[test]
fn an_output_after_an_abort_is_not_taken_for_a_duplicate() {
    let setup = Setup::new();
    setup.store();
    let before = setup.appended();

    // The broker appends the output, but the transaction is aborted before a response arrives.
    setup.cluster().broker_round_trip_time(2, Duration::from_secs(8)).unwrap();
    let loading = RDKafkaRespErr::RD_KAFKA_RESP_ERR_COORDINATOR_LOAD_IN_PROGRESS;
    setup.cluster().request_errors(AddOffsetsToTxn, &[loading; 1_000]);
    setup.begin();
    assert!(!setup.is_stored());
    setup.cluster().clear_request_errors(AddOffsetsToTxn);
    setup.cluster().broker_round_trip_time(2, Duration::ZERO).unwrap();
    assert_eq!(setup.appended(), before + 1);

    setup.store();
    assert!(setup.appended() >= before + 2, "the committed output was not appended");
}

fn writer(config: KafkaProducerBuilder) -> Writer {
    let shared = Shared::new(named("other"));
    Writer::new(config, Arc::new(shared)).unwrap()
}

/// Whether a purge is reported before the refusal depends on timing, so the output fails beforehand.
#[test]
fn a_stale_generation_is_not_blamed_on_an_output() {
    let setup = Setup::new();
    let mut writer = writer(KafkaProducer::builder(setup.cluster().bootstrap_servers()));
    let stale = RDKafkaRespErr::RD_KAFKA_RESP_ERR_ILLEGAL_GENERATION;
    for (code, expected) in [(Code::UNKNOWN, Cause::Output), (stale.into(), Cause::Group)] {
        let producer = writer.search.config().build().unwrap();
        let too_large = RDKafkaRespErr::RD_KAFKA_RESP_ERR_MSG_SIZE_TOO_LARGE;
        setup.cluster().request_errors(Produce, &[too_large]);
        producer.send_outputs(&[Output::to("t")], 0).unwrap();
        let start = Instant::now();
        while !producer.has_failure() {
            assert!(start.elapsed() < TIMEOUT, "the output did not fail");
            std::thread::sleep(PAUSE);
        }
        writer.producer = Some(Arc::new(producer));
        let failure = Failure { code, text: String::new(), kind: Kind::Transaction };
        assert_eq!(writer.refuse("add offsets", &failure).cause, expected);
    }
}

#[test]
fn a_stale_generation_ends_the_search_for_a_failed_output() {
    let setup = Setup::new();
    let mut writer = writer(KafkaProducer::builder(setup.cluster().bootstrap_servers()));
    let start = Instant::now();
    while writer.make_ready().is_err() {
        assert!(start.elapsed() < TIMEOUT, "the producer is not ready");
    }
    let (queue, metadata) = (QueueId::new("t", 0), String::new());
    let commit = Commit::new(queue, Watermark::ZERO, metadata, CommitTag(1));
    let part = |has_offset| Part {
        commit: commit.clone(),
        leader_epoch: None,
        has_offset,
        outputs: vec![Output::to("t")],
        bytes: 0,
    };
    // The joint transaction fails for an output, and the first or second retry for its generation.
    setup
        .cluster()
        .request_errors(Produce, &[RDKafkaRespErr::RD_KAFKA_RESP_ERR_MSG_SIZE_TOO_LARGE]);
    let stale = RDKafkaRespErr::RD_KAFKA_RESP_ERR_ILLEGAL_GENERATION;
    setup.cluster().request_errors(
        TxnOffsetCommit,
        &[RDKafkaRespErr::RD_KAFKA_RESP_ERR_NO_ERROR, stale, stale],
    );
    // The last part has no offset, so it would be stored if it were tried.
    let parts = [true, true, false].map(part);
    let stored = writer.store(&Arc::new(setup.consumer.group().unwrap()), &parts);
    assert!(matches!(stored[..], [_, Stored::No { .. }, Stored::No { .. }]), "{stored:?}");
}
