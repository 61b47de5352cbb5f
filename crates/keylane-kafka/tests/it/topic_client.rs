//! Reading and writing a topic without a group.

use keylane_harness::workload::Prng;
use keylane_kafka::{ClientProperties, KafkaSource, KafkaTopics};
use keylane_source::redrive::{Letter, Redrive};
use keylane_source::{DeadLetter, Message, Offset, TopicClient, Watermark, read_range};
use rdkafka::types::{RDKafkaApiKey, RDKafkaRespErr};

use crate::cluster::Cluster;
use crate::member::{Member, position, queue};
use crate::observed::warnings;
use crate::real_broker::Broker;

fn client(cluster: &Cluster, properties: &str) -> KafkaTopics {
    KafkaTopics::new(cluster.servers(), &ClientProperties::parse(properties).unwrap()).unwrap()
}

#[test]
fn a_failed_lookup_of_the_first_offset_is_not_an_empty_partition() {
    let cluster = Cluster::new(1);
    cluster.fill(0, 0..5);
    let mut topics = client(&cluster, "");
    for _ in 0..50 {
        cluster.fail(RDKafkaApiKey::ListOffsets, &[RDKafkaRespErr::RD_KAFKA_RESP_ERR_UNKNOWN]);
        let error = topics.queues("t").unwrap_err();
        assert!(error.to_string().starts_with("look up the offsets of t/0"), "{error}");
    }
    assert_eq!(topics.queues("t").unwrap(), [(queue(0), position(0)..position(5))]);
}

#[test]
fn an_impossible_topic_name_is_an_error() {
    let cluster = Cluster::new(1);
    for name in ["t".repeat(600), "t\0".to_owned()] {
        assert!(client(&cluster, "").queues(&name).unwrap_err().is_fatal());
    }
}

#[test]
fn successful_deliveries_are_reported_whatever_the_properties_say() {
    let cluster = Cluster::new(1);
    let message = Message::new(queue(0), Offset::new(0).unwrap());
    client(&cluster, "delivery.report.only.error=true").publish("t", &[message]).unwrap();
}

#[test]
fn publishing_logs_no_warning_about_fatal_errors() {
    let cluster = Cluster::new(1);
    assert_eq!(warnings("enable.gapless"), [""; 0]);
    client(&cluster, "").publish("t", &[Message::new(queue(0), Offset::ZERO)]).unwrap();
    assert_eq!(warnings("enable.gapless"), [""; 0]);
}

/// Redrives a large message of key "big", 20 small ones of other keys, and a small one of "big". Returns
/// the result, the number of confirmed letters, and the sizes of the stored payloads.
fn redrive_behind(large: Vec<u8>) -> (Result<(), String>, usize, Vec<usize>) {
    let broker = Broker::with_topic("redrive", 1, &[]);
    let mut topics = KafkaTopics::new(&broker.servers, &ClientProperties::default()).unwrap();
    crate::engine::until("the topic has a leader", || {
        topics.queues(&broker.topic).map(drop).map_err(|error| error.to_string())
    });
    let small = (0..20).map(|n| (format!("key {n}"), vec![1]));
    let all = [("big".into(), large)].into_iter().chain(small).chain([("big".into(), vec![2; 2])]);
    let letter = |(offset, (key, payload)): (u64, (String, Vec<u8>))| {
        let message = Message::new(queue(0), Offset::new(offset).unwrap());
        Letter::new(message.with_key(key).with_payload(payload))
    };
    let letters = (0..).zip(all).map(letter).collect();
    let plan = Redrive::plan(&mut topics, letters, Some(&broker.topic)).unwrap();
    let mut confirmed = 0;
    let result = plan.send(&mut topics, |stored| {
        confirmed += stored.len();
        Ok(())
    });
    let (queue, range) = topics.queues(&broker.topic).unwrap().remove(0);
    let sizes =
        read_range(&mut topics, queue, range).map(|it| it.unwrap().payload().unwrap().len());
    (result.map_err(|error| error.to_string()), confirmed, sizes.collect())
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn a_message_that_fits_only_compressed_is_redriven() {
    let redriven = redrive_behind(vec![7; 3 << 20]);
    assert_eq!(redriven, (Ok(()), 22, [vec![3 << 20], vec![1; 20], vec![2]].concat()));
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn a_message_that_never_fits_holds_back_only_its_key() {
    let mut random = Prng::new(1);
    let noise = (0..1 << 18).flat_map(|_| random.next_u64().to_le_bytes()).collect();
    let (result, confirmed, sizes) = redrive_behind(noise);
    let error = result.unwrap_err();
    assert!(error.contains("key \"big\"") && error.contains("too large"), "{error}");
    assert_eq!((confirmed, sizes), (20, vec![1; 20]));
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn a_redrive_is_refused_once_a_second_group_subscribes_or_has_offsets() {
    let broker = Broker::with_topic("readers", 2, &[]);
    let mut topics = KafkaTopics::new(&broker.servers, &ClientProperties::default()).unwrap();
    let [billing, shipping, audit] =
        ["billing", "shipping", "audit"].map(|name| format!("{}-{name}", broker.topic));
    let start = [(broker.queue(1), Watermark::new(0).unwrap())];
    crate::engine::until("billing has an offset", || {
        topics.commit(&billing, &start).map_err(|error| error.to_string())
    });
    let headers = [(DeadLetter::ORIGIN_TOPIC, Some(broker.topic.clone()))].into_iter().collect();
    let letters = vec![Letter::new(Message::new(queue(0), Offset::ZERO).with_headers(headers))];
    Redrive::plan(&mut topics, letters.clone(), None).unwrap();

    topics.commit(&audit, &start).unwrap();
    let _member = Member::joined(
        KafkaSource::builder(&broker.servers, &shipping).subscribe([&broker.topic]),
        2,
    );
    let error = Redrive::plan(&mut topics, letters, None).unwrap_err().to_string();
    assert!(error.contains(&format!("({audit:?}, {billing:?}, {shipping:?})")), "{error}");
}
