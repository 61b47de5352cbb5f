//! Builds a snapshot of one member's status.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use keylane::status::TenantStatus;
use keylane::{Metrics, QueueMetrics};
use serde_json::json;

use super::blocked::{self, hex};
use super::{Member, Node, problems, text};
use crate::protocol::{
    Breaker, Counters, Gauges, HotKey, Incident, Latencies, LimitValue, MemberStatus, Partition,
    Recent, RulesStatus, Tenant,
};
use crate::state::now_ms;

const PROBLEMS_MAX: usize = 100;
const TENANTS_MAX: usize = 100;

/// The engine truncates a hot key to this many bytes.
const HOT_KEY_MAX: usize = 256;
/// The shortest time that `latency.recent` covers.
const WINDOW_MIN: Duration = Duration::from_secs(1);

/// Turns the engine's cumulative histogram into the latency since an earlier request.
pub(super) struct Window {
    since: Instant,
    before: BTreeMap<Duration, u64>,
    latest: Option<Recent>,
}

impl Default for Window {
    fn default() -> Self {
        Self { since: Instant::now(), before: BTreeMap::new(), latest: None }
    }
}

impl Window {
    pub(super) fn recent(&mut self, buckets: &[(Duration, u64)], now: Instant) -> Recent {
        let length = now.saturating_duration_since(self.since);
        if let Some(latest) = self.latest.as_ref().filter(|_| length < WINDOW_MIN) {
            return latest.clone();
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
        let latest =
            Recent { seconds, count, p50: at(50), p99: at(99), max: at(100), ..Recent::default() };
        (self.since, self.before) = (now, buckets.iter().copied().collect());
        self.latest.insert(latest).clone()
    }
}

pub(crate) fn rules(node: &Node) -> RulesStatus {
    let mut rules = node.controls.lock().describe(&node.spent.lock());
    node.member.group.iter().for_each(|group| group.describe(&mut rules));
    rules.warnings.extend(node.pauses.lock().warnings());
    rules
}

pub(crate) fn snapshot(node: &Node) -> MemberStatus {
    let (metrics, time_ms) = (node.consumer.metrics(), now_ms());
    let Metrics { call, hand_off, commit, flow, .. } = &metrics;
    let recent = node.window.lock().recent(&metrics.call_buckets, Instant::now());
    let mut health = problems::health(node).0;
    let problems_total = health.problems.len() as u64;
    let notices_total = Some(health.notices() as u64);
    let mut incidents = Incident::group(health.problems.clone());
    incidents.truncate(PROBLEMS_MAX);
    health.problems.truncate(PROBLEMS_MAX);
    let limits = node.controls.lock().limits().map(|it| (it.name().to_owned(), it.value()));
    let adaptive = ("concurrency".to_owned(), flow.concurrency_limit.map(LimitValue::Calls));
    let tenants = node.consumer.tenants(usize::MAX);
    MemberStatus {
        member: node.member.identity.clone(),
        time_ms,
        health,
        problems_total,
        notices_total,
        incidents,
        paused: metrics.paused,
        held_for: seconds(flow.held_for),
        dead_letters: node.abilities.has_sink,
        has_tenants: node.abilities.has_tenants,
        concurrency_max: node.abilities.concurrency_max,
        newest_timestamp_ms: node.member.fetches.as_ref().and_then(|it| it.newest_ms()),
        counters: counters(&metrics, &node.member),
        gauges: gauges(&metrics),
        latency: Latencies {
            recent,
            call: json!(call),
            hand_off: json!(hand_off),
            commit: json!(commit),
            ..Latencies::default()
        },
        breaker: Breaker {
            state: text(flow.breaker).unwrap_or_default(),
            openings: flow.breaker_openings,
            ..Breaker::default()
        },
        crashes: json!(metrics.crashes),
        limits: limits.into_iter().chain([adaptive]).collect(),
        hot_keys: metrics.hot_keys.iter().map(hot_key).collect(),
        tenants: tenants.iter().take(TENANTS_MAX).map(tenant).collect(),
        tenants_total: tenants.len() as u64,
        routes: node.member.routes.status(&node.consumer, &tenants),
        partitions: metrics.queues.iter().map(partition).collect(),
        blocked_by: blocked::causes(node, &tenants),
        controls: rules(node),
        ..MemberStatus::default()
    }
}

fn seconds(duration: Option<Duration>) -> Option<f64> {
    duration.map(|it| it.as_secs_f64())
}

fn counters(metrics: &Metrics, member: &Member) -> Counters {
    Counters {
        pulled: metrics.pulled,
        delivered: metrics.delivered,
        succeeded: metrics.succeeded,
        failed: metrics.failed,
        skipped: metrics.skipped,
        filtered: member.filtered().min(metrics.skipped),
        dead_lettered: metrics.dead_lettered,
        superseded: metrics.superseded,
        postponed: metrics.flow.postponed,
        timed_out: metrics.flow.timed_out,
        keys_missing: member.keys_missing(),
        commits: metrics.commits,
        commit_failures: metrics.commit_failures,
        ..Counters::default()
    }
}

fn gauges(metrics: &Metrics) -> Gauges {
    Gauges {
        running: metrics.shards.iter().map(|shard| shard.running).sum(),
        runnable: metrics.runnable,
        in_flight: metrics.in_flight,
        in_flight_bytes: metrics.in_flight_bytes,
        parked: metrics.parked,
        spilled: metrics.spilled,
        keys_waiting: metrics.lanes_held,
        lag: metrics.queues.iter().filter_map(|queue| queue.lag).sum(),
        unfinished: metrics.queues.iter().filter_map(|queue| queue.unfinished).sum(),
        delayed: metrics.queues.iter().map(|queue| queue.delayed).sum(),
        ..Gauges::default()
    }
}

pub(super) fn partition(queue: &QueueMetrics) -> Partition {
    Partition {
        queue: queue.queue.to_string(),
        committed: queue.committed.map(|it| it.get()),
        watermark: queue.watermark.map(|it| it.get()),
        finished_above: finished_above(queue),
        in_flight: queue.in_flight,
        end: queue.end.map(|it| it.get()),
        lag: queue.lag,
        unfinished: queue.unfinished,
        oldest: seconds(queue.oldest),
        oldest_by_timestamp: seconds(queue.oldest_by_timestamp),
        paused: queue.paused_by_request,
        ..Partition::default()
    }
}

/// Counts the finished offsets above the watermark, which another client would read again.
fn finished_above(queue: &QueueMetrics) -> u64 {
    // Take the larger of two estimates. The estimate from `span` omits messages that an earlier
    // owner finished. The estimate from `lag` includes them, but depends on the queue's end offset,
    // which can be unknown or stale.
    let to_end = queue.lag.zip(queue.unfinished).map(|(lag, left)| lag.saturating_sub(left));
    to_end.unwrap_or(0).max(queue.span.saturating_sub(queue.in_flight))
}

fn hot_key(keylane::status::HotKey { key, busy, .. }: &keylane::status::HotKey) -> HotKey {
    let is_cut = key.bytes().is_some_and(|bytes| bytes.len() >= HOT_KEY_MAX);
    let (key, key_hex) =
        if is_cut { (Some(format!("{key}…")), None) } else { (text(key), hex(key)) };
    HotKey { key, key_hex, busy: busy.as_secs_f64(), ..HotKey::default() }
}

fn tenant(status: &TenantStatus) -> Tenant {
    Tenant {
        tenant: text(&status.tenant),
        tenant_hex: hex(&status.tenant),
        state: text(status.state).unwrap_or_default(),
        waiting: status.waiting,
        spilled: status.spilled,
        running: status.running,
        weight: status.weight,
        age: status.age.as_secs_f64(),
        error: status.error.clone(),
        held_for: seconds(status.held_for),
        ..Tenant::default()
    }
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
            json!([recent.count, recent.p50, recent.max])
        };
        assert_eq!(recent(&[(fast, 1_000)], 1), json!([1_000, 0.001, 0.001]));
        assert_eq!(recent(&[(fast, 1_001), (slow, 2)], 1), json!([1_000, 0.001, 0.001]));
        assert_eq!(recent(&[(fast, 1_001), (slow, 2)], 2), json!([3, 2.0, 2.0]));
        assert_eq!(recent(&[(fast, 1_001), (slow, 2)], 3), json!([0, null, null]));
    }
}
