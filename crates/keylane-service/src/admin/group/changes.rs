//! The routes that change the whole group, by storing an entry in the state topic.

use std::time::Duration;

use axum::Json;
use axum::http::StatusCode;
use axum::response::IntoResponse;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::{Inner, overview};
use crate::admin::actions::{self, Body, Handle, Held, Id, Scope, change, done, durable};
use crate::admin::client::Client;
use crate::admin::refusal::{Refusal, Responded, blocking};
use crate::rules::{Change, Rule};
use crate::state::controls::{self, ALL, Edit, LimitRequest, Note};
use crate::state::holds::tenant_id;
use crate::state::now_ms;

const STORE_TIMEOUT: Duration = Duration::from_secs(8);

/// Splits a request into its effect and its note.
fn parse<T: DeserializeOwned>(mut body: Value) -> Result<(T, Note), Refusal> {
    let note = Note::take(&mut body).map_err(Refusal::invalid)?;
    Ok((serde_json::from_value(body).map_err(Refusal::invalid)?, note))
}

/// Returns once the broker has the entry, and it is in force on this member.
fn store(inner: &Inner, edit: &Edit, note: &Note) -> Result<(), Refusal> {
    let group = super::of(inner);
    edit.store(group.link(), note, STORE_TIMEOUT).map_err(|why| {
        let status = StatusCode::from_u16(why.status()).unwrap_or_default();
        Refusal(status, why.code(), why.to_string())
    })?;
    group.enforce(inner);
    Ok(())
}

fn rule_is_stored(id: &str) -> Responded {
    let body = json!({ "id": id, "durable": true, "why": null, "stored_in": "state_topic" });
    Ok((durable(true), Json(body)).into_response())
}

pub(super) async fn add_rule(inner: Handle, client: Client, body: Body<Value>) -> Responded {
    change(inner, body, move |inner, body| {
        let (rule, note) = parse::<Rule>(body)?;
        let rule = rule.checked().map_err(Refusal::invalid)?;
        rule.check_on(&inner.consumer).map_err(Refusal::invalid)?;
        store(inner, &Edit::add_rule(&rule), &note)?;
        client.log(format_args!("added the rule {} for the group", rule.id));
        rule_is_stored(&rule.id)
    })
    .await
}

pub(super) async fn remove_rule(inner: Handle, client: Client, body: Body<Value>) -> Responded {
    change(inner, body, move |inner, body| {
        let (Id { id }, note) = parse(body)?;
        let edit = Edit::remove_rule(&id);
        if edit.is_needless(super::of(inner).link()) {
            // It may be in the rules file.
            return actions::change_rule(inner, &client, id.clone(), &Change::Remove(id));
        }
        store(inner, &edit, &note)?;
        client.log(format_args!("removed the rule {id} for the group"));
        rule_is_stored(&id)
    })
    .await
}

pub(super) async fn limit(inner: Handle, client: Client, body: Body<Value>) -> Responded {
    change(inner, body, move |inner, body| {
        let (limit, note) = parse::<Value>(body)?;
        let request = LimitRequest::parse(limit.clone()).map_err(Refusal::invalid)?;
        store(inner, &Edit::limit(&request).map_err(Refusal::invalid)?, &note)?;
        client.log(format_args!("set {limit} for the group"));
        done(true)
    })
    .await
}

pub(super) async fn pause(inner: Handle, client: Client, body: Body<Value>) -> Responded {
    change(inner, body, move |inner, body| set_pause(inner, &client, body, true)).await
}

pub(super) async fn resume(inner: Handle, client: Client, body: Body<Value>) -> Responded {
    change(inner, body, move |inner, body| set_pause(inner, &client, body, false)).await
}

fn set_pause(inner: &Inner, client: &Client, body: Value, is_paused: bool) -> Responded {
    let (Scope { queue }, note) = parse(body)?;
    let edit = Edit::pause(queue.as_deref().unwrap_or(ALL), is_paused);
    // The stored pause of a partition that is gone can still be removed.
    if let Some(name) = &queue
        && (is_paused || edit.is_needless(super::of(inner).link()))
        && !overview::has_partition(inner, name)?
    {
        let text = format!("the group has no partition {name:?}");
        return Err(Refusal(StatusCode::NOT_FOUND, "not_assigned", text));
    }
    store(inner, &edit, &note)?;
    let verb = if is_paused { "paused" } else { "resumed" };
    client.log(format_args!("{verb} {:?} for the group", queue.as_deref().unwrap_or(ALL)));
    done(true)
}

/// Ends tenants' holds on every member, and a hold of all messages on this one.
pub(super) async fn release(inner: Handle, client: Client, body: Body<Held>) -> Responded {
    let Json(held) = body?;
    let only = held.tenant()?.map(|name| tenant_id(&name));
    let shared = inner.0.clone();
    let response = actions::release(inner, client, Ok(Json(held))).await?;
    blocking(shared, move |inner| {
        let link = super::of(inner).link();
        let stored = controls::holds(&link.view().entries.in_force(now_ms()));
        let ids = stored.keys().filter(|id| only.as_ref().is_none_or(|only| only == *id));
        let edits: Vec<_> = ids.map(|id| Edit::hold(id, None)).collect();
        // Records are stored in order, so the last confirms them all.
        if let Some((last, others)) = edits.split_last() {
            others.iter().for_each(|edit| link.send(&edit.to_record(link, &Note::default())));
            store(inner, last, &Note::default())?;
        }
        Ok(response)
    })
    .await
}
