//! Requests that only one member can serve, such as for the owner of a partition. They travel through
//! the state topic, so members need not reach each other.

use std::sync::Arc;
use std::sync::mpsc::RecvTimeoutError;
use std::time::Duration;

use axum::Json;
use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::response::IntoResponse;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::{Inner, changes};
use crate::admin::actions::{self, Body, Handle};
use crate::admin::client::Client;
use crate::admin::refusal::{Refusal, Responded, blocking};
use crate::admin::{seek, status};
use crate::state::record::{self, Record, Reply, Request};
use crate::state::{directory, spawn};

const TIMEOUT: Duration = Duration::from_secs(8);
/// The interval at which an idle thread checks whether the API was dropped.
const IDLE: Duration = Duration::from_secs(1);
const REPLY_BYTES_MAX: usize = record::BYTES_MAX - (4 << 10);

/// `POST /group/call`: responds as the named member's own route does.
pub(super) async fn call(State(inner): Handle, client: Client, body: Body<Request>) -> Responded {
    let Json(request) = body?;
    if request.member == super::of(&inner).link().id() {
        return dispatch(State(inner), client, request).await;
    }
    blocking(inner, move |inner| {
        if !["blocked", "rules/check"].contains(&&*request.route) {
            client.log(format_args!("passing {:?} to member {:?}", request.route, request.member));
        }
        let reply = directory::call(super::of(inner).link(), vec![request], TIMEOUT).remove(0);
        Ok(match StatusCode::from_u16(reply.status).unwrap_or(StatusCode::BAD_GATEWAY) {
            StatusCode::NO_CONTENT => StatusCode::NO_CONTENT.into_response(),
            status => (status, Json(reply.body)).into_response(),
        })
    })
    .await
}

async fn dispatch(inner: Handle, client: Client, request: Request) -> Responded {
    fn parse<T: DeserializeOwned>(body: Value) -> Result<T, Refusal> {
        serde_json::from_value(body).map_err(Refusal::invalid)
    }

    let body = request.body;
    match &*request.route {
        "blocked" => status::blocked(inner, Ok(Query(parse(body)?))).await,
        "rules/check" => actions::check_rule(inner, Ok(Json(parse(body)?))).await,
        "rules/remove" => changes::remove_rule(inner, client, Ok(Json(body))).await,
        "release" => changes::release(inner, client, Ok(Json(parse(body)?))).await,
        "seek" => seek::seek(inner, client, Ok(Json(parse(body)?))).await,
        "unblock" => actions::unblock(inner, client, Ok(Json(parse(body)?))).await,
        route => Err(Refusal::invalid(format!("{route:?} is not passed between members"))),
    }
}

/// Starts the thread that serves the requests to this member, one at a time.
pub(super) fn serve(inner: &Arc<Inner>) -> std::io::Result<()> {
    let Some(requests) = super::of(inner).link().take_requests() else { return Ok(()) };
    let (weak, runtime) = (Arc::downgrade(inner), tokio::runtime::Handle::current());
    spawn("keylane-calls", move || {
        loop {
            let (id, request) = match requests.recv_timeout(IDLE) {
                Ok(received) => received,
                Err(RecvTimeoutError::Timeout) if weak.strong_count() > 0 => continue,
                Err(_) => return,
            };
            let Some(inner) = weak.upgrade() else { return };
            let reply = runtime.block_on(respond(Arc::clone(&inner), id, request));
            super::of(&inner).link().send(&Record::Reply(reply));
        }
    })
}

async fn respond(inner: Arc<Inner>, id: String, request: Request) -> Reply {
    let response = dispatch(State(inner), Client::of_state_topic(), request).await.into_response();
    let status = response.status().as_u16();
    let (status, body) = match axum::body::to_bytes(response.into_body(), REPLY_BYTES_MAX).await {
        Ok(bytes) => (status, serde_json::from_slice(&bytes).unwrap_or_default()),
        Err(_) => {
            let text = "the response is too large for the state topic; lower the limit";
            (413, json!({ "code": "too_large", "error": text }))
        }
    };
    Reply { request: id, status, body }
}
