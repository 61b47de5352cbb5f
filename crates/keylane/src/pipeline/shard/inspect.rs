//! Inspects a shard for reports, health checks and metrics. This also works while the shard's
//! thread hangs in the listener.

use std::collections::BTreeMap;
use std::task::Waker;
use std::time::{Duration, Instant};

use bytes::Bytes;
use keylane_source::{Message, Offset, QueueId};

use super::held::Held;
use super::in_flight::Active;
use super::lane::{Lane, LaneState, Reason, Wait, Watch};
use super::waiting::Waiting;
use super::{Shard, ShardStats};
use crate::control::TenantStatus;
use crate::health::cause_of;
use crate::pipeline::shared::chunk::Tag;
use crate::pipeline::shared::epoch::Epoch;
use crate::pipeline::shared::failure::LastResult;
use crate::pipeline::shared::tenant::{Tenant, TenantId};
use crate::report::{Abandoned, HoldingState, ShownKey};

pub(super) mod census;
pub(super) mod control;
mod failing;
pub(super) mod level;
pub(super) mod matches;
pub(super) mod parked;
mod runnable;

/// The maximum number of distinct errors whose cause is determined. This bounds the work under the
/// shard's lock.
const ERRORS_MAX: usize = 1_000;

/// Keys that wait for a retry, with the description and the error of one such key.
#[derive(Debug)]
pub(crate) struct Retries {
    /// `None` for the keys beyond [`ERRORS_MAX`] distinct errors.
    pub(crate) cause: Option<String>,
    pub(crate) keys: usize,
    pub(crate) example: String,
    pub(crate) error: String,
}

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

/// A snapshot of a running call, and of the message that its listener is handling.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CallSnapshot {
    pub(crate) call: u64,
    /// When the call started.
    pub(crate) since: Instant,
    /// False for a future that its runtime has not polled yet.
    pub(crate) has_started: bool,
    pub(crate) cursor: usize,
    pub(crate) queue: QueueId,
    pub(crate) offset: Offset,
    pub(crate) key: ShownKey,
}

/// Keys that the listener keeps postponing, and the message that has been postponed longest.
#[derive(Debug, Clone)]
pub(crate) struct Postponed {
    pub(crate) keys: u64,
    pub(crate) since: Instant,
    pub(crate) queue: QueueId,
    pub(crate) offset: Offset,
    pub(crate) key: ShownKey,
}

/// The waiting messages of each tenant, over all shards.
pub(crate) type TenantLoads = BTreeMap<TenantId, (Tenant, TenantStatus)>;

impl Shard {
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

    /// Returns a message of this queue, from any epoch, whose call, ticket or dead letter is in
    /// flight.
    pub(crate) fn busy_with(&self, queue: QueueId) -> Option<(Offset, ShownKey)> {
        let is_of_queue = |active: &Active<'_>| active.epoch.queue == queue;
        let Active { message, .. } = self.in_flight.called().find(is_of_queue).or_else(|| {
            self.in_flight
                .outside()
                .filter(is_of_queue)
                .min_by_key(|active| active.message.offset())
        })?;
        Some((message.offset(), self.show(message.key())))
    }

    /// Returns whether a call, a ticket or a dead letter is in flight.
    pub(crate) fn is_busy(&self) -> bool {
        self.in_flight.len() > 0
    }

    /// Aborts the futures of calls that have a message of an epoch for which `is_over` is true. The
    /// caller must wake the returned wakers after unlocking the shard.
    pub(crate) fn abort_futures(&self, is_over: impl Fn(&Epoch) -> bool) -> Vec<Waker> {
        let calls = self.in_flight.calls().map(|(call, _)| call);
        let over = calls.filter(|call| call.runs.iter().any(|run| is_over(&run.epoch)));
        over.filter_map(|call| call.abort.set()).collect()
    }

    pub(super) fn show(&self, key: Option<&[u8]>) -> ShownKey {
        ShownKey::new(key, self.settings.hide_keys)
    }

    pub(super) fn show_tenant(&self, tenant: &Tenant) -> ShownKey {
        match self.flow.shared.independent.is_empty() {
            true => self.show(Some(tenant.name())),
            false => ShownKey::route(tenant.name()),
        }
    }

    pub(super) fn routing_key(&self, held: &Held) -> ShownKey {
        self.show(held.tag.routing_key(&held.message))
    }

    /// Formats a message's queue, offset and key for a health report.
    fn place(&self, message: &Message, tag: &Tag) -> String {
        let key = self.show(tag.routing_key(message));
        format!("{} offset {}, key {key}", message.queue(), message.offset())
    }

    /// Returns the open tickets with their ages.
    fn tickets(&self, now: Instant) -> impl Iterator<Item = (Active<'_>, Duration)> {
        let tickets = self.in_flight.outside().filter(|active| active.letter.is_none());
        tickets.map(move |active| (active, now.saturating_duration_since(active.since)))
    }

    /// Returns the listener time that keys have used in the last minute, including the elapsed time
    /// of running calls and open tickets.
    pub(crate) fn hot_keys(&self, now: Instant) -> impl Iterator<Item = (Option<&[u8]>, Duration)> {
        let running = self.in_flight.calls().map(move |(call, since)| {
            (call.routing_key(call.cursor()), now.saturating_duration_since(since))
        });
        let tickets =
            self.tickets(now).map(|(ticket, age)| (ticket.tag.routing_key(ticket.message), age));
        self.hot_keys.last_minute(now).chain(running).chain(tickets)
    }

    /// Finds a message that is in flight or blocked. Returns `None` if it is merely queued.
    pub(crate) fn find(&self, epoch: u64, offset: Offset) -> Option<Found> {
        let mut in_flight = self.in_flight.messages();
        let active = in_flight
            .find(|active| active.message.offset() == offset && active.epoch.number == epoch);
        if let Some(Active { message, tag, letter, .. }) = active {
            let state = letter.map_or(HoldingState::Running, |_| HoldingState::DeadLettering);
            return Some(self.describe(message, tag, state));
        }
        let backlogs = self.tenants.iter().flat_map(|tenants| tenants.backlogs());
        for (queue, backlog) in backlogs.filter(|(_, backlog)| backlog.epoch == epoch) {
            if let Some(held) = backlog.front().filter(|held| held.message.offset() == offset) {
                let state = queue.denied.map_or(HoldingState::Waiting, |_| HoldingState::Throttled);
                return Some(self.describe(&held.message, &held.tag, state));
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
            Some(self.describe(&held.message, &held.tag, state))
        })
    }

    fn describe(&self, message: &Message, tag: &Tag, state: HoldingState) -> Found {
        let running = u32::from(state == HoldingState::Running);
        Found {
            state,
            key: self.show(message.key()),
            attempts: message
                .broker_redeliveries()
                .saturating_add(tag.failed_attempts())
                .saturating_add(running),
            last_error: tag.last_error().map(ToString::to_string),
            routing_key: self.show(tag.routing_key(message)),
            raw_key: tag.routing_key(message).map(Bytes::copy_from_slice),
            timestamp_ms: message.timestamp_ms(),
        }
    }

    /// Returns, for each running call, the message that the listener is handling.
    pub(crate) fn watched(&self) -> impl Iterator<Item = CallSnapshot> {
        self.in_flight.calls().map(|(call, since)| {
            let has_started = !self.settings.has_futures || call.has_started();
            let cursor = call.cursor();
            let message = &call.messages[cursor];
            let key = self.show(call.routing_key(cursor));
            let queue = message.queue();
            let offset = message.offset();
            CallSnapshot { call: call.number, since, has_started, cursor, queue, offset, key }
        })
    }

    /// Returns the tickets that have been open for at least the `after` duration.
    pub(crate) fn old_tickets(
        &self,
        now: Instant,
        after: Duration,
    ) -> impl Iterator<Item = (QueueId, Offset, ShownKey, Duration)> {
        self.tickets(now).filter(move |(_, age)| *age >= after).map(|(ticket, age)| {
            (
                ticket.epoch.queue,
                ticket.message.offset(),
                self.show(ticket.tag.routing_key(ticket.message)),
                age,
            )
        })
    }

    /// Summarizes the keys whose first message has been postponed for at least the `after`
    /// duration.
    pub(crate) fn postponed(&self, now: Instant, after: Duration) -> Option<Postponed> {
        let heads = self.lanes.iter().filter_map(|lane| lane.kept.first().or(lane.first()));
        let mut keys = 0;
        let (since, message, tag) =
            (self.in_flight.messages().map(|active| (active.message, active.tag)))
                .chain(heads.map(|held| (&held.message, &held.tag)))
                .filter_map(|(message, tag)| Some((tag.postponed_at()?, message, tag)))
                .filter(|(since, ..)| now >= *since + after)
                .inspect(|_| keys += 1)
                .min_by_key(|(since, message, _)| (*since, message.offset()))?;
        let key = self.show(tag.routing_key(message));
        Some(Postponed { keys, since, queue: message.queue(), offset: message.offset(), key })
    }

    /// Returns the messages in flight, for the stop report. This includes those that the listener
    /// has already handled in a call that is still running.
    pub(crate) fn abandoned(&self, now: Instant) -> Vec<Abandoned> {
        let describe = |Active { message, since, .. }| Abandoned {
            queue: message.queue(),
            offset: message.offset(),
            shard: self.settings.index,
            key: self.show(message.key()),
            running_for: now.saturating_duration_since(since),
        };
        self.in_flight.messages().map(describe).collect()
    }

    /// Returns the number of messages that wait for an orderly listener's commit.
    pub(crate) fn uncommitted(&self) -> usize {
        self.lanes.iter().map(|lane| lane.kept.len()).sum()
    }

    /// Returns the number of stored lanes.
    pub(crate) fn lanes_held(&self) -> usize {
        self.lanes.len()
    }

    /// Returns the number of pending messages, which have left the channel and wait for their first
    /// call.
    pub(crate) fn waiting(&self) -> usize {
        self.intake.pending_messages()
    }

    /// Returns the number of running calls.
    pub(crate) fn running(&self) -> usize {
        self.in_flight.calls().len()
    }

    /// Returns the number of messages delivered to the listener, including those of running calls.
    pub(crate) fn delivered(&self) -> u64 {
        let calls = self.in_flight.calls().map(|(call, _)| call).chain(self.in_flight.cut_calls());
        self.stats.delivered + calls.map(|call| call.delivered()).sum::<u64>()
    }

    pub(crate) fn stats(&self) -> &ShardStats {
        &self.stats
    }

    /// Describes a message whose dead letter the sink has permanently refused, and how many more
    /// there are.
    pub(crate) fn refused_letters(&self) -> Option<String> {
        let heads = self.lanes.iter().filter_map(|lane| {
            lane.head.as_deref().filter(|_| matches!(lane.state, LaneState::Blocked(Wait::Refused)))
        });
        let others = heads.clone().count().saturating_sub(1);
        let head = heads.min_by_key(|head| (head.epoch.queue, head.message.offset()))?;
        let shard = self.settings.index;
        let place = self.place(&head.message, &head.tag);
        let more = if others > 0 { format!(" (and {others} more)") } else { String::new() };
        let why = head.tag.last_error()?;
        Some(format!("shard {shard}: a key is blocked indefinitely at {place}: {why}{more}"))
    }

    /// Describes the oldest dead letter in flight that has failed before, or has waited for the
    /// `after` duration.
    pub(crate) fn overdue_letter(&self, now: Instant, after: Duration) -> Option<String> {
        let letters = self.in_flight.outside().filter_map(|active| Some((active, active.letter?)));
        let overdue =
            letters.filter(|(active, letter)| letter.failures > 0 || now >= active.since + after);
        let (Active { message, tag, .. }, letter) =
            overdue.min_by_key(|(active, _)| active.since)?;
        let error = letter.error.as_deref().unwrap_or("no response");
        Some(format!("{}: dead-letter sink: {error}", self.place(message, tag)))
    }

    /// Returns the number of keys that the dead-letter budget blocks, and a description of one such
    /// key.
    pub(crate) fn over_budget(&self) -> Option<(usize, String)> {
        let lanes = self.lanes.iter().filter(|lane| lane.is_over_budget());
        let head = lanes.clone().next()?.head.as_deref()?;
        let place = self.place(&head.message, &head.tag);
        let error = head.tag.last_error()?;
        Some((lanes.count(), format!("{place}: {error}")))
    }

    /// Returns the keys that wait for another attempt, grouped by the cause of their error.
    pub(crate) fn backing_off(&self) -> Vec<Retries> {
        let heads = self.lanes.iter().filter_map(|lane| match lane.reason()? {
            Reason::Backoff | Reason::Watching(Watch::RetryAfter { .. }) => {
                Some((lane.head.as_deref()?, None))
            }
            Reason::Resend(letter) => Some((lane.head.as_deref()?, letter.error.as_ref())),
            Reason::OverBudget
            | Reason::Watching(Watch::Malformed { .. })
            | Reason::Postponed
            | Reason::Throttled(_)
            | Reason::Isolation => None,
        });
        let describe = |head: &Held, sink_error: Option<&String>| {
            let place = self.place(&head.message, &head.tag);
            let attempts = head.attempts();
            let is_suspended = head.tag.failure().last_result() == LastResult::Suspended;
            let mut text = match attempts {
                0 if is_suspended => format!("{place}, failed in a batch, which will be split"),
                0 => format!("{place}, refused by the service"),
                attempts => format!("{place}, failed {attempts} times"),
            };
            text.extend(head.tag.last_error().map(|error| format!(": {error}")));
            text.extend(sink_error.map(|error| format!(": dead-letter sink: {error}")));
            text
        };
        let mut all = Vec::new();
        let mut by_error = BTreeMap::new();
        let mut by_cause = BTreeMap::new();
        for (head, sink_error) in heads {
            let error = sink_error
                .map_or(head.tag.last_error().map_or("", |error| &error[..]), String::as_str);
            let examined = (by_error.len() < ERRORS_MAX || by_error.contains_key(&Some(error)))
                .then_some(error);
            let index = *by_error.entry(examined).or_insert_with(|| {
                *by_cause.entry(examined.map(cause_of)).or_insert_with_key(|cause| {
                    let example = describe(head, sink_error);
                    let error = error.to_owned();
                    all.push(Retries { cause: cause.clone(), keys: 0, example, error });
                    all.len() - 1
                })
            });
            all[index].keys += 1;
        }
        all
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
