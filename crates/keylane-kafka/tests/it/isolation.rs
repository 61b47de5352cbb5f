//! A fault of one broker or one output topic is named, and everything else continues.

use std::time::Duration;

use keylane::{Consumer, Event, FailurePolicy, Message, NoKey, Outcome, Output, listen};
use keylane_kafka::{KafkaProducer, KafkaSource, Record};
use rdkafka::types::RDKafkaRespErr;

use crate::cluster::Cluster;
use crate::member::Member;
use crate::observed::{events, wait_for, wait_for_problem};

#[test]
#[ignore = "long: cargo xtask ci --only scenarios"]
fn an_unreachable_broker_is_a_problem_of_its_partition_until_it_returns() {
    let cluster = Cluster::with_brokers(3);
    (0..3).for_each(|partition| cluster.fill(partition, 0..10));
    let builder = Consumer::builder(cluster.assigned(3).build().unwrap()).shards(1);
    // Otherwise health reports a notice about the missing keys.
    let builder = builder.no_key(NoKey::OneLane);
    let consumer = builder.start(listen::each(|_, _| Ok(Outcome::Done))).unwrap();
    wait_for("all are handled", || consumer.metrics().succeeded == 30);
    cluster.mock().broker_down(3).unwrap();
    let servers = cluster.servers();
    wait_for_problem(&consumer, &["t/2", "broker 3", servers.rsplit(',').next().unwrap()]);
    cluster.fill(0, 10..20);
    wait_for("other partitions continue", || consumer.metrics().succeeded == 40);
    cluster.mock().broker_up(3).unwrap();
    wait_for("the problem clears", || crate::observed::is_clean(&consumer));
}

#[test]
fn an_output_to_a_missing_topic_blocks_only_its_key_until_the_topic_exists() {
    let cluster = Cluster::new(2);
    let set_error = |error| cluster.mock().topic_error("missing", error).unwrap();
    cluster.mock().create_topic("out", 1, 1).unwrap();
    cluster.mock().create_topic("missing", 1, 1).unwrap();
    set_error(RDKafkaRespErr::RD_KAFKA_RESP_ERR_UNKNOWN_TOPIC_OR_PART);
    let producer = cluster.producer();
    let sent = producer.send_all(|bulk| {
        for (partition, key) in [(0, "missing"), (0, "out"), (0, "out"), (1, "out")] {
            bulk.push(Record::to("t").partition(partition).key(key.as_bytes()))?;
        }
        Ok(())
    });
    sent.unwrap();
    let source = cluster.assigned(2).outputs(KafkaProducer::builder(cluster.servers()), "id");
    let (observer, events) = events();
    let backoff = Duration::from_millis(200);
    let consumer = Consumer::builder(source.build().unwrap())
        .shards(1)
        .observer(observer)
        .failure(FailurePolicy::default().backoff(backoff, backoff))
        .start(listen::each(|message: &Message, _| {
            let topic = str::from_utf8(message.key().unwrap())?;
            Ok(Outcome::DoneWith(vec![Output::to(topic)]))
        }))
        .unwrap();
    wait_for("the message fails", || consumer.metrics().lanes_held == 1);
    let names_topic = |event: &Event| {
        matches!(event, Event::Failed { .. }) && event.to_string().contains("output topic")
    };
    wait_for("the failure names the cause", || events.lock().iter().any(names_topic));
    let is_rejected_commit = |event: &&Event| {
        matches!(event, Event::CommitFailed { .. }) && event.to_string().contains("output topic")
    };
    assert_eq!(events.lock().iter().filter(is_rejected_commit).count(), 1);
    // The mock's transaction markers have no checksum.
    let unchecked = KafkaSource::builder(cluster.servers(), "reader").set("check.crcs", "false");
    let reader = |topic| unchecked.clone().assign([(topic, 0)]);
    Member::new(reader("out")).until("the other outputs are stored", |m| m.count() == 3);
    set_error(RDKafkaRespErr::RD_KAFKA_RESP_ERR_NO_ERROR);
    Member::new(reader("missing")).until("the last output is stored", |m| m.count() == 1);
    wait_for("the problem clears", || crate::observed::is_clean(&consumer));
}
