//! The admin port. It has no authentication, so it listens on the loopback interface only.
//!
//! ```text
//! curl 'localhost:8081/blocked?limit=50&after_queue=orders/2&after_offset=17'
//! curl localhost:8081/unblock --json '{"queue": "orders/2", "offset": 17, "action": "dead_letter"}'
//! curl localhost:8081/pause --json '{"queue": "orders/2"}'
//! curl localhost:8081/resume --json '{"queue": "orders/2"}'
//! curl localhost:8081/seek --json '{"queue": "orders/2", "to": {"offset": 100}}'
//! curl localhost:8081/limit --json '{"rate_limit": {"per_second": 50}}'
//! curl localhost:8081/health
//! curl localhost:8081/metrics
//! ```

use std::net::Ipv4Addr;
use std::sync::Arc;

use axum::extract::{Query, Request, State};
use axum::http::uri::Authority;
use axum::http::{StatusCode, header};
use axum::middleware::map_request;
use axum::routing::{get, post};
use axum::{Json, Router};
use keylane::{
    Action, BlockedKey, Consumer, ControlError, Health, Metrics, Offset, Position, QueueId, Rate,
    SeekTo,
};
use serde::Deserialize;
use tokio::net::TcpListener;

use crate::http::{Refused, unavailable};

type Handle = State<Arc<Consumer>>;
type Response<T = StatusCode> = Result<T, Refused>;

pub(crate) async fn bind(port: u16) -> std::io::Result<TcpListener> {
    TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await
}

pub(crate) fn routes(consumer: Arc<Consumer>) -> Router {
    Router::new()
        .route("/blocked", get(blocked))
        .route("/unblock", post(unblock))
        .route("/pause", post(pause))
        .route("/resume", post(resume))
        .route("/seek", post(seek))
        .route("/limit", post(limit))
        .route("/health", get(health))
        .route("/metrics", get(metrics))
        .layer(map_request(require_local_host))
        .with_state(consumer)
}

/// Keeps web pages out. They cannot post JSON to another origin, but could resolve their own name to
/// the loopback address.
async fn require_local_host(request: Request) -> Response<Request> {
    let host = request.headers().get(header::HOST).map(|host| Authority::try_from(host.as_bytes()));
    match host {
        Some(Ok(host)) if ["localhost", "127.0.0.1"].contains(&host.host()) => Ok(request),
        _ => Err((StatusCode::FORBIDDEN, "the host must be localhost or 127.0.0.1\n".to_owned())),
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Page {
    after_queue: Option<String>,
    after_offset: Option<u64>,
    limit: Option<usize>,
}

async fn blocked(consumer: Handle, Query(page): Query<Page>) -> Response<Json<Vec<BlockedKey>>> {
    let after = match (page.after_queue, page.after_offset) {
        (Some(name), Some(number)) => Some((queue(&consumer, &name)?, offset(number)?)),
        (None, None) => None,
        _ => return Err(bad_request("after_queue and after_offset must be given together")),
    };
    Ok(Json(consumer.blocked_keys(after, page.limit.unwrap_or(100))))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Unblock {
    queue: String,
    offset: u64,
    action: Action,
}

async fn unblock(consumer: Handle, Json(body): Json<Unblock>) -> Response {
    respond(consumer.unblock(queue(&consumer, &body.queue)?, offset(body.offset)?, body.action))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct OfQueue {
    queue: String,
}

async fn pause(consumer: Handle, Json(body): Json<OfQueue>) -> Response {
    respond(consumer.pause_queue(queue(&consumer, &body.queue)?))
}

async fn resume(consumer: Handle, Json(body): Json<OfQueue>) -> Response {
    respond(consumer.resume_queue(queue(&consumer, &body.queue)?))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Seek {
    queue: String,
    to: Target,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum Target {
    Earliest,
    Latest,
    Offset(u64),
    TimestampMs(i64),
}

async fn seek(consumer: Handle, Json(body): Json<Seek>) -> Response {
    let to = match body.to {
        Target::Earliest => SeekTo::Earliest,
        Target::Latest => SeekTo::Latest,
        Target::Offset(number) => SeekTo::Position(Position::new(number).ok_or_else(too_large)?),
        Target::TimestampMs(timestamp) => SeekTo::TimestampMs(timestamp),
    };
    respond(consumer.seek(queue(&consumer, &body.queue)?, to))
}

/// `null` removes the limit.
#[derive(Deserialize)]
enum Limit {
    #[serde(rename = "concurrency_limit")]
    Concurrency(Option<usize>),
    #[serde(rename = "rate_limit")]
    Rate(Option<Rate>),
    #[serde(rename = "key_rate_limit")]
    KeyRate(Option<Rate>),
}

async fn limit(consumer: Handle, Json(limit): Json<Limit>) -> Response {
    let changed = match limit {
        Limit::Concurrency(calls) => consumer.set_concurrency_limit(calls),
        Limit::Rate(rate) => consumer.set_rate_limit(rate),
        Limit::KeyRate(rate) => consumer.set_key_rate_limit(rate),
    };
    changed.map(|()| StatusCode::NO_CONTENT).map_err(bad_request)
}

async fn health(consumer: Handle) -> Response<Json<Health>> {
    tokio::task::spawn_blocking(move || Json(consumer.health())).await.map_err(unavailable)
}

async fn metrics(consumer: Handle) -> Json<Metrics> {
    Json(consumer.metrics())
}

/// Finds an assigned queue. Creating a `QueueId` from a request would keep its name in memory.
fn queue(consumer: &Consumer, name: &str) -> Response<QueueId> {
    let mut assigned = consumer.metrics().queues.into_iter().map(|metrics| metrics.queue);
    let unknown = || (StatusCode::NOT_FOUND, format!("queue {name:?} is not assigned\n"));
    assigned.find(|queue| queue.to_string() == name).ok_or_else(unknown)
}

fn offset(number: u64) -> Response<Offset> {
    Offset::new(number).ok_or_else(too_large)
}

fn too_large() -> Refused {
    bad_request("the offset is too large")
}

fn bad_request(error: impl std::fmt::Display) -> Refused {
    (StatusCode::BAD_REQUEST, format!("{error}\n"))
}

fn respond(result: Result<(), ControlError>) -> Response {
    result.map(|()| StatusCode::NO_CONTENT).map_err(|it| (StatusCode::CONFLICT, format!("{it}\n")))
}
