//! Probes and Prometheus metrics. They are reachable from outside, so they show no keys or errors.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::Router;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::IntoResponse;
use axum::routing::get;

use super::routes::{Responded, blocking};
use crate::control::{Node, meters, problems};
use crate::protocol::Health;

pub(super) fn router() -> Router<Arc<Node>> {
    meters::install_recorder();
    let probe = |passes: fn(&Health) -> bool| {
        get(move |State(node)| blocking(node, move |node| probe(node, passes)))
    };
    Router::new()
        .route("/health", probe(|it| it.live && it.ready && !it.has_errors()))
        .route("/health/live", probe(|health| health.live))
        .route("/health/ready", probe(|health| health.ready))
        .route("/metrics", get(|State(node)| blocking(node, metrics)))
}

fn probe(node: &Node, passes: fn(&Health) -> bool) -> Responded {
    let (health, state) = problems::health(node);
    let kinds: BTreeSet<_> = health.problems.iter().map(|problem| &*problem.kind).collect();
    let text = match kinds.is_empty() {
        true => format!("{state}\n"),
        false => format!("{state}: {}\n", Vec::from_iter(kinds).join(", ")),
    };
    let status = if passes(&health) { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    Ok((status, text).into_response())
}

fn metrics(node: &Node) -> Responded {
    let Some(text) = meters::render(node) else {
        let text = "the program has installed its own metrics recorder\n";
        return Ok((StatusCode::NOT_FOUND, text).into_response());
    };
    Ok(([(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], text).into_response())
}
