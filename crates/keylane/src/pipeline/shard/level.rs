//! Reports a shard's part of a queue that is handed over: what has started, what cannot finish, and
//! what is worth waiting for.

use std::time::{Duration, Instant};

use keylane_source::{Offset, QueueId};

use super::Shard;
use super::in_flight::Active;
use super::lane::{Lane, LaneState, Reason, Wait};
use crate::control::TenantState;
use crate::pipeline::shared::chunk::Tag;
use crate::pipeline::shared::epoch::Epoch;

/// The time that a stalled call gets to see its cancellation.
const NOTICE: Duration = Duration::from_millis(500);

/// One pass over the shards, for an epoch that is being levelled.
#[derive(Debug)]
pub(crate) struct Survey {
    now: Instant,
    /// The end of the levelling.
    until: Instant,
    stalled_after: Duration,
    /// The lowest offset that is not expected to finish in time.
    pub(crate) blocked_at: u64,
    /// The messages below the ceiling that the listener or the sink has received.
    pub(crate) delivered: u64,
    /// The age of the oldest call or ticket that has not stalled.
    pub(crate) oldest: Duration,
}

/// How long a revocation waits for what is in flight, unless `revoke_timeout` is set.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Grace {
    pub(crate) began: Instant,
    /// What had this age at the beginning gets only [`NOTICE`].
    pub(crate) stalled_after: Duration,
    /// For calls and tickets.
    pub(crate) calls: Duration,
    pub(crate) letters: Duration,
}

impl Survey {
    pub(crate) fn new(now: Instant, until: Instant, stalled_after: Duration) -> Self {
        let (blocked_at, delivered, oldest) = (u64::MAX, 0, Duration::ZERO);
        Self { now, until, stalled_after, blocked_at, delivered, oldest }
    }

    fn block(&mut self, offset: Offset) {
        self.blocked_at = self.blocked_at.min(offset.get());
    }
}

/// A single failure is often transient, and giving up at it would repeat everything behind it.
fn keeps_failing(tag: &Tag) -> bool {
    tag.postponed_at().is_some() || (tag.last_error().is_some() && tag.tried() != 1)
}

/// The lane's first message, if it will not finish before `until`.
fn blocked_offset(lane: &Lane, until: Instant) -> Option<Offset> {
    // The `Commit` for a kept message may lie above the ceiling.
    let kept = lane.kept.first().map(|held| held.message.offset());
    let discarded = lane.rest.discarded().map(|(first, _)| first);
    let waits = match &lane.state {
        LaneState::Blocked(Wait::Timer { at, reason: Reason::Backoff | Reason::Throttled(_) }) => {
            *at >= until
        }
        LaneState::Blocked(_) => true,
        _ => false,
    };
    let first = lane.first().filter(|first| waits || keeps_failing(&first.tag));
    kept.into_iter().chain(first.map(|first| first.message.offset())).chain(discarded).min()
}

impl Shard {
    /// The position behind the newest message of the epoch that is in flight here, or zero.
    pub(crate) fn started_to(&self, epoch: &Epoch) -> u64 {
        let own = self.in_flight.messages().filter(|it| it.epoch.number == epoch.number);
        own.map(|it| it.message.offset().next().get()).max().unwrap_or(0)
    }

    pub(crate) fn survey(&self, epoch: &Epoch, survey: &mut Survey) {
        let (now, is_pinned) =
            (survey.now, !self.settings.is_stealable && !self.settings.has_futures);
        if self.no_listener.is_some()
            || self.flow.as_ref().is_some_and(|flow| flow.shared.is_suspended(now))
            || (is_pinned && self.has_stalled_call(survey.stalled_after, now))
        {
            // Its gaps may still be in its channel, so their offsets are unknown.
            survey.blocked_at = 0;
        }
        let is_own = |of: &Epoch| of.number == epoch.number;
        for Active { message, tag, since, .. } in
            self.in_flight.messages().filter(|it| is_own(it.epoch))
        {
            let age = now.saturating_duration_since(since);
            if age >= survey.stalled_after || keeps_failing(tag) {
                survey.block(message.offset());
            } else {
                survey.oldest = survey.oldest.max(age);
            }
        }
        // The end of the epoch would take an undelivered message out of its call.
        let calls = self.in_flight.calls().filter(|(call, _)| call.is_delivered());
        let called = calls.flat_map(|(call, _)| call.messages.iter().zip(call.epochs()));
        let delivered = called.chain(self.in_flight.outside().map(|it| (it.message, it.epoch)));
        let gaps = delivered.filter(|(it, of)| is_own(of) && epoch.is_below_ceiling(it.offset()));
        survey.delivered += gaps.count() as u64;

        for lane in self.lanes.iter().filter(|lane| lane.epoch == epoch.number) {
            if let Some(offset) = blocked_offset(lane, survey.until) {
                survey.block(offset);
            }
        }
        let tenants = self.tenants.iter().flat_map(|tenants| tenants.iter());
        for tenant in tenants.filter(|it| it.denied > Some(TenantState::Limited)) {
            let lanes = tenant.ready_lanes().filter_map(|at| self.lanes.first_of(at));
            let first = lanes.chain(tenant.backlogs.iter().filter_map(|backlog| backlog.front()));
            for held in first.filter(|held| is_own(&held.epoch)) {
                survey.block(held.message.offset());
            }
        }
    }

    pub(crate) fn has_stalled_call(&self, stalled_after: Duration, now: Instant) -> bool {
        self.in_flight.calls().any(|(_, since)| now >= since + stalled_after)
    }

    /// Tickets and dead letters do not count.
    pub(crate) fn has_call_of(&self, queue: QueueId) -> bool {
        self.in_flight.calls().any(|(call, _)| call.epochs().any(|epoch| epoch.queue == queue))
    }

    /// Until when something of this queue that is in flight here is worth waiting for.
    pub(crate) fn awaited_until(&self, queue: QueueId, grace: Grace) -> Option<Instant> {
        let own = self.in_flight.messages().filter(|it| it.epoch.queue == queue);
        let time = |it: Active<'_>| match grace.began < it.since + grace.stalled_after {
            true => it.letter.map_or(grace.calls, |_| grace.letters),
            false => NOTICE.min(grace.calls),
        };
        own.map(time).max().map(|time| grace.began + time)
    }
}
