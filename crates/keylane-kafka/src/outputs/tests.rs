use keylane_source::Output;
use keylane_testkit::wait;
use rdkafka::mocking::MockCluster;
use rdkafka::producer::DefaultProducerContext;
use rdkafka::types::{RDKafkaApiKey, RDKafkaRespErr};

use super::*;

const HOUR: Duration = Duration::from_secs(3_600);

/// A sink on a mock broker, whose topic has one partition.
struct Setup {
    sink: Sink,
    cluster: MockCluster<'static, DefaultProducerContext>,
}

impl Setup {
    fn new(configure: fn(KafkaProducerBuilder) -> KafkaProducerBuilder) -> Self {
        let cluster = MockCluster::new(1).unwrap();
        cluster.create_topic("t", 1, 1).unwrap();
        let config = configure(KafkaProducer::builder(cluster.bootstrap_servers()));
        Self { sink: Sink::new(config, HOUR, Arc::default()), cluster }
    }

    fn send(&mut self, count: usize, deadline: Option<Instant>) {
        let outputs = vec![Output::to("t").with_key("k"); count];
        self.sink.send(OutputBatch::new(input(), outputs, deadline));
    }

    /// Waits for the batch's result. An error has the number of unsent outputs, and their error.
    fn result(&mut self) -> Result<(), (usize, String)> {
        let mut result = None;
        wait::until("the batch has a result", || {
            result = self.sink.take_result();
            result.is_some()
        });
        result.unwrap().1.map_err(|unsent| (unsent.outputs.len(), unsent.error.to_string()))
    }

    fn stored(&self) -> i64 {
        let reader = KafkaProducer::builder(self.cluster.bootstrap_servers()).build().unwrap();
        reader.watermarks(QueueId::new("t", 0), HOUR).unwrap().1
    }

    fn fail(&self, error: RDKafkaRespErr, times: usize) {
        self.cluster.request_errors(RDKafkaApiKey::Produce, &vec![error; times]);
    }
}

fn input() -> QueueId {
    QueueId::new("in", 0)
}

#[test]
fn outputs_that_are_retried_end_with_their_assignment_or_lease() {
    let lease = Instant::now() + HOUR;
    let endings: [&dyn Fn(&mut Sink); 2] =
        [&|sink| sink.withdraw_from(&[input()]), &|sink| sink.withdraw_expired(lease)];
    for end in endings {
        let mut setup = Setup::new(|config| config);
        setup.send(1, None);
        assert_eq!(setup.result(), Ok(()));
        setup.fail(RDKafkaRespErr::RD_KAFKA_RESP_ERR_NOT_ENOUGH_REPLICAS, 10_000);
        setup.send(3, Some(lease));
        let is_enqueued =
            |producer: &KafkaProducer| producer.wait_until_idle(Duration::ZERO).is_err();
        wait::until("they are enqueued", || {
            setup.sink.gate.lock().producer.as_ref().is_some_and(is_enqueued)
        });
        end(&mut setup.sink);
        let (unsent, error) = setup.result().unwrap_err();
        assert!(unsent == 3 && error.contains("withdrawn"), "{unsent}: {error}");
        setup.cluster.clear_request_errors(RDKafkaApiKey::Produce);
        setup.send(1, None);
        assert_eq!((setup.result(), setup.stored()), (Ok(()), 2));
    }
}

#[test]
fn nothing_is_stored_behind_a_refused_first_output() {
    let mut setup = Setup::new(|config| config.set("batch.num.messages", "1"));
    setup.cluster.broker_round_trip_time(1, Duration::from_millis(50)).unwrap();
    setup.fail(RDKafkaRespErr::RD_KAFKA_RESP_ERR_INVALID_RECORD, 1);
    setup.send(4, None);
    assert_eq!((setup.result().unwrap_err().0, setup.stored()), (4, 0));
    setup.send(4, None);
    assert_eq!((setup.result(), setup.stored()), (Ok(()), 4));
}

#[test]
fn an_invalid_setting_fails_only_the_outputs() {
    let mut setup = Setup::new(|config| config.set("batch.size", "0"));
    setup.send(1, None);
    assert!(setup.result().unwrap_err().1.contains("batch.size"));
}

#[test]
fn a_message_times_out_within_half_of_the_session() {
    for (set, expected) in [("120000", "22500"), ("0", "22500"), ("900", "900")] {
        let config = KafkaProducer::builder("localhost:1").set("delivery.timeout.ms", set);
        let sink = Sink::new(config, Duration::from_secs(45), Arc::default());
        assert_eq!(sink.config.client_config().unwrap().get("delivery.timeout.ms"), Some(expected));
    }
}
