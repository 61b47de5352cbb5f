//! Lists a shard's blocked keys, and applies an operator's actions to them.

use std::collections::hash_map::Entry;
use std::time::{Duration, Instant};

use ahash::HashMap;
use keylane_source::{Message, Offset, QueueId};

use super::head_state;
use crate::control::{Action, BlockedKey, ControlError, WaitReason};
use crate::observer::Event;
use crate::pipeline::flow::rules::Ruling;
use crate::pipeline::shard::in_flight::{Active, InFlight};
use crate::pipeline::shard::lane::{Lane, LaneState, Lanes, Reason, Wait, Watch};
use crate::pipeline::shard::{Resolution, Shard};
use crate::pipeline::shared::chunk::Tag;
use crate::pipeline::shared::effects::Effects;
use crate::pipeline::shared::epoch::Epoch;
use crate::report::HoldingState;

/// A key that has not failed still counts as blocked if its call has run for this long.
const SLOW: Duration = Duration::from_secs(1);
/// A key that has not failed still counts as blocked if this many of its messages wait.
const BACKLOG: usize = 1_000;

/// The first message of a lane.
pub(super) struct Head<'a> {
    pub(super) message: &'a Message,
    pub(super) tag: &'a Tag,
    state: HoldingState,
    /// When the message's call, ticket or dead letter started, if it is in flight.
    active_since: Option<Instant>,
    lane: Option<&'a Lane>,
}

impl Head<'_> {
    fn id(&self) -> (QueueId, Offset) {
        (self.message.queue(), self.message.offset())
    }

    fn waiting(&self) -> usize {
        let all = self.lane.map_or(0, |lane| lane.rest.total() + usize::from(lane.head.is_some()));
        all - usize::from(self.active_since.is_none())
    }

    fn is_blocked(&self, now: Instant) -> bool {
        self.tag.last_error().is_some()
            || self.lane.is_some_and(|lane| lane.head.is_some() && !lane.awaits_handover())
            || self.lane.is_some_and(|lane| matches!(lane.state, LaneState::Blocked(Wait::Paused)))
            || self.active_since.is_some_and(|since| now >= since + SLOW)
            || self.waiting() >= BACKLOG
    }

    fn since(&self) -> Option<Instant> {
        let failed_at = self.tag.failed_at();
        let pulled_at = self.lane.and_then(|lane| lane.rest.front()?.pulled_at);
        let times = [failed_at, self.tag.postponed_at(), pulled_at, self.active_since];
        times.into_iter().flatten().min()
    }

    /// Returns what the message waits for, and when a timer ends that wait.
    fn wait(&self, lanes: &Lanes) -> Option<(WaitReason, Option<Instant>)> {
        if matches!(self.state, HoldingState::Running | HoldingState::DeadLettering) {
            return None;
        }
        let lane = self.lane?;
        // A pause does not end a running timer, but outlasts it.
        if lanes.ruling(self.message, self.tag, &lane.first()?.epoch) == Some(Ruling::Pause) {
            return Some((WaitReason::Rule, None));
        }
        let LaneState::Blocked(Wait::Timer { at, reason }) = &lane.state else { return None };
        match reason {
            Reason::Backoff => Some((WaitReason::Backoff, Some(*at))),
            Reason::Postponed => Some((WaitReason::RequestedDelay, Some(*at))),
            Reason::Watching(Watch::RetryAfter { until }) => {
                Some((WaitReason::RequestedDelay, Some(*until)))
            }
            Reason::Throttled(_) => Some((WaitReason::KeyRateLimit, Some(*at))),
            Reason::Isolation => Some((WaitReason::CrashIsolation, None)),
            Reason::OverBudget | Reason::Watching(_) | Reason::Resend(_) => None,
        }
    }
}

/// Returns the first message of each lane that is stored or has a message in flight, with the
/// lane's epoch.
pub(super) fn heads<'a>(lanes: &'a Lanes, in_flight: &'a InFlight) -> Vec<(u64, Head<'a>)> {
    let mut active = HashMap::<_, Head<'_>>::default();
    for Active { message, tag, epoch, since, letter } in in_flight.messages() {
        let state = letter.map_or(HoldingState::Running, |_| HoldingState::DeadLettering);
        let head = Head { message, tag, state, active_since: Some(since), lane: None };
        // Dead letters are listed in no particular order, so keep the lowest offset.
        match active.entry((epoch.number, tag.lane_name(message, epoch))) {
            Entry::Occupied(other) if other.get().id() < head.id() => {}
            entry => drop(entry.insert_entry(head)),
        }
    }
    let mut heads = Vec::with_capacity(lanes.len() + active.len());
    for lane in lanes.iter() {
        if let Some(head) = active.get_mut(&(lane.epoch, lanes.name(lane))) {
            head.lane = Some(lane);
        } else if let Some(held) = lane.first() {
            let message = &held.message;
            let tag = &held.tag;
            let state = head_state(lane);
            let head = Head { message, tag, state, active_since: None, lane: Some(lane) };
            heads.push((lane.epoch, head));
        }
    }
    heads.extend(active.into_iter().map(|((epoch, _), head)| (epoch, head)));
    heads
}

impl Shard {
    /// Returns the blocked keys that follow the position `after`, ordered by queue and offset.
    /// `limit` is the maximum number of keys.
    pub(crate) fn blocked_keys(
        &self,
        after: Option<(QueueId, Offset)>,
        limit: usize,
        now: Instant,
    ) -> Vec<BlockedKey> {
        let mut heads: Vec<_> =
            heads(&self.lanes, &self.in_flight).into_iter().map(|(_, head)| head).collect();
        heads.retain(|head| head.is_blocked(now) && Some(head.id()) > after);
        let order = |head: &Head<'_>| (head.id(), head.active_since);
        if limit < heads.len() {
            heads.select_nth_unstable_by_key(limit, order);
            heads.truncate(limit);
        }
        heads.sort_unstable_by_key(order);
        heads.iter().map(|head| self.describe_head(head, now)).collect()
    }

    pub(super) fn describe_head(&self, head: &Head<'_>, now: Instant) -> BlockedKey {
        let (waits_for, until) = head.wait(&self.lanes).unzip();
        BlockedKey {
            waits_for,
            wait_left: until.flatten().map(|until| until.saturating_duration_since(now)),
            waiting: head.waiting() as u64,
            age: head.since().map_or(Duration::ZERO, |since| now.saturating_duration_since(since)),
            ..self.describe_message(head.message, head.tag, head.state)
        }
    }

    /// Describes a message that has just arrived, and has no other behind it.
    pub(super) fn describe_message(
        &self,
        message: &Message,
        tag: &Tag,
        state: HoldingState,
    ) -> BlockedKey {
        BlockedKey {
            key: self.settings.show(tag.routing_key(message)),
            queue: message.queue(),
            offset: message.offset(),
            state,
            waiting: 0,
            age: Duration::ZERO,
            attempts: message.broker_redeliveries().saturating_add(tag.failed_attempts()),
            error: tag.last_error().map(ToString::to_string),
            tenant: tag.tenant().map(|tenant| self.show_tenant(tenant)),
            waits_for: None,
            wait_left: None,
            timestamp_ms: message.timestamp_ms(),
        }
    }

    /// Applies an action to a blocked key. A ticket that has been open for the `overdue` duration
    /// is ended first.
    pub(crate) fn unblock(
        &mut self,
        epoch: &Epoch,
        (offset, action): (Offset, Action),
        overdue: Duration,
        now: Instant,
        out: &mut Effects,
    ) -> Result<(), ControlError> {
        let Some(ticket) = self.in_flight.overdue_ticket(epoch.queue, offset, overdue, now) else {
            return self.apply(epoch, offset, action, now, out);
        };
        if matches!(action, Action::DeadLetter | Action::DeadLetterAll) && !self.settings.has_sink {
            return Err(ControlError::NoSink);
        }
        let error = "an operator has ended its ticket".into();
        self.end_ticket(ticket, Resolution::Cancelled { error, panicked: false }, now, out);
        self.apply(epoch, offset, action, now, out)
    }

    fn apply(
        &mut self,
        epoch: &Epoch,
        offset: Offset,
        action: Action,
        now: Instant,
        out: &mut Effects,
    ) -> Result<(), ControlError> {
        let heads = heads(&self.lanes, &self.in_flight);
        let found = || heads.iter().filter(|(_, head)| head.id() == (epoch.queue, offset));
        if found().any(|(_, head)| head.active_since.is_some()) {
            return Err(ControlError::Running);
        }
        let found = found().find(|(of, head)| *of == epoch.number && head.is_blocked(now));
        let (_, head) = found.filter(|_| epoch.admits(now)).ok_or(ControlError::NotBlocked)?;
        let dead_letters = matches!(action, Action::DeadLetter | Action::DeadLetterAll);
        if dead_letters && !self.settings.has_sink {
            return Err(ControlError::NoSink);
        }
        let is_for_all = matches!(action, Action::SkipAll | Action::DeadLetterAll);
        let messages = 1 + if is_for_all { head.waiting() as u64 } else { 0 };
        let key = self.settings.show(head.tag.routing_key(head.message));
        let id = head.tag.lane(head.message, epoch);
        let tag = head.tag.clone();
        self.lanes.unblock((id.name.borrowed(), &tag, id.epoch), offset, action)?;
        out.events.push(Event::Unblocked { queue: epoch.queue, offset, key, action, messages });
        self.purge_lanes(now, out);
        Ok(())
    }

    /// Skips or dead-letters the messages that an operator or a rule has selected, once they are at
    /// the front of their lanes.
    #[inline]
    pub(in crate::pipeline::shard) fn purge_lanes(&mut self, now: Instant, out: &mut Effects) {
        if self.lanes.has_purging() {
            self.resolver(now, out).purge_chosen();
        }
    }
}
