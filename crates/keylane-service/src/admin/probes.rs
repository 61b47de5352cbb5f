//! Probes and Prometheus metrics. They are reachable from outside, so they show no keys or errors.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::IntoResponse;
use axum::routing::get;
use keylane::Health;
use metrics_exporter_prometheus::{Matcher, PrometheusBuilder, PrometheusHandle};
use serde_json::json;

use super::Inner;
use super::refusal::{Responded, blocking};

/// Without upkeep, samples would pile up while nobody scrapes.
const UPKEEP: Duration = Duration::from_secs(10);

/// Installs the process's recorder once. `None`: the program has its own.
pub(crate) fn install_recorder() -> Option<&'static PrometheusHandle> {
    static RECORDER: OnceLock<Option<PrometheusHandle>> = OnceLock::new();

    let install = || {
        let ours = Matcher::Prefix("keylane_".to_owned());
        let builder = PrometheusBuilder::new().set_buckets_for_metric(ours, keylane::BUCKETS);
        let recorder = builder.and_then(PrometheusBuilder::install_recorder).ok()?;
        let kept = recorder.clone();
        let upkeep = move || {
            loop {
                std::thread::sleep(UPKEEP);
                kept.run_upkeep();
            }
        };
        let thread = std::thread::Builder::new().name("keylane-metrics".to_owned()).spawn(upkeep);
        thread.err().inspect(|error| log::warn!("start the upkeep of metrics: {error}"));
        Some(recorder)
    };
    RECORDER.get_or_init(install).as_ref()
}

pub(super) fn router() -> Router<Arc<Inner>> {
    install_recorder();
    let probe = |passes: fn(&Health, bool) -> bool| {
        get(move |State(inner)| blocking(inner, move |inner| probe(inner, passes)))
    };
    Router::new()
        .route("/health", probe(|health, has_problems| health.is_well() && !has_problems))
        .route("/health/live", probe(|health, _| health.live))
        .route("/health/ready", probe(|health, _| health.ready))
        .route("/metrics", get(|State(inner)| blocking(inner, metrics)))
}

/// A probe does not wait for the rules file, which may be on a file system that hangs.
fn file_error(inner: &Inner) -> Option<String> {
    inner.controls.try_lock_for(Duration::from_millis(200))?.file_error()
}

fn probe(inner: &Inner, passes: fn(&Health, bool) -> bool) -> Responded {
    let (mut health, own) = inner.health(file_error(inner));
    let kinds = health.problems.drain(..).map(|problem| json!(problem.kind));
    let mut kinds: BTreeSet<_> = kinds.filter_map(|it| it.as_str().map(str::to_owned)).collect();
    kinds.extend(own.iter().map(|problem| problem.kind.to_owned()));
    let kinds = Vec::from_iter(kinds).join(", ");
    let text = match &kinds[..] {
        "" => format!("{health}\n"),
        _ if health.is_well() => format!("degraded: {kinds}\n"),
        _ => format!("{health}: {kinds}\n"),
    };
    let is_passed = passes(&health, !kinds.is_empty());
    let status = if is_passed { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    Ok((status, text).into_response())
}

fn metrics(inner: &Inner) -> Responded {
    let Some(recorder) = install_recorder() else {
        let text = "the program has installed its own metrics recorder\n";
        return Ok((StatusCode::NOT_FOUND, text).into_response());
    };
    let key_problems = inner.member.watch.as_ref().map_or(0, |watch| watch.problems().len());
    let own = [
        (
            ("keylane_rules_file_invalid", "gauge"),
            "Whether the rules file is unreadable or invalid.",
            u64::from(file_error(inner).is_some()),
        ),
        (
            ("keylane_key_problems", "gauge"),
            "Problems with keys or tenants that are missing or never repeat.",
            key_problems as u64,
        ),
        (
            ("keylane_keys_missing_total", "counter"),
            "Messages without the key field or header.",
            inner.member.keys_missing(),
        ),
    ];
    let mut text = recorder.render();
    for ((name, kind), help, value) in own {
        text += &format!("# HELP {name} {help}\n# TYPE {name} {kind}\n{name} {value}\n");
    }
    text.extend(inner.member.group.as_ref().map(|group| group.metrics()));
    Ok(([(header::CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8")], text).into_response())
}
