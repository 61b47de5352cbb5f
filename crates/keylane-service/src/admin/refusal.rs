//! The error responses of the admin API.

use std::fmt::Display;
use std::sync::Arc;

use axum::Json;
use axum::extract::rejection::{JsonRejection, QueryRejection};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use keylane::{ControlError, Metrics, QueueMetrics};
use serde_json::json;

use super::Inner;
use crate::rules;

/// A status, a code for programs, and a text for people.
pub(super) struct Refusal(pub(super) StatusCode, pub(super) &'static str, pub(super) String);

pub(super) type Responded = Result<Response, Refusal>;

impl Refusal {
    pub(super) fn invalid(problem: impl Display) -> Self {
        Self(StatusCode::BAD_REQUEST, "invalid", problem.to_string())
    }
}

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        (self.0, Json(json!({ "code": self.1, "error": self.2 }))).into_response()
    }
}

impl From<ControlError> for Refusal {
    fn from(error: ControlError) -> Self {
        let (status, code) = match error {
            ControlError::NotAssigned => (StatusCode::NOT_FOUND, "not_assigned"),
            ControlError::Stopping => (StatusCode::SERVICE_UNAVAILABLE, "stopping"),
            ControlError::NotBlocked => (StatusCode::CONFLICT, "not_blocked"),
            ControlError::Running => (StatusCode::CONFLICT, "running"),
            ControlError::NoSink => (StatusCode::CONFLICT, "no_sink"),
            ControlError::PastEnd { .. } => (StatusCode::CONFLICT, "past_end"),
            _ => (StatusCode::CONFLICT, "refused"),
        };
        Self(status, code, error.to_string())
    }
}

impl From<rules::Refusal> for Refusal {
    fn from(refusal: rules::Refusal) -> Self {
        match refusal {
            rules::Refusal::Invalid(problem) => Self::invalid(problem),
            rules::Refusal::File(why) => Self(StatusCode::CONFLICT, "rules_file", why),
            rules::Refusal::NoRule => {
                Self(StatusCode::NOT_FOUND, "no_rule", "no rule has this id".to_owned())
            }
        }
    }
}

impl From<JsonRejection> for Refusal {
    fn from(rejection: JsonRejection) -> Self {
        Self(rejection.status(), "invalid", rejection.body_text())
    }
}

impl From<QueryRejection> for Refusal {
    fn from(rejection: QueryRejection) -> Self {
        Self::invalid(rejection.body_text())
    }
}

/// Finds an assigned queue. A `QueueId` made from the request would keep its name in memory.
pub(super) fn assigned(metrics: &Metrics, name: &str) -> Result<QueueMetrics, Refusal> {
    let found = metrics.queues.iter().find(|it| it.queue.to_string() == name).cloned();
    let text = || format!("queue {name:?} is not assigned to this member");
    found.ok_or_else(|| Refusal(StatusCode::NOT_FOUND, "not_assigned", text()))
}

/// Runs a request outside the runtime's threads, because the consumer's handle and the rules file can
/// block.
pub(super) async fn blocking(
    inner: Arc<Inner>,
    respond: impl FnOnce(&Inner) -> Responded + Send + 'static,
) -> Responded {
    let joined = tokio::task::spawn_blocking(move || respond(&inner)).await;
    joined.map_err(|error| {
        Refusal(StatusCode::INTERNAL_SERVER_ERROR, "internal", error.to_string())
    })?
}
