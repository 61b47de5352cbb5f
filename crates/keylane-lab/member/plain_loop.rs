//! librdkafka's at-least-once pattern: an offset is stored after its call, and committed
//! periodically, before a revocation and at the close.

use std::time::Duration;

use keylane::{BoxError, Message, Offset, QueueId};
use rdkafka::Message as _;
use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::error::KafkaError;

use crate::downstream::Downstream;
use crate::protocol::Protocol;

/// Runs until the input ends. librdkafka recovers from all errors but fatal ones, so the loop only
/// logs them.
pub(crate) fn run(downstream: &'static Downstream) -> Result<(), BoxError> {
    let program = downstream.program();
    let (name, value) = program.protocol.unwrap_or(Protocol::Eager).property();
    let consumer: BaseConsumer = rdkafka::ClientConfig::new()
        .set("bootstrap.servers", &program.address)
        .set("group.id", &program.group)
        .set("auto.offset.reset", "earliest")
        .set("enable.auto.offset.store", "false")
        .set("client.id", program.client_id.as_deref().unwrap_or("rdkafka"))
        .set(name, value)
        .create()?;
    consumer.subscribe(&program.topics.iter().map(String::as_str).collect::<Vec<_>>())?;
    let input = std::thread::spawn(|| downstream.follow_input());
    while !input.is_finished() {
        let record = match consumer.poll(Duration::from_millis(100)) {
            None => continue,
            Some(Ok(record)) => record,
            Some(Err(error @ KafkaError::MessageConsumptionFatal(_))) => return Err(error.into()),
            Some(Err(error)) => {
                log::warn!("{error}");
                continue;
            }
        };
        let queue = QueueId::new(record.topic(), record.partition().try_into()?);
        let offset = Offset::new(record.offset().try_into()?).ok_or("the offset is too large")?;
        let key = record.key().unwrap_or_default().to_vec();
        downstream.call(&[Message::new(queue, offset).with_key(key)])?;
        consumer.store_offset_from_message(&record)?;
    }
    Ok(())
}
