//! The warning that round trips limit throughput.

use std::time::{Duration, Instant};

use keylane::{Consumer, Outcome, listen};
use keylane_kafka::{KafkaProducer, KafkaSource, Record};

use crate::cluster::Cluster;
use crate::observed::{wait_for, warnings};
use crate::real_broker::Broker;

const ROUND_TRIP: Duration = Duration::from_millis(100);
const TIMEOUT: Duration = Duration::from_secs(60);

/// A distant broker with 200 batches of `batch` messages; the mock sends one per response. Twenty
/// messages fill a response of the consumer.
fn consume(group: &str, batch: u32, work: Duration) -> (Consumer, Cluster) {
    let cluster = Cluster::new(1);
    let producer = KafkaProducer::builder(cluster.servers()).set("linger.ms", "1000");
    let producer = producer.set("batch.num.messages", batch.to_string()).build().unwrap();
    let sent = producer.send_all(|bulk| {
        for number in 0..200 * batch {
            let key = (number % 50).to_string();
            bulk.push(Record::to("t").key(key.as_bytes()).payload(&[0; 1_000]))?;
        }
        Ok(())
    });
    sent.unwrap();
    cluster.mock().broker_round_trip_time(1, ROUND_TRIP).unwrap();
    let source = KafkaSource::builder(cluster.servers(), group).assign([("t", 0)]);
    let source = source.set("max.partition.fetch.bytes", "20000").build().unwrap();
    let listener = listen::each(move |_, _| {
        std::thread::sleep(work);
        Ok(Outcome::Done)
    });
    (Consumer::builder(source).shards(1).start(listener).unwrap(), cluster)
}

#[test]
fn only_full_responses_for_idle_workers_cause_a_warning() {
    let about = |group: &str| warnings(&format!("kafka group {group}: workers are idle"));
    assert!(about("far-idle").is_empty());
    // It takes 120 ms for a response, and its backlog stays far below the engine's budget.
    let slow = consume("far-slow", 20, Duration::from_millis(6));
    let light = consume("far-light", 2, Duration::ZERO);
    let idle = consume("far-idle", 20, Duration::ZERO);
    wait_for("the warning or the end", || {
        !about("far-idle").is_empty() || idle.0.metrics().succeeded == 4_000
    });
    let warned_at = Instant::now();
    wait_for("two more ticks", || warned_at.elapsed() > Duration::from_secs(2));
    let [warning] = &about("far-idle")[..] else { panic!("{:?}", about("far-idle")) };
    assert!(warning.ends_with("set max.partition.fetch.bytes=80000"), "{warning}");
    assert_eq!(about("far-slow"), [""; 0]);
    assert_eq!(about("far-light"), [""; 0]);
    for (consumer, _cluster) in [slow, light, idle] {
        assert!(consumer.metrics().succeeded > 0);
        consumer.stop(TIMEOUT).unwrap();
    }
}

mod real_broker {
    use super::*;

    /// Each fetch waits at the broker for the next message, which fills its response.
    #[test]
    #[ignore = "needs KEYLANE_KAFKA"]
    fn large_live_messages_cause_no_warning() {
        let broker = Broker::with_topic("large-live", 1, &[]);
        let about = || warnings(&format!("kafka group {}: workers are idle", broker.topic));
        assert!(about().is_empty());
        let source = KafkaSource::builder(&broker.servers, &broker.topic);
        let source = source.assign([(&broker.topic, 0)]).set("max.partition.fetch.bytes", "20000");
        let listener = listen::each(|_, _| Ok(Outcome::Done));
        let consumer = Consumer::builder(source.build().unwrap()).start(listener).unwrap();
        let producer = broker.producer();
        for _ in 0..300 {
            producer.send(Record::to(&broker.topic).payload(&[0; 18_000])).unwrap();
            std::thread::sleep(Duration::from_millis(40));
        }
        wait_for("all are finished", || consumer.metrics().succeeded == 300);
        consumer.stop(TIMEOUT).unwrap();
        assert_eq!(about(), [""; 0]);
    }
}
