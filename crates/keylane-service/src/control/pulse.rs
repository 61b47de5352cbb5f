//! Measures the consumer's activity, and applies its shares of the group's limits and the group's
//! tenant holds.

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;
use std::time::{Duration, Instant};

use keylane::{Bytes, Consumer, Metrics, Rate};

use super::Node;
use super::group::Group;
use super::group_calls::{CallLimits, GroupCalls};
use super::status::Window;
use crate::protocol::{Note, RateSpec, to_hex};
use crate::state::controls::{self, Edit, GroupLimits, HoldEntry};
use crate::state::holds::{Holds, Step, tenant_id};
use crate::state::link::Link;
use crate::state::pacer::{Pace, Pacer, Round, Use};
use crate::state::record::Pulse;
use crate::state::{millis, now_ms};

/// A member that has been silent for this long no longer gets a share of a group limit.
const PEER_SILENT_MS: i64 = 5_000;

pub(super) struct Meter {
    pacer: Pacer,
    calls: GroupCalls,
    holds: Holds,
    latency: Window,
    /// The start of the current round, which is the interval between two pulses (heartbeats). The
    /// field `before` has the metrics at that time.
    since: Instant,
    before: Metrics,
    /// Each tenant's usage in this round.
    tenants: HashMap<Bytes, Use>,
    has_caps: bool,
}

fn small(count: u64) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}

impl Meter {
    pub(super) fn new(limits: &CallLimits, since: Instant) -> Self {
        let (pacer, holds, latency, before, tenants) = Default::default();
        let calls = GroupCalls::new(limits);
        Self { pacer, calls, holds, latency, since, before, tenants, has_caps: false }
    }

    /// Accumulates the tenants' usage, synchronizes tenant holds with the group, and starts to use the
    /// calls that the other members have left free.
    pub(super) fn collect(&mut self, node: &Node, group: &Group) {
        let (consumer, link) = (&node.consumer, group.link());
        self.calls.confirm(consumer, link, || peers(link));
        let mut active = Vec::new();
        for usage in consumer.take_tenant_usage() {
            if self.has_caps {
                let used = self.tenants.entry(usage.name.clone()).or_default();
                used.admitted += usage.admitted;
                used.has_waited |= usage.is_waiting;
            }
            active.push((usage.name, usage.held_for.map_or(0, millis)));
        }
        let now_ms = now_ms();
        let stored = controls::holds(&link.view().entries.in_force(now_ms));
        for step in self.holds.reconcile(&stored, &active, now_ms) {
            take_step(step, consumer, link);
        }
    }

    /// Applies this member's shares of the rate limits for the next round, and returns the pulse
    /// (heartbeat) that reports the finished round.
    pub(super) fn finish_round(
        &mut self,
        node: &Node,
        group: &Group,
        now: &Metrics,
        next: Range<Instant>,
    ) -> Pulse {
        let limits = group.shown.lock().limits;
        let is_limited = limits != GroupLimits::default() || !self.calls.is_empty();
        let span = next.start - std::mem::replace(&mut self.since, next.start);
        let before = std::mem::replace(&mut self.before, now.clone());
        let added = |count: fn(&Metrics) -> u64| count(now).saturating_sub(count(&before));
        // Exclude RocketMQ's retry topic, which the group's total partition count also omits.
        let partitions = now.queues.iter().filter(|it| !it.queue.topic().starts_with('%'));
        let partitions = small(partitions.count() as u64);
        let link = group.link();
        let peers = (is_limited && link.is_current()).then(|| peers(link));
        let survey = node.member.survey.as_ref().filter(|_| is_limited);
        let round = Round {
            seconds: span.as_secs_f64(),
            total: Use {
                admitted: added(|it| it.delivered),
                has_waited: now.flow.throttled > before.flow.throttled,
            },
            tenants: self.tenants.drain().collect(),
            own_partitions: partitions,
            all_partitions: survey.and_then(|survey| survey.count()),
            peers: peers.as_deref(),
        };
        let pace = self.pacer.finish_round(limits, &round);
        self.apply(&pace, node, group);
        let latency = self.latency.recent(&now.call_buckets, next.start);
        // Slots need no reserve for partitions that are between two owners, because members claim them.
        let has_all = peers.is_some() && !has_silent_member(link);
        let part = if has_all { 1.0 } else { pace.part };
        let pulse = Pulse {
            member: link.id().to_owned(),
            time_ms: now_ms(),
            span_ms: small(millis(span).unsigned_abs()),
            next_ms: Some(small(millis(next.end - next.start).unsigned_abs())),
            left: false,
            partitions,
            succeeded: small(added(|it| it.succeeded)),
            failed: small(added(|it| it.failed)),
            dropped: small(added(|it| it.skipped + it.dead_lettered)),
            p50: latency.p50,
            p99: latency.p99,
            demand: pace.demand,
            tenants: pace.tenant_demands,
            calls: BTreeMap::new(),
        };
        Pulse { calls: self.calls.finish_round(&node.consumer, part, peers, &pulse), ..pulse }
    }

    fn apply(&mut self, pace: &Pace, node: &Node, group: &Group) {
        let consumer = &node.consumer;
        let had_share = std::mem::replace(&mut group.shown.lock().share, pace.total).is_some();
        if had_share || pace.total.is_some() {
            node.controls.lock().set_share(consumer, pace.total);
        }
        let had_caps = std::mem::replace(&mut self.has_caps, pace.other_tenants.is_some());
        if had_caps || self.has_caps {
            let rate = |share: f64| Rate::per_second(share.max(*RateSpec::RANGE.start()));
            let named = pace.tenants.iter().map(|(name, share)| (name.clone(), rate(*share)));
            let capped = consumer.cap_tenant_rates(named, pace.other_tenants.map(rate));
            let error = capped.err().filter(|_| self.has_caps);
            group.shown.lock().uncapped = error.map(|it| format!("group_tenant_rate_limit: {it}"));
        }
    }
}

fn peers(link: &Link) -> Vec<Pulse> {
    let (view, since_ms) = (link.view(), now_ms() - PEER_SILENT_MS);
    let others = view.roster.members().filter(|(id, _)| *id != link.id());
    others.filter(|(_, it)| it.was_seen_since(since_ms)).map(|(_, it)| it.pulse.clone()).collect()
}

/// Returns whether a member has stopped writing without a farewell, and so may still make calls.
fn has_silent_member(link: &Link) -> bool {
    let since_ms = now_ms() - PEER_SILENT_MS;
    let view = link.view();
    view.roster.members().any(|(_, member)| !member.pulse.left && !member.was_seen_since(since_ms))
}

fn take_step(step: Step, consumer: &Consumer, link: &Link) {
    let duration = |left_ms: i64| Duration::from_millis(left_ms.max(0).unsigned_abs());
    match step {
        // `hold` fails only if the consumer has no tenants, in which case there is no tenant to
        // suspend.
        Step::Hold(name, left_ms) => _ = consumer.hold(Some(&name), duration(left_ms)),
        Step::Release(name) => _ = consumer.release_holds(Some(&name)),
        Step::Publish(name, left_ms) if link.is_current() => {
            let is_shown = !consumer.hides_keys() && name.len() <= 256;
            let held = HoldEntry { tenant_hex: is_shown.then(|| to_hex(&name)) };
            let note = Note { reason: None, expires_in: Some(duration(left_ms)) };
            link.send(&Edit::hold(&tenant_id(&name), Some(held)).to_record(link, &note));
        }
        Step::Publish(..) => {}
    }
}
