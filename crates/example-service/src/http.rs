//! What the service answers.

use std::sync::Arc;

use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode};
use axum::routing::{get, post};
use axum::{Json, Router};
use keylane::{BoxError, Consumer, Health};
use metrics_exporter_prometheus::PrometheusHandle;
use tokio::task::spawn_blocking;

use crate::accounts::Accounts;
use crate::orders::{Order, Orders};

/// The parts that answer requests.
#[derive(Clone)]
pub(crate) struct Service {
    orders: Arc<Orders>,
    accounts: Accounts,
    consumer: Arc<Consumer>,
    metrics: PrometheusHandle,
}

impl Service {
    pub(crate) fn new(
        orders: Orders,
        accounts: Accounts,
        consumer: Consumer,
        metrics: PrometheusHandle,
    ) -> Self {
        Self { orders: Arc::new(orders), accounts, consumer: Arc::new(consumer), metrics }
    }

    pub(crate) fn consumer(&self) -> Arc<Consumer> {
        Arc::clone(&self.consumer)
    }
}

pub(crate) fn routes(service: Service) -> Router {
    Router::new()
        .route("/orders", post(order))
        .route("/accounts/{account}", get(balance))
        .route("/health", get(health))
        .route("/health/live", get(live))
        .route("/health/ready", get(ready))
        .route("/metrics", get(metrics))
        .with_state(service)
}

/// What went wrong, with its status.
pub(crate) type Refused = (StatusCode, String);

pub(crate) fn unavailable(error: impl Into<BoxError>) -> Refused {
    (StatusCode::SERVICE_UNAVAILABLE, format!("{}\n", error.into()))
}

async fn order(
    State(service): State<Service>,
    headers: HeaderMap,
    Json(order): Json<Order>,
) -> Result<StatusCode, Refused> {
    let put = move || {
        let parent = headers.get("traceparent").and_then(|parent| parent.to_str().ok());
        service.orders.put(&order, parent)
    };
    spawn_blocking(put).await.map_err(unavailable)?.map_err(unavailable)?;
    Ok(StatusCode::ACCEPTED)
}

async fn balance(
    State(service): State<Service>,
    Path(account): Path<String>,
) -> Result<String, Refused> {
    let balance = service.accounts.balance(&account).await.map_err(unavailable)?;
    let unknown = || (StatusCode::NOT_FOUND, format!("account {account} has no orders\n"));
    balance.map(|cents| format!("{cents}\n")).ok_or_else(unknown)
}

/// Asks the consumer, which may take a second where something hangs.
async fn ask(service: Service) -> Result<Health, Refused> {
    spawn_blocking(move || service.consumer.health()).await.map_err(unavailable)
}

fn answer(is_well: bool, health: &Health) -> Refused {
    let status = if is_well { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    (status, format!("{health}\n"))
}

/// For people and alarms: anything that is wrong.
async fn health(State(service): State<Service>) -> Result<Refused, Refused> {
    let health = ask(service).await?;
    Ok(answer(health.is_well(), &health))
}

/// For a liveness probe: whether only a restart helps.
async fn live(State(service): State<Service>) -> Result<Refused, Refused> {
    let health = ask(service).await?;
    Ok(answer(health.live, &health))
}

/// For a readiness probe and a rolling update.
async fn ready(State(service): State<Service>) -> Result<Refused, Refused> {
    let health = ask(service).await?;
    Ok(answer(health.ready, &health))
}

async fn metrics(State(service): State<Service>) -> String {
    service.metrics.render()
}
