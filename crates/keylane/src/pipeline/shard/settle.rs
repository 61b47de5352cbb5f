//! Applies the results of calls, tickets and dead letters. A finished message gets its completion
//! bit set and releases its budget. Any other message is requeued, deferred or dead-lettered.

use std::sync::Arc;
use std::time::{Duration, Instant};

use keylane_source::SourceError;

use self::split::{Batching, FailedBatch};
use self::tally::{Tally, finish_one, note_tenant};
use super::Shard;
use super::billing::Billing;
use super::call::Call;
use super::held::Held;
use super::in_flight::Outside;
use super::lane::Reason;
use super::resolution::{Reply, Resolution};
use super::verdict::{Verdict, Verdicts};
use crate::observer::Event;
use crate::outcome::TicketId;
use crate::pipeline::flow::tenants::Ended;
use crate::pipeline::shared::effects::{Effects, LetterId};
use crate::pipeline::shared::failure::Input;

pub(super) mod disposition;
pub(super) mod history;
pub(super) mod refusals;
pub(super) mod resolve;
pub(super) mod review;
pub(super) mod split;
pub(super) mod tally;
pub(super) mod tickets;
mod uncalled;

impl Shard {
    /// Applies the verdicts of a call that [`next_call`](Self::next_call) has started, then clears
    /// `call` and `verdicts` for reuse.
    pub(crate) fn settle(
        &mut self,
        call: &mut Arc<Call>,
        verdicts: &mut Verdicts,
        now: Instant,
        out: &mut Effects,
    ) {
        if call.is_cut() {
            verdicts.keep_only(self.take_remainder(call));
        }
        let (since, keys) = self.in_flight.finish(call);
        let call = Arc::get_mut(call).expect("the shard has given its share back");
        // Read the tenant now, because `settle_each` takes the tags of unfinished messages.
        let tenant = call.tenant().filter(|_| !verdicts.all_done()).cloned();
        // Free the keys before applying the verdicts, because a ticket may hold one of them again.
        keys.free(&mut self.lanes);
        self.measure(call, verdicts, since, now);
        if !verdicts.all_done() {
            self.flow.restore_failures(call, verdicts, now);
        }
        if !verdicts.all_done() || !self.flow.shared.is_idle() {
            self.review_call(call, verdicts, since, now);
        } else {
            self.flow.count_successes(call, verdicts, verdicts.begun_at.unwrap_or(since));
        }
        if let Some((error, panicked)) = verdicts.whole.take() {
            let shard = self.settings.index;
            let messages = call.len();
            let error = error.to_string();
            self.stats.panicked(panicked);
            out.events.push(Event::BatchFailed { shard, messages, error, panicked });
            let is_costly = panicked || call.deadline().is_some_and(|deadline| deadline <= now);
            let failed =
                FailedBatch { call: call.number, messages, batching: call.batching, is_costly };
            call.batching = match verdicts.is_suspension() {
                // Retry the messages one by one. Splitting the batch in halves would cost another
                // suspension delay for each split.
                true => Batching::Part(1),
                false => self.splitter.split(failed, self.in_flight.calls_started()),
            };
        }
        if verdicts.all_done() {
            self.splitter.record_success(self.in_flight.calls_started());
            self.finish_all(call, out);
            if !call.lanes.is_empty() && self.settings.batches_lanes() {
                self.rejoin_recovered(call);
            }
        } else {
            self.settle_each(call, verdicts, now, out);
        }
        for &lane in &call.lanes {
            self.lanes.settled(lane);
        }
        self.stats.stale += self.in_flight.drop_early(call.number) as u64;
        if let Some(tenant) = tenant.as_ref().or(call.tenant()) {
            self.end_turns(tenant, call, since, now);
            call.billing = Billing::default();
        }
        call.clear();
        verdicts.clear();
    }

    /// Lets the lanes of a successful retry use full batches again. The retried messages had failed
    /// in calls of their own and have now succeeded, so the cause was temporary. The same cause
    /// probably failed the batches of the lanes' later messages, which therefore need no splitting.
    fn rejoin_recovered(&mut self, call: &Call) {
        if call.tags.iter().any(|tag| tag.last_error().is_some()) {
            for &lane in &call.lanes {
                self.lanes.rejoin(lane);
            }
        }
    }

    /// Records the duration of a call in the statistics and in the scheduler.
    pub(super) fn measure(
        &mut self,
        call: &Call,
        verdicts: &Verdicts,
        since: Instant,
        now: Instant,
    ) {
        let began = verdicts.begun_at.map_or(since, |at| at.max(since));
        let took = now.saturating_duration_since(began);
        self.stats.delivered += call.delivered();
        self.stats.ended(took);
        self.scheduler.record(call, verdicts, took, &self.settings);
        self.hot_keys.note_concurrency(self.in_flight.len() + 1);
        self.hot_keys.ended(took, now, || call.sample_key());
    }

    pub(super) fn finish_all(&mut self, call: &Call, out: &mut Effects) {
        if self.tenants.is_some() {
            // Record each tenant's highest finished offset. Go from newest to oldest, so that a
            // tenant's older messages need no write.
            let mut end = call.len();
            for run in call.runs.iter().rev() {
                let start = end - run.len;
                let of_run = call.messages[start..end].iter().zip(&call.tags[start..end]);
                of_run.rev().for_each(|(message, tag)| note_tenant(message, tag, &run.epoch));
                end = start;
            }
            debug_assert_eq!(end, 0, "the runs cover all messages");
        }
        let mut all = call.messages.iter().zip(&call.tags);
        for run in &call.runs {
            let mut tally = Tally::new(&run.epoch, &run.page);
            for (message, tag) in all.by_ref().take(run.len) {
                tally.add(tag.bit(), message.size());
            }
            tally.publish(&mut self.stats, out);
        }
        self.stats.succeeded += call.len() as u64;
    }

    fn settle_each(
        &mut self,
        call: &mut Call,
        all: &mut Verdicts,
        now: Instant,
        out: &mut Effects,
    ) {
        let mut indexes = 0..;
        let mut returned = Vec::new();
        for run in std::mem::take(&mut call.runs) {
            let mut tally = Tally::new(&run.epoch, &run.page);
            for index in indexes.by_ref().take(run.len) {
                let message = &call.messages[index];
                let tag = &mut call.tags[index];
                match all.take(index) {
                    Verdict::Final(Resolution::Done) => self.stats.succeeded += 1,
                    Verdict::Final(Resolution::Skip(reason)) => {
                        let mut held = Held::peek(message, tag, &run);
                        held.tag.apply(Input::Dismissed);
                        self.resolver(now, out).report_skipped(&held, reason);
                    }
                    unfinished => {
                        let held = Held::new(message, tag.take(), &run);
                        returned.extend(self.settle_unfinished(held, unfinished, call, now, out));
                        continue;
                    }
                }
                note_tenant(message, tag, &run.epoch);
                tally.add(tag.bit(), message.size());
            }
            tally.publish(&mut self.stats, out);
        }
        // Returned messages are older than all waiting messages. Push the returned messages to the
        // front in reverse, so that they keep their order.
        for held in returned.into_iter().rev().filter(|held| held.epoch.phase().keeps_unfinished())
        {
            self.give_back(held);
        }
    }

    /// Applies a verdict other than `Done` or `Skip`. Returns the message if it only has to be
    /// redelivered.
    fn settle_unfinished(
        &mut self,
        mut held: Held,
        verdict: Verdict,
        call: &mut Call,
        now: Instant,
        out: &mut Effects,
    ) -> Option<Held> {
        let phase = held.epoch.phase();
        match verdict {
            Verdict::Returned => {
                held.restarts = call.restarts + u8::from(call.is_interrupted());
                return Some(held);
            }
            Verdict::Split => {
                held.batching = call.batching;
                return Some(held);
            }
            Verdict::Continues => {
                self.extend_turn(held.tag.tenant().cloned(), now);
                self.in_flight.start_remainder(held, call.number, &mut self.lanes, now);
            }
            Verdict::Deferred(ticket) => self.defer(ticket, held, now, out),
            // In a fenced epoch, `finish_one` only counts the result as stale.
            Verdict::Keep | Verdict::Commit if !phase.counts_results() => {
                finish_one(&held, &mut self.stats, out)
            }
            // A revocation waits for the running call, so the messages that it commits still count.
            Verdict::Keep | Verdict::Commit => {
                let lane = self.lanes.keep(held);
                call.lanes.extend((!call.lanes.contains(&lane)).then_some(lane));
                if matches!(verdict, Verdict::Commit) {
                    let kept = self.lanes.take_kept(lane);
                    self.stats.succeeded += kept.len() as u64;
                    kept.iter().for_each(|held| finish_one(held, &mut self.stats, out));
                }
            }
            Verdict::Final(
                resolution @ (Resolution::Stop(_)
                | Resolution::Cancelled { .. }
                | Resolution::Stale),
            ) => {
                self.resolver(now, out).resolve(held, resolution);
            }
            // The epoch has ended. The message stays unfinished, and a later epoch redelivers it.
            _ if !phase.keeps_unfinished() => {}
            Verdict::Suspended { error, delay } => {
                self.stats.failed += call.len() as u64;
                held.tag.apply(Input::Suspended(error));
                held.batching = call.batching;
                // If a rebalance has interrupted this wait before, the next one may do so too.
                let was_split = held.epoch.history.was_split(&call.messages);
                let delay = if was_split { Duration::ZERO } else { delay };
                self.resolver(now, out).retry(held, Some(Reason::Backoff.until(now + delay)));
            }
            Verdict::Rollback(delay) => {
                let mut first = self.lanes.roll_back(held);
                first.tag.apply(Input::RolledBack(now));
                self.resolver(now, out).retry(first, Some(Reason::Backoff.until(now + delay)));
            }
            Verdict::Final(resolution) => {
                if call.len() == 1 && self.settings.batches_lanes() && resolution.may_be_own_fault()
                {
                    held.batching = Batching::Retry;
                }
                self.resolver(now, out).resolve(held, resolution);
            }
        }
        None
    }

    fn defer(&mut self, ticket: TicketId, held: Held, now: Instant, out: &mut Effects) {
        if held.epoch.phase().keeps_unfinished() {
            self.lanes.block_until_settled(&held);
        }
        let tenant = held.tag.tenant().cloned();
        match self.in_flight.open_ticket(ticket, held, &mut self.lanes, now) {
            Some(early) => self.resolve_ticket(ticket, early, now, out),
            None => self.extend_turn(tenant, now),
        }
    }

    /// Applies the result of a ticket. Any thread may call this.
    pub(crate) fn settle_ticket(
        &mut self,
        ticket: TicketId,
        reply: Reply,
        now: Instant,
        out: &mut Effects,
    ) {
        if let Some(Outside { held, since }) = self.in_flight.close_ticket(ticket, &mut self.lanes)
        {
            let took = now.saturating_duration_since(since);
            self.hot_keys.ended(took, now, || held.tag.routing_key(&held.message));
            let tenant = held.tag.tenant().cloned();
            self.resolve_ticket(ticket, (held, reply), now, out);
            if let Some(tenant) = tenant {
                self.end_turn(&tenant, Ended::sole(0, took), now);
            }
        } else if !self.in_flight.keep_early(ticket, reply) {
            self.stats.stale += 1;
        }
    }

    fn resolve_ticket(
        &mut self,
        ticket: TicketId,
        (mut held, reply): (Held, Reply),
        now: Instant,
        out: &mut Effects,
    ) {
        let mut resolution = reply.keep_outputs(&held.message, &held.tag, &held.epoch);
        if resolution.is_failure() {
            history::restore((&held.message, &mut held.tag, &held.epoch), &self.flow, now);
        }
        self.review_ticket(ticket, &mut held, &mut resolution, now);
        self.resolver(now, out).resolve(held, resolution);
    }

    /// Applies the sink's result for a dead letter.
    pub(crate) fn settle_letter(
        &mut self,
        id: LetterId,
        result: Result<(), SourceError>,
        now: Instant,
        out: &mut Effects,
    ) {
        let mut window = self.in_flight.close_letter(id, result).into_iter();
        let mut last = None;
        while let Some((held, letter, result)) = window.next() {
            if let Err(error) = result {
                // The later dead letters of the group are sent again after this dead letter, even
                // if the sink has already stored them.
                for (later, ..) in
                    window.rev().filter(|letter| letter.0.epoch.phase().keeps_unfinished())
                {
                    self.give_back(later);
                }
                return self.resolver(now, out).letter_failed(held, (letter, error));
            }
            let (queue, offset, key) = self.settings.name(&held);
            let attempts = held.attempts();
            let reason = letter.reason.to_string();
            out.events.push(Event::DeadLettered { queue, offset, key, attempts, reason });
            self.stats.dead_lettered += 1;
            finish_one(&held, &mut self.stats, out);
            last = Some(held);
        }
        last.iter().for_each(|held| self.lanes.release(held));
        if last.is_some() && !self.draining {
            self.sync_flow(now);
            self.purge_lanes(now, out);
        }
    }

    /// Puts a returned message in front of all waiting messages of its lane.
    fn give_back(&mut self, held: Held) {
        match self.lanes.blocking(held.lane_name(), &held.tag, held.epoch.number) {
            Some(lane) => self.lanes.unpark(lane, held),
            None => self.intake.push_returned(held),
        }
    }
}
