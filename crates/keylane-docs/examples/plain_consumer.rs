//! The application that the production guide replaces: plain rdkafka, without Keylane.
//!
//! `plain_consumer SERVERS` prints and commits what the group `shipping` has left in `orders`.
//! `plain_consumer SERVERS create` creates the topics, and `SERVERS send ORDER:STATUS…` produces.
#![expect(clippy::print_stdout, reason = "the guide compares the output")]

use std::time::Duration;

use rdkafka::admin::{AdminClient, AdminOptions, NewTopic, TopicReplication};
use rdkafka::consumer::{CommitMode, Consumer, StreamConsumer};
use rdkafka::error::KafkaError;
use rdkafka::producer::{FutureProducer, FutureRecord};
use rdkafka::{ClientConfig, Message};

type Ended = Result<(), Box<dyn std::error::Error>>;

async fn create(config: &ClientConfig) -> Ended {
    let topic = |name| NewTopic::new(name, 1, TopicReplication::Fixed(1));
    let topics = [
        topic("orders"),
        topic("orders-dead").set("cleanup.policy", "delete"),
        topic("shipping-state").set("cleanup.policy", "compact").set("segment.ms", "3600000"),
    ];
    let admin: AdminClient<_> = config.create()?;
    for created in admin.create_topics(&topics, &AdminOptions::new()).await? {
        created.map_err(|(topic, error)| format!("create {topic}: {error}"))?;
    }
    Ok(())
}

async fn send(config: &ClientConfig, events: impl Iterator<Item = String>) -> Ended {
    let producer: FutureProducer = config.create()?;
    for event in events {
        let (order, status) = event.split_once(':').ok_or("expected ORDER:STATUS")?;
        let payload = format!(r#"{{"order": "{order}", "status": "{status}"}}"#);
        let record = FutureRecord::to("orders").key(order).payload(&payload);
        producer.send(record, Duration::ZERO).await.map_err(|(error, _)| error)?;
    }
    Ok(())
}

async fn consume(config: &mut ClientConfig) -> Ended {
    let consumer: StreamConsumer = config
        .set("group.id", "shipping")
        .set("auto.offset.reset", "earliest")
        .set("enable.auto.commit", "false")
        .set("enable.partition.eof", "true")
        .create()?;
    consumer.subscribe(&["orders"])?;
    loop {
        let message = match consumer.recv().await {
            Err(KafkaError::PartitionEOF(_)) => return Ok(()),
            received => received?,
        };
        let payload = String::from_utf8_lossy(message.payload().unwrap_or_default());
        println!("offset {}: {payload}", message.offset());
        consumer.commit_message(&message, CommitMode::Sync)?;
    }
}

#[tokio::main]
async fn main() -> Ended {
    env_logger::init_from_env(env_logger::Env::new().default_filter_or("warn"));
    let mut arguments = std::env::args().skip(1);
    let mut config = ClientConfig::new();
    config.set("bootstrap.servers", arguments.next().ok_or("expected the servers")?);
    match arguments.next().as_deref() {
        None => consume(&mut config).await,
        Some("create") => create(&config).await,
        Some("send") => send(&config, arguments).await,
        Some(other) => Err(format!("expected create or send, not {other}").into()),
    }
}
