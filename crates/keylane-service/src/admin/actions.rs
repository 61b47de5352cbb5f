//! The routes of the admin API that change something.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::extract::rejection::JsonRejection;
use axum::http::StatusCode;
use axum::response::IntoResponse;
use keylane::{Action, ControlError, Offset, Position, QueueMetrics, SeekTo};
use serde::Deserialize;
use serde_json::{Value, json};

use super::Inner;
use super::refusal::{Refusal, Responded, assigned, blocking};
use crate::rules::{Change, Limit, Rule};

type Handle = State<Arc<Inner>>;
type Body<T> = Result<Json<T>, JsonRejection>;

/// Runs a change, after which cached responses are stale.
async fn change<T: Send + 'static>(
    State(inner): Handle,
    body: Body<T>,
    run: impl FnOnce(&Inner, T) -> Responded + Send + 'static,
) -> Responded {
    let Json(body) = body?;
    blocking(inner, |inner| run(inner, body).inspect(|_| inner.cache.clear())).await
}

fn durable(is_durable: bool) -> [(&'static str, String); 1] {
    [("keylane-durable", is_durable.to_string())]
}

fn done(is_durable: bool) -> Responded {
    Ok((StatusCode::NO_CONTENT, durable(is_durable)).into_response())
}

fn too_large() -> Refusal {
    Refusal::invalid("the offset is too large")
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Unblock {
    queue: String,
    offset: u64,
    action: Action,
}

pub(super) async fn unblock(inner: Handle, body: Body<Unblock>) -> Responded {
    change(inner, body, |Inner { consumer, .. }, body| {
        let queue = assigned(&consumer.metrics(), &body.queue)?.queue;
        consumer.unblock(queue, Offset::new(body.offset).ok_or_else(too_large)?, body.action)?;
        done(false)
    })
    .await
}

/// A queue, or the whole consumer.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Scope {
    queue: Option<String>,
}

pub(super) async fn pause(inner: Handle, body: Body<Scope>) -> Responded {
    change(inner, body, |Inner { consumer, paused, .. }, scope| {
        match scope.queue {
            Some(name) => {
                let queue = assigned(&consumer.metrics(), &name)?.queue;
                paused.lock().insert(name, queue);
                consumer.pause_queue(queue)?;
            }
            None => consumer.pause(),
        }
        done(false)
    })
    .await
}

pub(super) async fn resume(inner: Handle, body: Body<Scope>) -> Responded {
    change(inner, body, |Inner { consumer, paused, .. }, scope| {
        match scope.queue {
            Some(name) => {
                let known = paused.lock().get(&name).copied();
                let find = || assigned(&consumer.metrics(), &name).map(|it| it.queue);
                consumer.resume_queue(known.map_or_else(find, Ok)?)?;
            }
            None => consumer.resume(),
        }
        done(false)
    })
    .await
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Seek {
    queue: String,
    to: Target,
    #[serde(default)]
    dry_run: bool,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum Target {
    Earliest,
    Latest,
    Offset(u64),
    TimestampMs(i64),
}

pub(super) async fn seek(inner: Handle, body: Body<Seek>) -> Responded {
    change(inner, body, |Inner { consumer, .. }, body| {
        let queue = assigned(&consumer.metrics(), &body.queue)?;
        let to = match body.to {
            Target::Earliest => SeekTo::Earliest,
            Target::Latest => SeekTo::Latest,
            Target::Offset(it) => SeekTo::Position(Position::new(it).ok_or_else(too_large)?),
            Target::TimestampMs(timestamp) => SeekTo::TimestampMs(timestamp),
        };
        if body.dry_run {
            return Ok(Json(preview(&queue, to)?).into_response());
        }
        consumer.seek(queue.queue, to)?;
        done(false)
    })
    .await
}

/// Counts the offsets that a seek would skip or replay, if its target is known without the broker.
fn preview(queue: &QueueMetrics, to: SeekTo) -> Result<Value, Refusal> {
    let end = queue.end.map(Position::get);
    // A queue that has never had a message has no watermark.
    let from = queue.watermark.map(|it| it.get()).or(end.filter(|end| *end == 0));
    let from = from.ok_or(ControlError::NotAssigned)?;
    let to = match to {
        SeekTo::Position(position) => Some(position.get()),
        SeekTo::Latest => end,
        _ => None,
    };
    if let Some(end) = end.filter(|end| to > Some(*end)) {
        let text = format!("the queue ends at offset {end}");
        return Err(Refusal(StatusCode::CONFLICT, "past_end", text));
    }
    Ok(json!({
        "queue": queue.queue.to_string(),
        "from": from,
        "to": to,
        "end": end,
        "skipped": to.map(|to| to.saturating_sub(from)),
        "replayed": to.map(|to| from.saturating_sub(to)),
    }))
}

pub(super) async fn limit(inner: Handle, body: Body<Limit>) -> Responded {
    change(inner, body, |inner, limit| {
        let why = inner.controls.lock().change(&inner.consumer, &Change::Limit(limit))?;
        log::info!("the admin API has set {}", json!(limit));
        done(why.is_none())
    })
    .await
}

pub(super) async fn add_rule(inner: Handle, body: Body<Rule>) -> Responded {
    change(inner, body, |inner, rule| {
        let rule = rule.checked().map_err(Refusal::invalid)?;
        change_rule(inner, rule.id.clone(), &Change::Add(rule))
    })
    .await
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Id {
    id: String,
}

pub(super) async fn remove_rule(inner: Handle, body: Body<Id>) -> Responded {
    change(inner, body, |inner, Id { id }| change_rule(inner, id.clone(), &Change::Remove(id)))
        .await
}

fn change_rule(inner: &Inner, id: String, change: &Change) -> Responded {
    let why = inner.controls.lock().change(&inner.consumer, change)?;
    let verb = if matches!(change, Change::Remove(_)) { "removed" } else { "added" };
    log::info!("the admin API has {verb} the rule {id}");
    let body = json!({ "id": id, "durable": why.is_none(), "why": why });
    Ok((durable(why.is_none()), Json(body)).into_response())
}
