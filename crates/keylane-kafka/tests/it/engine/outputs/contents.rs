//! What an output contains, and which partition gets it.

use keylane::{Consumer, IntoListener, Outcome, listen};
use keylane_source::{Message, Output};
use rdkafka::ClientConfig;
use rdkafka::message::{Header, OwnedHeaders};
use rdkafka::producer::{BaseProducer, BaseRecord, Producer};

use super::{ANSWER, Filler, Flow, Guarantee, PARTITIONS};

with_each_guarantee!(
    outputs_without_a_key_follow_their_inputs_partition,
    a_copy_keeps_absent_keys_tombstones_headers_and_timestamps,
);

impl Flow {
    fn run_to_end(&self, listener: impl IntoListener) -> Vec<Message> {
        let builder = Consumer::builder(self.patient_source().build().unwrap());
        builder.shards(2).stop_at_end(true).start(listener).unwrap().wait().unwrap();
        self.messages(&self.outputs.topic)
    }
}

fn outputs_without_a_key_follow_their_inputs_partition(guarantee: Guarantee) {
    let flow = Flow::new("keyless", guarantee);
    let mut filler = Filler::new(&flow.stage, PARTITIONS, u64::from(PARTITIONS));
    for _ in 0..400 {
        filler.send();
    }
    filler.flush();
    let topic = flow.outputs.topic.clone();
    let outputs = flow.run_to_end(listen::handler(move |message: &Message| {
        let payload = message.payload_bytes().unwrap().clone();
        Outcome::DoneWith(vec![Output::to(&topic).with_payload(payload)])
    }));
    let placed = |messages: &[Message]| {
        let place = |message: &Message| (message.queue().index(), message.payload_bytes().cloned());
        let mut placed: Vec<_> = messages.iter().map(place).collect();
        placed.sort_by_key(|(partition, _)| *partition);
        placed
    };
    assert_eq!(placed(&outputs), placed(&flow.messages(&flow.stage.broker.topic)));
}

fn a_copy_keeps_absent_keys_tombstones_headers_and_timestamps(guarantee: Guarantee) {
    let flow = Flow::new("copies", guarantee);
    let input = &flow.stage.broker;
    let producer: BaseProducer =
        ClientConfig::new().set("bootstrap.servers", &input.servers).create().unwrap();
    let contents = [(None, Some("")), (Some(""), None), (Some("a"), Some("b")), (None, None)];
    for (timestamp, (key, payload)) in (1_000..).zip(contents) {
        let mut record = BaseRecord::<str, str>::to(&input.topic).timestamp(timestamp);
        record.key = key;
        record.payload = payload;
        if key.is_none() {
            let header = |value| Header::<&str> { key: "h", value };
            record =
                record.headers(OwnedHeaders::new().insert(header(None)).insert(header(Some(""))));
        }
        producer.send(record).unwrap();
    }
    producer.flush(ANSWER).unwrap();
    let topic = flow.outputs.topic.clone();
    let mut outputs = flow.run_to_end(listen::handler(move |message: &Message| {
        Outcome::DoneWith(vec![Output::copy_of(&topic, message)])
    }));
    outputs.sort_by_key(Message::timestamp_ms);
    assert_eq!(outputs.len(), contents.len());
    for ((timestamp, (key, payload)), output) in (1_000..).zip(contents).zip(&outputs) {
        let found = (output.key_text().ok(), output.payload_text().ok(), output.timestamp_ms());
        assert_eq!(found, (key, payload, Some(timestamp)));
        let headers = [(&b"h"[..], None), (b"h", Some(&b""[..]))];
        assert_eq!(
            Vec::from_iter(output.headers().iter()),
            headers[..if key.is_none() { 2 } else { 0 }]
        );
    }
}
