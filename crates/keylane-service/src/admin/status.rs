//! The routes of the admin API that only read.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Json;
use axum::body::Bytes;
use axum::extract::rejection::QueryRejection;
use axum::extract::{Query, State};
use axum::http::header::CONTENT_TYPE;
use axum::response::IntoResponse;
use keylane::{BlockedKey, HotKey, Metrics, Offset, QueueMetrics, ShownKey, TenantStatus};
use serde::Deserialize;
use serde_json::{Value, json};

use super::Inner;
use super::member::now_ms;
use super::refusal::{Refusal, Responded, assigned, blocking};
use crate::rules::from_hex;
use crate::state::directory::contains;

const PROBLEMS_MAX: usize = 100;
const TENANTS_MAX: usize = 100;
const PAGE_MAX: usize = 1_000;
const HEX_KEY_MAX: usize = 4 << 10;
/// The engine reports only this much of a hot key.
const HOT_KEY_MAX: usize = 256;
/// The shortest time that `latency.recent` covers.
const WINDOW_MIN: Duration = Duration::from_secs(1);

/// Turns the engine's cumulative histogram into the latency since an earlier request.
pub(super) struct Window {
    since: Instant,
    before: BTreeMap<Duration, u64>,
    latest: Value,
}

impl Default for Window {
    fn default() -> Self {
        Self { since: Instant::now(), before: BTreeMap::new(), latest: Value::Null }
    }
}

impl Window {
    pub(super) fn recent(&mut self, buckets: &[(Duration, u64)], now: Instant) -> Value {
        let length = now.saturating_duration_since(self.since);
        if length < WINDOW_MIN && !self.latest.is_null() {
            return self.latest.clone();
        }
        let mut count = 0;
        let accumulate = |(bound, calls): &(Duration, u64)| {
            count += calls.saturating_sub(self.before.get(bound).copied().unwrap_or(0));
            (bound.as_secs_f64(), count)
        };
        let cumulative: Vec<_> = buckets.iter().map(accumulate).collect();
        let at = |percent: u64| {
            let rank = (count * percent).div_ceil(100).max(1);
            cumulative.iter().find(|(_, below)| *below >= rank).map(|(bound, _)| *bound)
        };
        let seconds = length.as_secs_f64();
        let latest = json!({ "seconds": seconds, "count": count, "p50": at(50), "p99": at(99), "max": at(100) });
        *self = Self { since: now, before: buckets.iter().copied().collect(), latest };
        self.latest.clone()
    }
}

/// Responds with JSON, from the cache if the request allows it.
pub(super) fn respond(
    inner: &Inner,
    cache_key: Option<String>,
    make: impl FnOnce() -> Result<Value, Refusal>,
) -> Responded {
    let make = || make().map(|json| Bytes::from(serde_json::to_vec(&json).unwrap_or_default()));
    let body = match cache_key {
        Some(key) => inner.cache.get_or_make(key, make)?,
        None => make()?,
    };
    Ok(([(CONTENT_TYPE, "application/json")], body).into_response())
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Freshness {
    #[serde(default)]
    pub(super) cached: bool,
}

pub(super) async fn status(
    State(inner): State<Arc<Inner>>,
    query: Result<Query<Freshness>, QueryRejection>,
) -> Responded {
    let key = query?.cached.then(|| "status".to_owned());
    blocking(inner, |inner| respond(inner, key, || Ok(snapshot(inner)))).await
}

pub(super) fn snapshot(inner: &Inner) -> Value {
    let (metrics, time_ms) = (inner.consumer.metrics(), now_ms());
    let recent = inner.window.lock().recent(&metrics.call_buckets, Instant::now());
    let (health, problems_total) = health_with(inner, PROBLEMS_MAX);
    let (mut status, configured) = {
        let controls = inner.controls.lock();
        (controls.describe(&inner.spent.lock()), controls.limits())
    };
    let mut limits = json!({ "concurrency": metrics.flow.concurrency_limit });
    configured.into_iter().for_each(|limit| extend(&mut limits, json!(limit)));
    let tenants = inner.consumer.tenants(usize::MAX);
    let Metrics { call, hand_off, commit, flow, .. } = &metrics;
    let rest = json!({
        "member": inner.member.identity,
        "time_ms": time_ms,
        "problems_total": problems_total,
        "paused": metrics.paused,
        "held_for": flow.held_for.map(|left| left.as_secs_f64()),
        "dead_letters": inner.member.has_sink,
        "counters": counters(&metrics, inner.member.keys_missing()),
        "gauges": gauges(&metrics),
        "latency": { "recent": recent, "call": call, "hand_off": hand_off, "commit": commit },
        "breaker": { "state": flow.breaker, "openings": flow.breaker_openings },
        "crashes": metrics.crashes,
        "limits": limits,
        "hot_keys": metrics.hot_keys.iter().map(hot_key).collect::<Value>(),
        "tenants": tenants.iter().take(TENANTS_MAX).map(tenant).collect::<Value>(),
        "tenants_total": tenants.len(),
    });
    extend(&mut status, rest);
    // `json!` would copy these large values.
    status["partitions"] = metrics.queues.iter().map(partition).collect();
    status["health"] = health;
    inner.member.group.iter().for_each(|group| group.describe(&mut status));
    status
}

fn extend(object: &mut Value, more: Value) {
    if let (Value::Object(object), Value::Object(more)) = (object, more) {
        object.extend(more);
    }
}

fn counters(metrics: &Metrics, keys_missing: u64) -> Value {
    json!({
        "pulled": metrics.pulled,
        "delivered": metrics.delivered,
        "succeeded": metrics.succeeded,
        "failed": metrics.failed,
        "skipped": metrics.skipped,
        "dead_lettered": metrics.dead_lettered,
        "postponed": metrics.flow.postponed,
        "timed_out": metrics.flow.timed_out,
        "keys_missing": keys_missing,
        "commits": metrics.commits,
        "commit_failures": metrics.commit_failures,
    })
}

fn gauges(metrics: &Metrics) -> Value {
    json!({
        "running": metrics.shards.iter().map(|shard| shard.running).sum::<u64>(),
        "in_flight": metrics.in_flight,
        "in_flight_bytes": metrics.in_flight_bytes,
        "parked": metrics.parked,
        "spilled": metrics.spilled,
        "keys_waiting": metrics.lanes_held,
        "lag": metrics.queues.iter().filter_map(|queue| queue.lag).sum::<u64>(),
        "unfinished": metrics.queues.iter().filter_map(|queue| queue.unfinished).sum::<u64>(),
    })
}

fn partition(queue: &QueueMetrics) -> Value {
    json!({
        "queue": queue.queue.to_string(),
        "committed": queue.committed.map(|it| it.get()),
        "watermark": queue.watermark.map(|it| it.get()),
        "finished_above": queue.span.saturating_sub(queue.in_flight),
        "in_flight": queue.in_flight,
        "end": queue.end.map(|it| it.get()),
        "lag": queue.lag,
        "unfinished": queue.unfinished,
        "oldest": queue.oldest.map(|age| age.as_secs_f64()),
        "oldest_by_timestamp": queue.oldest_by_timestamp.map(|age| age.as_secs_f64()),
        "paused": queue.paused_by_request,
    })
}

fn hot_key(HotKey { key, busy, .. }: &HotKey) -> Value {
    let is_cut = key.bytes().is_some_and(|bytes| bytes.len() >= HOT_KEY_MAX);
    let (text, hex) =
        if is_cut { (json!(format!("{key}…")), None) } else { (json!(key), hex(key)) };
    json!({ "key": text, "key_hex": hex, "busy": busy.as_secs_f64() })
}

fn tenant(status: &TenantStatus) -> Value {
    let mut json = json!(status);
    json["tenant_hex"] = hex(&status.tenant).into();
    json
}

/// Returns the health with the service's own problems first, and the number of all problems.
fn health_with(inner: &Inner, problems_max: usize) -> (Value, usize) {
    let file_error = inner.controls.lock().file_error();
    let (mut health, own) = inner.health(file_error);
    let total = health.problems.len() + own.len();
    let own = own
        .iter()
        .map(|it| json!({ "kind": it.kind, "queue": null, "what": it.what, "lasting": null }));
    let of_engine = std::mem::take(&mut health.problems).into_iter().map(|it| json!(it));
    let mut json = json!(health);
    json["problems"] = own.chain(of_engine).take(problems_max).collect();
    (json, total)
}

pub(super) async fn health(State(inner): State<Arc<Inner>>) -> Responded {
    blocking(inner, |inner| Ok(Json(health_with(inner, usize::MAX).0).into_response())).await
}

pub(super) async fn metrics(State(inner): State<Arc<Inner>>) -> Responded {
    blocking(inner, |inner| Ok(Json(inner.consumer.metrics()).into_response())).await
}

pub(super) async fn rules(State(inner): State<Arc<Inner>>) -> Responded {
    blocking(inner, |inner| {
        let mut rules = inner.controls.lock().describe(&inner.spent.lock());
        inner.member.group.iter().for_each(|group| group.describe(&mut rules));
        Ok(Json(rules).into_response())
    })
    .await
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Page {
    after_queue: Option<String>,
    after_offset: Option<u64>,
    limit: Option<usize>,
    /// The key, or the text that is shown in its place.
    key: Option<String>,
    key_hex: Option<String>,
    /// A part of the key.
    contains: Option<String>,
    queue: Option<String>,
    #[serde(default)]
    cached: bool,
}

pub(super) async fn blocked(
    State(inner): State<Arc<Inner>>,
    query: Result<Query<Page>, QueryRejection>,
) -> Responded {
    let Query(page) = query?;
    let key = page.cached.then(|| format!("{page:?}"));
    blocking(inner, move |inner| respond(inner, key, || page.list(inner))).await
}

impl Page {
    pub(super) fn first(limit: usize, contains: Option<String>) -> Self {
        Self { limit: Some(limit), contains, ..Self::default() }
    }

    pub(super) fn list(&self, inner: &Inner) -> Result<Value, Refusal> {
        let after = match (&self.after_queue, self.after_offset.map(Offset::new)) {
            (Some(name), Some(Some(offset))) => {
                Some((assigned(&inner.consumer.metrics(), name)?.queue, offset))
            }
            (None, None) => None,
            _ => return Err(Refusal::invalid("after_queue and after_offset go together")),
        };
        let limit = self.limit.unwrap_or(100).min(PAGE_MAX);
        let filters = [&self.key, &self.key_hex, &self.contains, &self.queue];
        let is_filtered = filters.iter().any(|filter| filter.is_some());
        let keys = inner.consumer.blocked_keys(after, if is_filtered { usize::MAX } else { limit });
        let exact = self.key_hex.as_deref().map(from_hex).transpose().map_err(Refusal::invalid)?;
        let is_wanted = |BlockedKey { key, queue, .. }: &&BlockedKey| {
            let is_shown_as = |text: &str| text.starts_with('"') && json!(key) == text;
            let is_named = |it: &String| key.bytes() == Some(it.as_bytes()) || is_shown_as(it);
            let has_part = |part: &String| contains(key.bytes().unwrap_or_default(), part);
            self.key.as_ref().is_none_or(is_named)
                && self.contains.as_ref().is_none_or(has_part)
                && exact.as_deref().is_none_or(|exact| key.bytes() == Some(exact))
                && self.queue.as_ref().is_none_or(|name| queue.to_string() == *name)
        };
        let describe = |blocked: &BlockedKey| {
            let mut json = json!(blocked);
            json["key_hex"] = hex(&blocked.key).into();
            json["tenant_hex"] = blocked.tenant.as_ref().and_then(hex).into();
            json
        };
        Ok(keys.iter().filter(is_wanted).take(limit).map(describe).collect())
    }
}

/// Returns the exact bytes of a key or tenant, whose text may be shortened or escaped.
fn hex(key: &ShownKey) -> Option<String> {
    let bytes = key.bytes().filter(|bytes| bytes.len() <= HEX_KEY_MAX);
    bytes.map(|it| it.iter().map(|byte| format!("{byte:02x}")).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn recent_latency_covers_only_the_calls_since_the_previous_request() {
        let (fast, slow) = (Duration::from_millis(1), Duration::from_secs(2));
        let mut window = Window::default();
        let start = window.since;
        let mut recent = |buckets: &[_], seconds| {
            let recent = window.recent(buckets, start + Duration::from_secs(seconds));
            json!([recent["count"], recent["p50"], recent["max"]])
        };
        assert_eq!(recent(&[(fast, 1_000)], 1), json!([1_000, 0.001, 0.001]));
        assert_eq!(recent(&[(fast, 1_001), (slow, 2)], 1), json!([1_000, 0.001, 0.001]));
        assert_eq!(recent(&[(fast, 1_001), (slow, 2)], 2), json!([3, 2.0, 2.0]));
        assert_eq!(recent(&[(fast, 1_001), (slow, 2)], 3), json!([0, null, null]));
    }
}
