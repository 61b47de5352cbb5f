//! Applies the [rule of turns](crate::pipeline::shared::turn) within a shard, and reports the
//! shard's own turn to work stealing and the permits.
//!
//! The pending messages and the ready lanes are each kept in order of their queues' lag, so a
//! decision needs only their ends.

use std::time::{Duration, Instant};

use super::Fill;
use crate::pipeline::shard::Shard;
use crate::pipeline::shard::scheduler::FillOrder;
use crate::pipeline::shared::turn::{FAIR_ROUND, Lag, Turn};

impl Shard {
    /// Returns the lag of the messages that go first, if other messages wait behind them.
    #[inline]
    pub(super) fn leading_lag(&self) -> Option<Lag> {
        let (first, last) = match (self.intake.end_lags(), self.lanes.end_lags()) {
            (Some(pending), Some(lanes)) => (pending.0.min(lanes.0), pending.1.max(lanes.1)),
            (pending, lanes) => pending.or(lanes)?,
        };
        // The busiest key decides when a backlog is finished, so only live messages pass it.
        let keeps_order =
            || self.lanes.has_urgent() || (first != Lag::CaughtUp && self.lanes.has_busy());
        (first < last && !keeps_order()).then_some(first)
    }

    /// Returns the lag of the last waiting message. A message with a smaller lag would pass it.
    #[inline]
    pub(crate) fn last_lag(&self) -> Option<Lag> {
        let last = |ends: Option<(Lag, Lag)>| ends.map(|(_, last)| last);
        last(self.intake.end_lags()).max(last(self.lanes.end_lags()))
    }

    /// Fills the call while messages with the `lead` lag wait in front of others.
    #[cold]
    pub(super) fn fill_in_turns(&mut self, lead: Lag, order: FillOrder, fill: &mut Fill<'_>) {
        if !self.scheduler.overtakes.allows_another() {
            self.scheduler.overtakes.record(false);
            let pending_first = self.advance_passed_work(lead, fill.room());
            return self.fill_in_order(FillOrder { pending_first, oldest_first: true }, fill);
        }
        let lane = self.lanes.oldest_ready().and_then(|first| first.pulled_at);
        let is_pending_older = self.intake.first_turn().is_some_and(|turn| Some(turn.since) < lane);
        let pending_first = order.pending_first || is_pending_older;
        fill.lag_max = lead;
        self.fill_in_order(FillOrder { pending_first, oldest_first: true }, fill);
        fill.lag_max = Lag::Far;
        let leading = fill.call.len();
        if leading == 0 || (fill.room() > 0 && !self.settings.one_lane) {
            self.fill_in_order(order, fill);
        }
        let others = (fill.call.len() - leading) as u64;
        self.scheduler.overtakes.record(others * FAIR_ROUND < fill.call.len() as u64);
    }

    /// Moves one call's work that the `lead` lag has passed to the front. Lanes and pending messages
    /// alternate. Returns whether it has chosen pending messages.
    fn advance_passed_work(&mut self, lead: Lag, messages: usize) -> bool {
        let prefers_lane = (self.in_flight.calls_started() / FAIR_ROUND).is_multiple_of(2);
        if prefers_lane && self.lanes.advance_passed(lead) {
            return false;
        }
        self.intake.advance_passed(lead, messages) || !self.lanes.advance_passed(lead)
    }

    /// Returns the best turn among the messages that could start now. `in_channel` is the number of
    /// messages in the shard's channel.
    pub(crate) fn turn(&self, in_channel: usize, now: Instant) -> Option<Turn> {
        let pending = self.intake.first_turn().or_else(|| self.intake.channel_turn(in_channel));
        pending.into_iter().chain(self.lanes.first_turn(now)).min()
    }

    /// Returns whether permits change hands after each of this shard's calls, so that they can
    /// follow the turns. Otherwise the shards get equal shares.
    pub(crate) fn hands_permits_over(&self) -> bool {
        let is_affordable = |call: Duration| self.flow.shared.permits.can_afford_handover(call);
        self.competes_by_turn()
            && (!self.settings.has_futures || is_affordable(self.scheduler.last_call()))
    }

    /// Publishes the turn with which the shard waits for a permit.
    pub(crate) fn publish_turn(&self, now: Instant) {
        let permits = &self.flow.shared.permits;
        let has_turn =
            self.hands_permits_over() || (self.competes_by_turn() && permits.has_quota());
        // A retry and a busy key always count as new, so they would never be older than a backlog.
        let has_age = self.intake.first_turn().is_some() || self.lanes.first_since().is_some();
        let can_win = |turn: &Turn| has_age || turn.lag < Lag::Far;
        let turn = if has_turn { self.turn(0, now).filter(can_win) } else { None };
        permits.set_turn(self.settings.index, turn);
    }

    /// Tenants have an order of their own, and an open breaker must probe every shard's keys.
    fn competes_by_turn(&self) -> bool {
        self.tenants.is_none() && !self.flow.is_outage()
    }
}
