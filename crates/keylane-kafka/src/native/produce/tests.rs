use parking_lot::Mutex;
use rdkafka::message::Headers as _;
use rdkafka::mocking::MockCluster;
use rdkafka::producer::DeliveryResult;
use rdkafka::{ClientConfig, ClientContext, Message};

use super::*;
use crate::native::{PolledProducer, flush};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Rebuilds each delivered message as an output.
#[derive(Default)]
struct Delivered(Mutex<Vec<(usize, Output)>>);

impl ClientContext for Delivered {}

impl ProducerContext for Delivered {
    type DeliveryOpaque = Opaque<u16>;

    fn delivery(&self, result: &DeliveryResult<'_>, opaque: Opaque<u16>) {
        let (Ok(message), Opaque::Number(number)) = (result, opaque) else { return };
        let headers = message.headers().into_iter().flat_map(|headers| headers.iter());
        let headers = headers
            .map(|header| (header.key.to_owned(), header.value.map(<[u8]>::to_vec)))
            .collect();
        let output = Output::to(message.topic()).with_headers(headers);
        let output = message.key().map(<[u8]>::to_vec).into_iter().fold(output, Output::with_key);
        let payload = message.payload().map(<[u8]>::to_vec);
        self.0.lock().push((number, payload.into_iter().fold(output, Output::with_payload)));
    }
}

fn producer(servers: &str) -> PolledProducer<Delivered> {
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", servers).set("enable.idempotence", "true");
    config.set("queue.buffering.max.messages", "7").set("message.max.bytes", "1000");
    PolledProducer::start(config.create_with_context(Delivered::default()).unwrap()).unwrap()
}

#[test]
fn outputs_of_every_shape_keep_their_order_through_a_full_queue() {
    let cluster = MockCluster::new(1).unwrap();
    cluster.create_topic("a", 1, 1).unwrap();
    cluster.create_topic("b", 1, 1).unwrap();
    let output = |number: u8| {
        let output = Output::to(if number.is_multiple_of(13) { "b" } else { "a" });
        match number % 17 {
            0 => output,
            1 => output.with_key("").with_payload(""),
            2 | 3 => output.with_headers([("h", Some("v")), ("", None)].into_iter().collect()),
            _ => output.with_key(vec![number]).with_payload(vec![number; 9]),
        }
    };
    let outputs: Vec<_> = (0..60).map(output).collect();
    let producer = producer(&cluster.bootstrap_servers());
    enqueue(&producer, &outputs, 100, TIMEOUT).unwrap();
    flush(producer.client(), TIMEOUT).unwrap();

    let mut delivered = producer.context().0.lock().clone();
    let mut outputs: Vec<_> = (100..).zip(outputs).collect();
    delivered.sort_by(|one, other| one.1.topic().cmp(other.1.topic()));
    outputs.sort_by(|one, other| one.1.topic().cmp(other.1.topic()));
    assert_eq!(delivered, outputs);
}

#[test]
fn the_first_refused_output_is_reported() {
    let cluster = MockCluster::new(1).unwrap();
    cluster.broker_down(1).unwrap();
    let plain = Output::to("a");
    let large = plain.clone().with_payload(vec![0; 2_000]);
    let with_header = large.clone().with_headers([("h", Some("v"))].into_iter().collect());
    let too_large = Code::from(RDKafkaRespErr::RD_KAFKA_RESP_ERR_MSG_SIZE_TOO_LARGE);
    for (outputs, expected) in [
        (vec![plain.clone(), large, plain.clone()], (1, too_large)),
        (vec![plain.clone(), with_header], (1, too_large)),
        (vec![Output::to("a\0")], (0, Code::INVALID_TOPIC)),
        (vec![plain; 9], (7, Code::QUEUE_FULL)),
    ] {
        let producer = producer(&cluster.bootstrap_servers());
        assert_eq!(enqueue(&producer, &outputs, 0, Duration::ZERO), Err(expected));
    }
}
