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
//! | `ADMIN_PORT` | `8081` | the loopback port of the status page and the admin API |
//! | `CONSUMER_…` | | any setting of `keylane-service`: `CONSUMER_CALL_TIMEOUT=5s`, `CONSUMER_FAILURE__ATTEMPTS_MAX=5` |
//! | `KAFKA` | | the brokers, instead of the log |
//! | `TRACES` | | `stdout` prints a span for each order |
#![forbid(unsafe_code)]

mod accounts;
mod http;
mod orders;

use std::path::PathBuf;

use keylane::{BoxError, Traces};
use keylane_service::{Call, Settings};
use opentelemetry_sdk::trace::SdkTracerProvider;
use tokio::net::TcpListener;

use accounts::{Accounts, CONNECTIONS};
use orders::{GROUP, Order, Orders};

/// An error is retried, while the account's later orders wait.
async fn apply(order: Order, call: Call<Accounts>) -> Result<(), sqlx::Error> {
    call.state().apply(&order).await
}

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    env_logger::Builder::from_env(env_logger::Env::default().default_filter_or("info")).init();
    let settings = settings()?;
    let folder = PathBuf::from(variable("FOLDER").unwrap_or_else(|| "orders".to_owned()));
    std::fs::create_dir_all(&folder)?;
    let traces = (variable("TRACES").as_deref() == Some("stdout")).then(print_traces);
    let address = variable("ADDRESS").unwrap_or_else(|| "127.0.0.1:8080".to_owned());
    let listener = TcpListener::bind(address).await?;

    let accounts = Accounts::open(&folder.join("accounts.sqlite")).await?;
    let kafka = variable("KAFKA");
    let spans = Traces::new(if kafka.is_some() { "kafka" } else { "log" }, GROUP);
    let (orders, service) = Orders::open(&folder, kafka, settings)?;
    let running = service.json().traced(spans).run(accounts.clone(), apply).start()?;
    running.admin_address().inspect(|address| log::info!("admin port: {address}"));

    let routes = http::routes(orders, accounts).merge(running.admin().probes());
    let stopped = running.wait();
    log::info!("listens on {}", listener.local_addr()?);
    tokio::select! {
        served = axum::serve(listener, routes) => served?,
        report = stopped => log::info!("{}", report?),
    }
    traces.map_or(Ok(()), |traces| traces.shutdown())?;
    Ok(())
}

fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().filter(|value| !value.is_empty())
}

fn settings() -> Result<Settings, BoxError> {
    let port = variable("ADMIN_PORT").map_or(Ok(8081), |port| port.parse::<u16>());
    let port = port.map_err(|error| format!("ADMIN_PORT: {error}"))?;
    Ok(Settings::from_env("CONSUMER")?
        .set_default("admin.address", format!("127.0.0.1:{port}"))
        .set_default("probes", false) // They share the port of the orders.
        .set_default("thread_name", GROUP)
        .set_default("open_max", CONNECTIONS) // More would wait for a connection.
        .set_default("adaptive_concurrency", true)
        .set_default("call_timeout", "60s")
        .set_default("failure.give_up_after", false)) // Only an operator dead-letters an order.
}

/// Prints each span. A real service has an exporter to its collector here.
fn print_traces() -> SdkTracerProvider {
    let exporter = opentelemetry_stdout::SpanExporter::default();
    let provider = SdkTracerProvider::builder().with_simple_exporter(exporter).build();
    opentelemetry::global::set_tracer_provider(provider.clone());
    provider
}
