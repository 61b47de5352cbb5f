//! `POST /unowned`: the partitions that none of the caller's members owns. It changes nothing.

use std::collections::HashSet;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use axum::response::IntoResponse;
use serde::Deserialize;
use serde_json::json;

use super::actions::{Body, Handle};
use super::refusal::{Refusal, Responded, blocking};

const TIMEOUT: Duration = Duration::from_secs(8);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Owned {
    owned: HashSet<String>,
}

pub(super) fn unavailable(why: String) -> Refusal {
    Refusal(StatusCode::SERVICE_UNAVAILABLE, "broker", why)
}

/// Responds with `null` if this member does not know which partitions the group should read.
pub(super) async fn unowned(State(inner): Handle, body: Body<Owned>) -> Responded {
    let Json(Owned { owned }) = body?;
    blocking(inner, move |inner| {
        let found = inner.member.survey.as_ref().map(|survey| survey.now(owned, TIMEOUT));
        let unowned = found.transpose().map_err(unavailable)?.map(|found| found.unowned);
        Ok(Json(json!({ "unowned": unowned })).into_response())
    })
    .await
}
