//! Rehearses the incidents of the runbook on Kafka.
//!
//! Without an argument it is a service that consumes the topic `hooks`, and feeds it healthy
//! messages. With the name of an incident it produces the messages that cause it.
//! `HOOKS_KAFKA__SERVERS` names the broker.

use std::time::Duration;

use keylane::kafka::{KafkaProducer, Record};
use keylane_service::{BoxError, Call, Service, Settings};
use serde::{Deserialize, Serialize};

#[derive(Serialize, Deserialize)]
struct Hook {
    customer: String,
    effect: Effect,
}

/// What the handler does with a message.
#[derive(Clone, Copy, Serialize, Deserialize)]
enum Effect {
    Succeeds,
    IsSlow,
    Hangs,
    Fails,
    IsRefused,
    Aborts,
}

async fn deliver(hook: Hook, _: Call<()>) -> Result<(), &'static str> {
    match hook.effect {
        Effect::Succeeds => {}
        Effect::IsSlow => tokio::time::sleep(Duration::from_millis(200)).await,
        Effect::Hangs => std::future::pending().await,
        Effect::Fails => return Err("unknown currency"),
        Effect::IsRefused => return Err("connection refused"),
        Effect::Aborts => std::process::abort(),
    }
    Ok(())
}

fn send(
    producer: &KafkaProducer,
    shops: impl IntoIterator<Item = u32>,
    customer: &str,
    effect: Effect,
) -> Result<(), BoxError> {
    let payload = serde_json::to_vec(&Hook { customer: customer.to_owned(), effect })?;
    producer.send_all(|bulk| {
        for shop in shops {
            let key = format!("shop-{shop}");
            bulk.push(Record::to("hooks").key(key.as_bytes()).payload(&payload))?;
        }
        Ok(())
    })?;
    Ok(())
}

fn cause(incident: &str, producer: &KafkaProducer) -> Result<(), BoxError> {
    match incident {
        "poison" => send(producer, [7], "globex", Effect::Fails),
        "hang" => send(producer, [5], "globex", Effect::Hangs),
        "endpoint" => send(producer, [9; 2_000], "globex", Effect::IsRefused),
        "tenant" => send(producer, 1_000..21_000, "acme", Effect::IsSlow),
        "crash" => send(producer, [3], "globex", Effect::Aborts),
        "lag" => send(producer, (0..20_000).map(|n| 100 + n % 900), "globex", Effect::IsSlow),
        _ => Err("the incidents are poison, hang, endpoint, tenant, crash and lag".into()),
    }
}

/// Produces the healthy traffic around the incidents.
fn keep_sending(producer: &KafkaProducer) {
    for shop in (0..20).cycle() {
        std::thread::sleep(Duration::from_millis(50));
        // The producer logs an outage, and the traffic resumes after it.
        _ = send(producer, [shop], "globex", Effect::Succeeds);
    }
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    env_logger::Builder::from_env(env_logger::Env::new().default_filter_or("warn")).init();
    let servers = std::env::var("HOOKS_KAFKA__SERVERS").unwrap_or("localhost:9092".to_owned());
    let producer = KafkaProducer::builder(&servers).build()?;
    producer.create_topic("hooks", 2)?;
    producer.create_topic("hooks-dead", 1)?;
    if let Some(incident) = std::env::args().nth(1) {
        return cause(&incident, &producer);
    }
    std::thread::spawn(move || keep_sending(&producer));
    let settings = Settings::from_env("HOOKS")?
        .set_default("kafka.servers", servers)
        .set_default("kafka.properties.group_instance_id", "drill") // It restarts without a wait.
        .set_default("topic", "hooks")
        .set_default("group", "dispatcher")
        .set_default("dead_letter_topic", "hooks-dead")
        .set_default("call_timeout", "5s")
        .set_default("concurrency_limit", 16);
    Service::new(settings).json().tenant_field("/customer").run((), deliver).await?;
    Ok(())
}
