//! The crate alone in production: orders from Kafka to PostgreSQL.
#![allow(clippy::print_stdout, reason = "it prints its stop report")]

use std::{sync::Arc, time::Duration};

use anyhow::{Context, Result};
use axum::{Router, http::StatusCode, routing::get};
use deadpool_postgres::tokio_postgres::{Config, NoTls, config::TargetSessionAttrs, types::Type};
use deadpool_postgres::{Manager, Object, Pool};
use keylane::kafka::{KafkaDeadLetters, KafkaProducer, KafkaSource};
use keylane::{Consumer, FailurePolicy, Message, Permanent, listen};
use metrics_exporter_prometheus::PrometheusBuilder;

/// The payload is `[id, state, version]` in JSON.
fn row(message: &Message) -> Result<(String, String, i64)> {
    Ok(serde_json::from_str(message.payload_text()?)?)
}

async fn store(message: Message, pool: Pool) -> Result<()> {
    let (id, state, version) = row(&message).map_err(Permanent::new)?; // No retry can fix it.
    let upsert = "INSERT INTO orders VALUES ($1, $2, $3) ON CONFLICT (id)
        DO UPDATE SET state = $2, version = $3 WHERE orders.version < $3";
    let client = pool.get().await?;
    // Unlike `execute`, this needs no prepared statement, so it also works through PgBouncer.
    let values = [(&id as _, Type::TEXT), (&state as _, Type::TEXT), (&version as _, Type::INT8)];
    if let Err(error) = client.execute_typed(upsert, &values).await {
        drop(Object::take(client)); // Closes it: a failover can leave a session read-only.
        return Err(error.into());
    }
    Ok(())
}

#[tokio::main]
async fn main() -> Result<()> {
    env_logger::init();
    let metrics = PrometheusBuilder::new().set_buckets(keylane::BUCKETS)?.install_recorder()?;
    let recorder = metrics.clone();
    tokio::spawn(async move {
        loop {
            recorder.run_upkeep(); // Otherwise histogram samples pile up until the next scrape.
            tokio::time::sleep(Duration::from_secs(5)).await;
        }
    });
    let env = |name: &'static str| std::env::var(name).context(name);
    let mut database: Config = env("DATABASE")?.parse()?;
    database.target_session_attrs(TargetSessionAttrs::ReadWrite); // Skips a demoted primary.
    let pool = Pool::builder(Manager::new(database, NoTls)).max_size(32);
    let source = KafkaSource::builder(env("KAFKA")?, "billing").subscribe(["orders"]).build()?;
    let producer = KafkaProducer::builder(env("KAFKA")?).build()?;
    let consumer = Consumer::builder(source)
        .call_timeout(Duration::from_secs(20))
        .failure(FailurePolicy::default().give_up_after(Duration::from_secs(600)))
        .dead_letters(KafkaDeadLetters::new(producer, "orders-dead"))
        .stop_on_signal(true)
        .start(listen::async_handler(pool.build()?, store).open_max(32))?;

    let consumer = Arc::new(consumer);
    let probed = Arc::clone(&consumer);
    let live = async move || match tokio::task::spawn_blocking(move || probed.health()).await {
        Ok(health) if health.live => StatusCode::OK,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    };
    let scrape = move || std::future::ready(metrics.render());
    let routes = Router::new().route("/live", get(live)).route("/metrics", get(scrape));
    let socket = tokio::net::TcpListener::bind(env("LISTEN")?).await?;
    tokio::spawn(axum::serve(socket, routes).into_future());
    println!("{}", consumer.stopped().await?);
    Ok(())
}

#[test]
fn an_order_needs_a_version() {
    let order = Message::new(keylane::QueueId::new("orders", 0), keylane::Offset::ZERO);
    let version = |json| row(&order.clone().with_payload(json)).map(|row| row.2).ok();
    assert_eq!([r#"["7", "paid", 2]"#, r#"["7", "paid"]"#].map(version), [Some(2), None]);
}
