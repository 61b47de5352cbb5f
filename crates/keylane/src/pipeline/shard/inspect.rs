//! Inspects a shard for reports, health checks and metrics. This also works while the shard's
//! thread hangs in the listener.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use keylane_source::{Message, Offset, QueueId};

use super::held::Held;
use super::in_flight::Active;
use super::lane::{Lane, LaneState, Reason, Wait};
use super::waiting::Waiting;
use super::{Shard, ShardSettings, ShardStats};
use crate::control::TenantStatus;
use crate::pipeline::shared::chunk::Tag;
use crate::pipeline::shared::tenant::{Tenant, TenantId};
use crate::report::{HoldingState, ShownKey};

pub(super) mod census;
pub(super) mod control;
mod failing;
mod first;
pub(super) mod level;
pub(super) mod matches;
pub(super) mod parked;
pub(super) mod reports;
mod runnable;

/// An unfinished message, as a report describes it.
#[derive(Debug)]
pub(crate) struct Found {
    pub(crate) state: HoldingState,
    pub(crate) key: ShownKey,
    pub(crate) attempts: u32,
    pub(crate) last_error: Option<String>,
    pub(crate) routing_key: ShownKey,
    /// The raw routing key. It is only for comparisons, and must not be shown.
    pub(crate) raw_key: Option<Bytes>,
    pub(crate) timestamp_ms: Option<i64>,
}

impl Found {
    fn new(settings: &ShardSettings, message: &Message, tag: &Tag, state: HoldingState) -> Self {
        let running = u32::from(state == HoldingState::Running);
        Self {
            state,
            key: settings.show(message.key()),
            attempts: message
                .broker_redeliveries()
                .saturating_add(tag.failed_attempts())
                .saturating_add(running),
            last_error: tag.last_error().map(ToString::to_string),
            routing_key: settings.show(tag.routing_key(message)),
            raw_key: tag.routing_key(message).map(Bytes::copy_from_slice),
            timestamp_ms: message.timestamp_ms(),
        }
    }
}

/// The waiting messages of each tenant, over all shards.
pub(crate) type TenantLoads = BTreeMap<TenantId, (Tenant, TenantStatus)>;

impl Shard {
    /// Counts the epoch's messages that wait for the listener's commit. Returns `None` unless the
    /// listener is orderly.
    pub(crate) fn kept(&self, epoch: u64) -> Option<usize> {
        let is_of_epoch =
            |kept: &&Vec<Held>| kept.first().is_some_and(|held| held.epoch.number == epoch);
        let kept = self.lanes.iter().map(|lane| &lane.kept).filter(is_of_epoch);
        (self.settings.one_lane && self.settings.per_key.is_none())
            .then(|| kept.map(Vec::len).sum())
    }

    /// Returns whether messages of another queue wait for a commit that their listener can still
    /// make.
    pub(crate) fn has_uncommitted_beside(&self, queue: QueueId) -> bool {
        let mut kept = self.lanes.iter().filter_map(|lane| lane.kept.first());
        kept.any(|held| held.epoch.queue != queue && held.epoch.is_open())
    }

    /// Adds the tenants that have a running call or a waiting message in this shard to `loads`.
    pub(crate) fn add_tenants(&self, loads: &mut TenantLoads, now: Instant) {
        let Some(queues) = &self.tenants else { return };
        let new = |tenant: &Tenant| (tenant.clone(), TenantStatus::new(self.show_tenant(tenant)));
        let mut add =
            |tenant: &Tenant, (waiting, spilled): (usize, usize), oldest: Option<&Held>| {
                let (_, status) = loads.entry(tenant.id()).or_insert_with(|| new(tenant));
                status.waiting += waiting as u64;
                status.spilled += spilled as u64;
                let since = oldest.and_then(Held::waiting_since);
                let age = since.map(|since| now.saturating_duration_since(since));
                status.age = status.age.max(age.unwrap_or_default());
            };
        let count = |waiting: &Waiting| (waiting.total(), waiting.sizes().1.messages);
        queues.iter().for_each(|queue| add(&queue.tenant, (0, 0), None));
        for (queue, backlog) in queues.backlogs() {
            add(&queue.tenant, count(backlog.waiting()), backlog.front());
        }
        for lane in self.lanes.iter() {
            let Some(tenant) = lane.first().and_then(|first| first.tag.tenant()) else { continue };
            let (waiting, spilled) = count(&lane.rest);
            add(tenant, (waiting + usize::from(lane.head.is_some()), spilled), lane.first());
        }
        let direct = self.in_flight.calls().filter(|call| queues.arrival_order.is_unbilled(call.0));
        for tenant in direct.filter_map(|(call, _)| call.tenant()) {
            loads.entry(tenant.id()).or_insert_with(|| new(tenant)).1.running += 1;
        }
    }

    pub(super) fn show_tenant(&self, tenant: &Tenant) -> ShownKey {
        match self.flow.shared.independent.is_empty() {
            true => self.settings.show(Some(tenant.name())),
            false => ShownKey::route(tenant.name()),
        }
    }

    /// Returns the listener time that keys have used in the last minute, including the elapsed time
    /// of running calls and open tickets.
    pub(crate) fn hot_keys(&self, now: Instant) -> impl Iterator<Item = (Option<&[u8]>, Duration)> {
        let running = self.in_flight.calls().map(move |(call, since)| {
            (call.routing_key(call.cursor()), now.saturating_duration_since(since))
        });
        let tickets = self
            .in_flight
            .ticket_ages(now)
            .map(|(ticket, age)| (ticket.tag.routing_key(ticket.message), age));
        self.hot_keys.last_minute(now).chain(running).chain(tickets)
    }

    /// Finds a message that is in flight or blocked. Returns `None` if it is merely queued.
    pub(crate) fn find(&self, epoch: u64, offset: Offset) -> Option<Found> {
        let mut in_flight = self.in_flight.messages();
        let active = in_flight
            .find(|active| active.message.offset() == offset && active.epoch.number == epoch);
        if let Some(Active { message, tag, letter, .. }) = active {
            let state = letter.map_or(HoldingState::Running, |_| HoldingState::DeadLettering);
            return Some(Found::new(&self.settings, message, tag, state));
        }
        let backlogs = self.tenants.iter().flat_map(|tenants| tenants.backlogs());
        for (queue, backlog) in backlogs.filter(|(_, backlog)| backlog.epoch == epoch) {
            if let Some(held) = backlog.front().filter(|held| held.message.offset() == offset) {
                let state = queue.denied.map_or(HoldingState::Waiting, |_| HoldingState::Throttled);
                return Some(Found::new(&self.settings, &held.message, &held.tag, state));
            }
        }
        self.lanes.iter().filter(|lane| lane.epoch == epoch).find_map(|lane| {
            let kept = lane.kept.iter().map(|held| (held, HoldingState::Uncommitted));
            let head = lane.head.as_deref().map(|held| (held, head_state(lane)));
            let rest = lane.rest.iter().map(|held| (held, HoldingState::BehindItsKey));
            let is_paused = matches!(lane.state, LaneState::Blocked(Wait::Paused));
            let head =
                head.or(lane.first().filter(|_| is_paused).map(|first| (first, head_state(lane))));
            let (held, state) =
                kept.chain(head).chain(rest).find(|(held, _)| held.message.offset() == offset)?;
            Some(Found::new(&self.settings, &held.message, &held.tag, state))
        })
    }

    /// Returns the number of pending messages, which have left the channel and wait for their first
    /// call.
    pub(crate) fn waiting(&self) -> usize {
        self.intake.pending_messages()
    }

    /// Returns the number of messages delivered to the listener, including those of running calls.
    pub(crate) fn delivered(&self) -> u64 {
        let calls = self.in_flight.calls().map(|(call, _)| call).chain(self.in_flight.cut_calls());
        self.stats.delivered + calls.map(|call| call.delivered()).sum::<u64>()
    }

    pub(crate) fn stats(&self) -> &ShardStats {
        &self.stats
    }
}

pub(super) fn head_state(lane: &Lane) -> HoldingState {
    match (&lane.state, lane.reason()) {
        _ if lane.has_letter() => HoldingState::DeadLettering,
        (_, Some(Reason::Postponed | Reason::Throttled(_) | Reason::Isolation)) => {
            HoldingState::Throttled
        }
        (LaneState::Blocked(Wait::Paused), _) => HoldingState::Throttled,
        (LaneState::Blocked(Wait::Handover), _) => HoldingState::Waiting,
        (LaneState::Blocked(_), _) => HoldingState::BackingOff,
        _ => HoldingState::Waiting,
    }
}
