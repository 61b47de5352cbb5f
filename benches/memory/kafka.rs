//! The Kafka source, on librdkafka's mock cluster. The mock retains only 5 MB per partition.

use keylane::Headers;
use keylane_kafka::{KafkaProducer, KafkaSource, Record};
use rdkafka::ClientConfig;
use rdkafka::producer::{BaseProducer, Producer as _};

use super::{Filled, Result, Shape};

const KEPT: u64 = 4 << 20;

pub(super) fn fill(shape: Shape) -> Filled {
    let owner: BaseProducer = ClientConfig::new().set("test.mock.num.brokers", "1").create()?;
    let servers = {
        let cluster = owner.client().mock_cluster().ok_or("there is no mock cluster")?;
        cluster.create_topic("t", i32::try_from(shape.queues)?, 1)?;
        cluster.bootstrap_servers()
    };
    let producer = KafkaProducer::builder(&servers).set("linger.ms", "50").build()?;
    let payload = vec![7; shape.bytes];
    let headers: Headers =
        shape.header_list().into_iter().map(|(name, it)| (name, Some(it))).collect();
    producer.send_all(|bulk| {
        for n in 0..shape.each().min(KEPT / shape.message_bytes() as u64).min(90_000) {
            for queue in 0..shape.queues {
                let key = (n * 7 + u64::from(queue)).to_le_bytes();
                let record = Record::to("t").partition(queue).key(&key).payload(&payload);
                bulk.push(record.headers(&headers))?;
            }
        }
        Ok(())
    })?;
    Ok((servers, Box::new(owner)))
}

pub(super) fn source(servers: &str, queues: u32) -> Result<KafkaSource> {
    Ok(KafkaSource::builder(servers, "g").assign((0..queues).map(|queue| ("t", queue))).build()?)
}
