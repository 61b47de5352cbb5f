//! Orders come in over HTTP, go through a queue, and change one account each.
//!
//! ```text
//! cargo run -p example-service
//! curl -i localhost:8080/orders --json '{"id": "1", "account": "4711", "cents": 250}'
//! curl localhost:8080/accounts/4711
//! curl localhost:8080/health
//! curl localhost:8080/metrics
//! ```
//!
//! An order is accepted once it is in the queue: an embedded log, or a Kafka topic (`KAFKA=host:port`,
//! with the feature `kafka`). An account's orders are applied one after the other, those of other
//! accounts meanwhile. After a crash some are redelivered, so the database remembers their numbers: each
//! counts once.
//!
//! | variable | default | |
//! | --- | --- | --- |
//! | `FOLDER` | `orders` | where database and log are |
//! | `ADDRESS` | `127.0.0.1:8080` | where it listens; with port 0 it takes a free one, and says which |
//! | `ADMIN_PORT` | `8081` | the loopback port for an operator's actions, listed in `admin.rs` |
//! | `CONSUMER_…` | | any option: `CONSUMER_CALL_TIMEOUT=5s`, `CONSUMER_FAILURE__ATTEMPTS_MAX=5` |
//! | `KAFKA` | | the brokers, instead of the log |
//! | `TRACES` | | `stdout` prints a span for each order |
#![forbid(unsafe_code)]

mod accounts;
mod admin;
mod http;
mod options;
mod orders;

use std::path::PathBuf;
use std::time::Duration;

use keylane::BoxError;
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle};
use opentelemetry_sdk::trace::SdkTracerProvider;
use tokio::net::TcpListener;
use tokio::signal::unix::{SignalKind, signal};

use accounts::Accounts;
use orders::Orders;

/// An orchestrator that kills after 30 seconds has to find the service gone.
const STOP_WITHIN: Duration = Duration::from_secs(25);

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    env_logger::Builder::from_env(env_logger::Env::default().default_filter_or("info")).init();
    let options = options::from_environment()?;
    let port = variable("ADMIN_PORT").map_or(Ok(8081), |port| port.parse());
    let admin = admin::bind(port.map_err(|error| format!("ADMIN_PORT: {error}"))?).await;
    let admin = admin.map_err(|error| format!("bind ADMIN_PORT: {error}"))?;
    log::info!("admin port: {}", admin.local_addr()?);
    let folder = PathBuf::from(variable("FOLDER").unwrap_or_else(|| "orders".to_owned()));
    std::fs::create_dir_all(&folder)?;
    let metrics = record_metrics()?;
    let traces = (variable("TRACES").as_deref() == Some("stdout")).then(print_traces);

    let accounts = Accounts::open(&folder.join("accounts.sqlite")).await?;
    let (orders, consumer) = Orders::open(&folder, variable("KAFKA"), accounts.clone(), options)?;
    let address = variable("ADDRESS").unwrap_or_else(|| "127.0.0.1:8080".to_owned());
    let listener = TcpListener::bind(address).await?;
    log::info!("listens on {}", listener.local_addr()?);

    let service = http::Service::new(orders, accounts, consumer, metrics);
    let consumer = service.consumer();
    let mut terminated = signal(SignalKind::terminate())?;
    tokio::select! {
        served = axum::serve(listener, http::routes(service)) => served?,
        served = axum::serve(admin, admin::routes(consumer.clone())) => served?,
        // After a fatal error, or with the option `stop_at_end`.
        stopped = consumer.stopped() => drop(stopped?),
        _ = terminated.recv() => {}
        _ = tokio::signal::ctrl_c() => {}
    }
    log::info!("{}", consumer.shut_down(STOP_WITHIN).await?);
    traces.map_or(Ok(()), |traces| traces.shutdown())?;
    Ok(())
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

/// Keeps the metrics of this process for `/metrics`.
fn record_metrics() -> Result<PrometheusHandle, BoxError> {
    let keylane = Matcher::Prefix("keylane_".to_owned());
    let builder = PrometheusBuilder::new().set_buckets_for_metric(keylane, keylane::BUCKETS)?;
    let metrics = builder.install_recorder()?;
    let kept = metrics.clone();
    tokio::spawn(async move {
        // While no scrape comes, measured durations would pile up.
        let mut interval = tokio::time::interval(Duration::from_secs(10));
        loop {
            interval.tick().await;
            kept.run_upkeep();
        }
    });
    Ok(metrics)
}

/// Prints each span. A real service has an exporter to its collector here.
fn print_traces() -> SdkTracerProvider {
    let exporter = opentelemetry_stdout::SpanExporter::default();
    let provider = SdkTracerProvider::builder().with_simple_exporter(exporter).build();
    opentelemetry::global::set_tracer_provider(provider.clone());
    provider
}
