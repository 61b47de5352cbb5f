//! What the service answers.

use std::sync::Arc;

use axum::extract::{Path, State};
use axum::http::{HeaderMap, StatusCode};
use axum::routing::{get, post};
use axum::{Json, Router};
use keylane::BoxError;
use tokio::task::spawn_blocking;

use crate::accounts::Accounts;
use crate::orders::{Order, Orders};

/// The parts that answer requests.
#[derive(Clone)]
struct Service {
    orders: Arc<Orders>,
    accounts: Accounts,
}

pub(crate) fn routes(orders: Orders, accounts: Accounts) -> Router {
    Router::new()
        .route("/orders", post(order))
        .route("/accounts/{account}", get(balance))
        .with_state(Service { orders: Arc::new(orders), accounts })
}

/// What went wrong, with its status.
type Refused = (StatusCode, String);

fn unavailable(error: impl Into<BoxError>) -> Refused {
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
