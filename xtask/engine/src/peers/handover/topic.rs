//! The topics that the scripts consume, with the same messages on either broker.

use crate::brokers::Broker;
use crate::outcome::{Ended, Failure};
use crate::peers::unique_name;

pub(super) struct Topic {
    pub(super) name: String,
    pub(super) messages: usize,
}

/// Creates a topic with one message for each of `keys`. Key `k` goes to queue `k % queues`.
pub(super) fn create(broker: Broker, address: &str, queues: u32, keys: &[u64]) -> Ended<Topic> {
    let name = unique_name(&format!("t{queues}"));
    let of_queue = |queue| {
        let keys = keys.iter().filter(|key| *key % u64::from(queues) == u64::from(queue));
        keys.map(|key| format!("key-{key}")).collect()
    };
    let by_queue: Vec<Vec<String>> = (0..queues).map(of_queue).collect();
    let written = match broker {
        #[cfg(feature = "kafka")]
        Broker::Kafka => on_kafka(address, &name, &by_queue),
        #[cfg(feature = "rocketmq")]
        Broker::Rocketmq => on_rocketmq(address, &name, &by_queue),
        #[cfg(not(all(feature = "kafka", feature = "rocketmq")))]
        missing => return Err(crate::again::with(missing.name())),
    };
    written.map_err(|error| Failure::other(format!("write topic {name}"), error))?;
    Ok(Topic { name, messages: keys.len() })
}

#[cfg(feature = "kafka")]
fn on_kafka(servers: &str, topic: &str, by_queue: &[Vec<String>]) -> Result<(), keylane::BoxError> {
    use keylane_kafka::{KafkaProducer, Record};

    let producer = KafkaProducer::builder(servers).set("linger.ms", "50").build()?;
    producer.create_topic(topic, by_queue.len().try_into()?)?;
    for (partition, keys) in (0..).zip(by_queue) {
        for key in keys {
            producer
                .send(Record::to(topic).partition(partition).key(key.as_bytes()).payload(b"x"))?;
        }
    }
    Ok(producer.flush(std::time::Duration::from_secs(60))?)
}

#[cfg(feature = "rocketmq")]
fn on_rocketmq(
    address: &str,
    topic: &str,
    by_queue: &[Vec<String>],
) -> Result<(), keylane::BoxError> {
    use keylane_rocketmq::{Client, Outgoing};

    let client = Client::new([address])?;
    let route = client.create_topic(topic, by_queue.len().try_into()?)?;
    for (queue, keys) in route.writable().iter().zip(by_queue) {
        for keys in keys.chunks(500) {
            let batch: Vec<_> = keys.iter().map(|key| Outgoing::new("x").key(key)).collect();
            client.send_batch(*queue, &batch)?;
        }
    }
    Ok(())
}
