//! The routes of the admin API that change something.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::extract::rejection::JsonRejection;
use axum::http::StatusCode;
use axum::response::IntoResponse;
use keylane::{Action, Offset};
use serde::Deserialize;
use serde_json::json;

use super::Inner;
use super::client::Client;
use super::refusal::{Refusal, Responded, assigned, blocking};
use crate::rules::{Change, Limit, Rule, from_hex};

pub(super) type Handle = State<Arc<Inner>>;
pub(super) type Body<T> = Result<Json<T>, JsonRejection>;

/// Runs a change, after which cached responses are stale.
pub(super) async fn change<T: Send + 'static>(
    State(inner): Handle,
    body: Body<T>,
    run: impl FnOnce(&Inner, T) -> Responded + Send + 'static,
) -> Responded {
    let Json(body) = body?;
    blocking(inner, |inner| run(inner, body).inspect(|_| inner.cache.clear())).await
}

pub(super) fn durable(is_durable: bool) -> [(&'static str, String); 1] {
    [("keylane-durable", is_durable.to_string())]
}

pub(super) fn done(is_durable: bool) -> Responded {
    Ok((StatusCode::NO_CONTENT, durable(is_durable)).into_response())
}

pub(super) fn too_large() -> Refusal {
    Refusal::invalid("the offset is too large")
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Unblock {
    queue: String,
    offset: u64,
    action: Action,
}

pub(super) async fn unblock(inner: Handle, client: Client, body: Body<Unblock>) -> Responded {
    change(inner, body, move |Inner { consumer, .. }, body| {
        let queue = assigned(&consumer.metrics(), &body.queue)?.queue;
        consumer.unblock(queue, Offset::new(body.offset).ok_or_else(too_large)?, body.action)?;
        client.log(format_args!("unblocked {queue} offset {} with {:?}", body.offset, body.action));
        done(false)
    })
    .await
}

/// A queue, or the whole consumer.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Scope {
    pub(super) queue: Option<String>,
}

pub(super) async fn pause(inner: Handle, client: Client, body: Body<Scope>) -> Responded {
    change(inner, body, move |Inner { consumer, paused, .. }, scope| {
        match scope.queue {
            Some(name) => {
                let queue = assigned(&consumer.metrics(), &name)?.queue;
                paused.lock().insert(name, queue);
                consumer.pause_queue(queue)?;
                client.log(format_args!("paused {queue}"));
            }
            None => {
                consumer.pause();
                client.log("paused the member");
            }
        }
        done(false)
    })
    .await
}

pub(super) async fn resume(inner: Handle, client: Client, body: Body<Scope>) -> Responded {
    change(inner, body, move |Inner { consumer, paused, .. }, scope| {
        match scope.queue {
            Some(name) => {
                let known = paused.lock().get(&name).copied();
                let find = || assigned(&consumer.metrics(), &name).map(|it| it.queue);
                consumer.resume_queue(known.map_or_else(find, Ok)?)?;
                client.log(format_args!("resumed {name}"));
            }
            None => {
                consumer.resume();
                client.log("resumed the member");
            }
        }
        done(false)
    })
    .await
}

/// A tenant, or every hold.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Held {
    tenant: Option<String>,
    tenant_hex: Option<String>,
}

impl Held {
    pub(super) fn tenant(&self) -> Result<Option<Vec<u8>>, Refusal> {
        match (&self.tenant, &self.tenant_hex) {
            (name, None) => Ok(name.clone().map(String::into_bytes)),
            (None, Some(hex)) => from_hex(hex).map(Some).map_err(Refusal::invalid),
            (Some(_), Some(_)) => Err(Refusal::invalid("give tenant or tenant_hex, not both")),
        }
    }
}

pub(super) async fn release(inner: Handle, client: Client, body: Body<Held>) -> Responded {
    change(inner, body, move |Inner { consumer, .. }, held| {
        let released = consumer.release_holds(held.tenant()?.as_deref());
        client.log(format_args!("released {released} holds"));
        Ok((durable(false), Json(json!({ "released": released }))).into_response())
    })
    .await
}

pub(super) async fn limit(inner: Handle, client: Client, body: Body<Limit>) -> Responded {
    change(inner, body, move |inner, limit| {
        let why = inner.controls.lock().change(&inner.consumer, &Change::Limit(limit))?;
        client.log(format_args!("set {}", json!(limit)));
        done(why.is_none())
    })
    .await
}

/// The dry run of [`add_rule`]. With a route of its own, no older member takes it for a change.
pub(super) async fn check_rule(State(inner): Handle, body: Body<Rule>) -> Responded {
    let rule = body?.0.checked().map_err(Refusal::invalid)?;
    blocking(inner, move |inner| {
        let of_engine = rule.to_engine().map_err(Refusal::invalid)?;
        let matches = inner.consumer.count_matches(&of_engine).map_err(Refusal::invalid)?;
        let warnings = inner.controls.lock().warnings_for(&rule);
        Ok(Json(json!({ "id": rule.id, "matches": matches, "warnings": warnings })).into_response())
    })
    .await
}

pub(super) async fn add_rule(inner: Handle, client: Client, body: Body<Rule>) -> Responded {
    change(inner, body, move |inner, rule| {
        let rule = rule.checked().map_err(Refusal::invalid)?;
        change_rule(inner, &client, rule.id.clone(), &Change::Add(rule))
    })
    .await
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Id {
    pub(super) id: String,
}

pub(super) async fn remove_rule(inner: Handle, client: Client, body: Body<Id>) -> Responded {
    change(inner, body, move |inner, Id { id }| {
        change_rule(inner, &client, id.clone(), &Change::Remove(id))
    })
    .await
}

pub(super) fn change_rule(
    inner: &Inner,
    client: &Client,
    id: String,
    change: &Change,
) -> Responded {
    let why = inner.controls.lock().change(&inner.consumer, change)?;
    let verb = if matches!(change, Change::Remove(_)) { "removed" } else { "added" };
    client.log(format_args!("{verb} the rule {id}"));
    let body = json!({ "id": id, "durable": why.is_none(), "why": why });
    Ok((durable(why.is_none()), Json(body)).into_response())
}
