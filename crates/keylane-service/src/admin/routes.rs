//! The admin API's routes, which translate HTTP requests into control plane commands.

use std::sync::Arc;

use axum::extract::rejection::{JsonRejection, QueryRejection};
use axum::extract::{Query, State};
use axum::http::header::CONTENT_TYPE;
use axum::http::{HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, get, post};
use axum::{Json, Router};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::client::Client;
use crate::control::overview::{self, GroupSearch};
use crate::control::{Node, Target, bound, calls, execute, problems, status};
use crate::protocol::{Command, Refusal, Reply, Search};
use crate::state::record::Request;

pub(super) type Responded = Result<Response, Refusal>;
type Handle = State<Arc<Node>>;
type Body<T> = Result<Json<T>, JsonRejection>;
type Parameters<T> = Result<Query<T>, QueryRejection>;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Freshness {
    #[serde(default)]
    cached: bool,
}

pub(super) fn router(has_group: bool) -> Router<Arc<Node>> {
    let mut router = Router::new()
        .route("/status", cached_view("status", status::snapshot))
        .route("/rules", view(status::rules))
        .route("/rules/until-now", get(until_now))
        .route("/health", view(|node| problems::health(node).0))
        .route("/metrics", view(|node| node.consumer.metrics()))
        .route("/blocked", get(blocked));
    for route in Command::STORED.into_iter().chain(Command::POSTED) {
        let handle = move |State(node): Handle, client: Client, body: Body<Value>| {
            blocking(node, move |node| {
                let command = Command::parse(route, body?.0)?;
                execute(Target::Member(node), &command, &client).map(respond)
            })
        };
        router = router.route(&format!("/{route}"), post(handle));
    }
    if !has_group {
        return router;
    }
    router
        .route("/group", cached_view("group", overview::overview))
        .route("/group/members", view(overview::members))
        .route("/group/blocked", get(blocked_of_group))
        .route("/group/call", post(call))
}

fn view<T: Serialize + 'static>(make: fn(&Node) -> T) -> MethodRouter<Arc<Node>> {
    get(move |State(node)| blocking(node, move |node| json(node, None, || Ok(make(node)))))
}

fn cached_view<T: Serialize + 'static>(
    key: &'static str,
    make: fn(&Node) -> T,
) -> MethodRouter<Arc<Node>> {
    get(move |State(node), query: Parameters<Freshness>| {
        blocking(node, move |node| {
            json(node, query?.cached.then(|| key.to_owned()), || Ok(make(node)))
        })
    })
}

async fn until_now(State(node): Handle) -> Responded {
    blocking(node, |node| json(node, None, || bound::until_now(node))).await
}

async fn blocked(State(node): Handle, client: Client, query: Parameters<Search>) -> Responded {
    let Query(search) = query?;
    let (key, command) = (search.cached.then(|| format!("{search:?}")), Command::Blocked(search));
    blocking(node, move |node| json(node, key, || execute(Target::Member(node), &command, &client)))
        .await
}

async fn blocked_of_group(State(node): Handle, query: Parameters<GroupSearch>) -> Responded {
    let Query(search) = query?;
    blocking(node, move |node| json(node, search.cache_key(), || search.run(node))).await
}

async fn call(State(node): Handle, client: Client, body: Body<Request>) -> Responded {
    blocking(node, move |node| calls::call(node, body?.0, &client).map(respond)).await
}

/// Responds with JSON, from the cache if a `cache_key` is given.
fn json<T: Serialize>(
    node: &Node,
    cache_key: Option<String>,
    make: impl FnOnce() -> Result<T, Refusal>,
) -> Responded {
    let make =
        || make().map(|it| serde_json::to_vec(&it).expect("a response has only text keys").into());
    let body = match cache_key {
        Some(key) => node.cache.get_or_make(key, make)?,
        None => make()?,
    };
    Ok(([(CONTENT_TYPE, "application/json")], body).into_response())
}

fn respond(reply: Reply) -> Response {
    let mut response = match reply.status() {
        204 => StatusCode::NO_CONTENT.into_response(),
        _ => Json(&reply).into_response(),
    };
    if let Reply::Done(done) = reply {
        let (headers, durable) =
            (response.headers_mut(), if done.durable { "true" } else { "false" });
        headers.insert("keylane-durable", HeaderValue::from_static(durable));
        if let Some((offset, skipped)) = done.offset.zip(done.skipped) {
            headers.insert("keylane-offset", offset.into());
            headers.insert("keylane-skipped", skipped.into());
        }
    }
    response
}

/// Runs a request outside the runtime's threads, because the consumer's handle and the rules file
/// can block.
pub(super) async fn blocking(
    node: Arc<Node>,
    respond: impl FnOnce(&Node) -> Responded + Send + 'static,
) -> Responded {
    let joined = tokio::task::spawn_blocking(move || respond(&node)).await;
    joined.map_err(|error| Refusal::new(500, "internal", error))?
}

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        (StatusCode::from_u16(self.status).unwrap_or(StatusCode::BAD_GATEWAY), Json(self))
            .into_response()
    }
}

impl From<JsonRejection> for Refusal {
    fn from(rejection: JsonRejection) -> Self {
        Self::new(rejection.status().as_u16(), "invalid", rejection.body_text())
    }
}

impl From<QueryRejection> for Refusal {
    fn from(rejection: QueryRejection) -> Self {
        Self::invalid(rejection.body_text())
    }
}
