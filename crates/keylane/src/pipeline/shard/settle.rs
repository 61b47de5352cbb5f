//! What becomes of messages after a call, a ticket or a dead letter.

use std::sync::Arc;
use std::time::{Duration, Instant};

use keylane_source::{DeadLetterReason, SourceError};
use smallvec::SmallVec;

use super::call::Call;
use super::held::Held;
use super::keys::LaneRef;
use super::lane::{LaneState, Letter};
use super::verdict::{Verdict, Verdicts};
use super::{Awaited, AwaitedId, Running, Shard};
use crate::config::{Exhausted, Refused};
use crate::observer::Event;
use crate::outcome::TicketId;
use crate::pipeline::shard::retry::Retry;
use crate::pipeline::shared::chunk::{LaneId, Run};
use crate::pipeline::shared::effects::{Effects, LetterId};
use crate::pipeline::shared::epoch::{Epoch, Phase};
use crate::pipeline::shared::page::Finished;
use crate::report::ShownKey;

/// A failed attempt.
pub(super) struct Failure {
    pub(super) error: Arc<str>,
    pub(super) asked: Option<Duration>,
    pub(super) panicked: bool,
}

impl Shard {
    /// A call that [`next_call`](Self::next_call) began has returned.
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
        self.latest.take_if(|latest| *latest == call.place);
        let Running { since, keys, .. } = self.running.remove(call.place);
        let call = Arc::get_mut(call).expect("the shard has given its share back");
        // Before the verdicts, which may hold a key again.
        keys.iter().for_each(|&key| self.lanes.free_key(key));
        self.measure(call, verdicts, since, now);
        if self.flow.is_some() {
            self.review_call(call, verdicts, since, now);
        }
        if let Some((error, panicked)) = verdicts.whole.take() {
            let (shard, messages) = (self.settings.index, call.len());
            self.stats.panicked(panicked);
            out.events.push(Event::BatchFailed {
                shard,
                messages,
                error: error.to_string(),
                panicked,
            });
        }
        if verdicts.all_done() {
            self.finish_all(call, out);
        } else {
            self.settle_each(call, verdicts, now, out);
        }
        for &lane in &call.lanes {
            self.lanes.settled(lane);
        }
        if !self.early.is_empty() && self.going_on.is_none() {
            // A ticket of this call that was settled, and that the call did not return.
            let before = self.early.len();
            self.early.retain(|ticket, _| ticket.call != call.number);
            self.stats.stale += (before - self.early.len()) as u64;
        }
        call.clear();
        verdicts.clear();
    }

    /// Records a call that has left `running`.
    pub(super) fn measure(
        &mut self,
        call: &Call,
        verdicts: &Verdicts,
        since: Instant,
        now: Instant,
    ) {
        let took =
            now.saturating_duration_since(verdicts.begun_at.map_or(since, |at| at.max(since)));
        self.stats.delivered += call.delivered();
        self.stats.ended(took);
        let shares_calls = self.settings.has_futures && self.settings.per_message;
        if shares_calls && (verdicts.has_waited || !verdicts.all_done()) {
            self.pace.note_interruption();
        } else {
            self.pace.note(call.len(), took);
        }
        self.note_streak(call);
        self.hot_keys.note_concurrency(self.running.len() + self.awaited.len() + 1);
        self.hot_keys.ended(took, now, || call.any_key());
    }

    pub(super) fn finish_all(&mut self, call: &Call, out: &mut Effects) {
        let (messages, tags) = (&call.messages[..], &call.tags[..]);
        let mut index = 0;
        for run in &call.runs {
            let mut finished = open_bits(&run.epoch);
            let (n, mut bytes) = (run.len as u64, 0);
            for _ in 0..run.len {
                finished.iter_mut().for_each(|it| it.add(&run.page, tags[index].bit()));
                bytes += messages[index].size() as u64;
                index += 1;
            }
            self.finish_run(run, finished, n, bytes, out);
        }
        self.stats.succeeded += call.len() as u64;
    }

    /// Publishes what a run's messages have come to: bits first, then the budget.
    fn finish_run(
        &mut self,
        run: &Run,
        finished: Option<Finished>,
        n: u64,
        bytes: u64,
        out: &mut Effects,
    ) {
        if n == 0 {
            return;
        }
        let Some(mut finished) = finished else { return self.note_stale(&run.epoch, n, out) };
        finished.flush(&run.page);
        out.finished += n;
        if run.epoch.finish(n, bytes) {
            out.progressed.push(run.epoch.slot);
        }
    }

    fn note_stale(&mut self, epoch: &Epoch, messages: u64, out: &mut Effects) {
        self.stats.stale += messages;
        out.stale.push((epoch.queue, messages));
    }

    fn settle_each(
        &mut self,
        call: &mut Call,
        verdicts: &mut Verdicts,
        now: Instant,
        out: &mut Effects,
    ) {
        let mut index = 0;
        let mut returned = Vec::new();
        for run in std::mem::take(&mut call.runs) {
            let mut finished = open_bits(&run.epoch);
            let (mut n, mut bytes) = (0, 0);
            for _ in 0..run.len {
                let verdict = verdicts.take(index);
                let message = &call.messages[index];
                let tag = &mut call.tags[index];
                match verdict {
                    Verdict::Done => self.stats.succeeded += 1,
                    Verdict::Skip(reason) => {
                        let mut held = Held::peek(message, tag, &run);
                        held.tag.count_attempt();
                        self.skipped(&held, reason, out);
                    }
                    unfinished => {
                        let mut held = Held::new(message, tag.take(), &run);
                        match unfinished {
                            Verdict::Returned { alone } => {
                                held.alone = alone;
                                returned.push(held);
                            }
                            Verdict::FailedToo => {
                                held.tag.count_attempt();
                                self.stats.failed += 1;
                                returned.push(held);
                            }
                            Verdict::GoesOn => self.go_on(held, call.number, now),
                            unfinished => self.hold(held, unfinished, &mut call.lanes, now, out),
                        }
                        index += 1;
                        continue;
                    }
                }
                finished.iter_mut().for_each(|it| it.add(&run.page, tag.bit()));
                n += 1;
                bytes += message.size() as u64;
                index += 1;
            }
            self.finish_run(&run, finished, n, bytes, out);
        }
        // From the newest to the oldest, each in front of the one before: what a call gives back is
        // older than all that waits.
        for held in returned.into_iter().rev() {
            self.take_back(held);
        }
    }

    fn take_back(&mut self, held: Held) {
        if held.epoch.phase() != Phase::Open {
            return;
        }
        match self.lanes.blocking(held.tag.lane_name(&held.message, &held.epoch), held.epoch.number)
        {
            Some(lane) => self.lanes.unpark(lane, held),
            None => self.front.push_front(held),
        }
    }

    /// A message of a call that is not finished.
    fn hold(
        &mut self,
        held: Held,
        verdict: Verdict,
        in_call: &mut SmallVec<[LaneRef; 1]>,
        now: Instant,
        out: &mut Effects,
    ) {
        let id = held.tag.lane(&held.message, &held.epoch);
        if let Verdict::Deferred(ticket) = verdict {
            return self.defer(ticket, id, held, now, out);
        }
        if let Verdict::Stop(reason) = verdict {
            return self.stop(id, held, reason, out);
        }
        let phase = held.epoch.phase();
        match verdict {
            Verdict::Keep | Verdict::Commit if phase == Phase::Fenced => {
                self.note_stale(&held.epoch, 1, out);
            }
            // A queue that is being taken away waits for its call, and what that commits counts.
            Verdict::Keep => {
                self.lanes.entry(&id).kept.push(held);
                mark(in_call, self.lanes.open(&id));
            }
            Verdict::Commit => {
                let kept = std::mem::take(&mut self.lanes.entry(&id).kept);
                self.stats.succeeded += kept.len() as u64 + 1;
                kept.into_iter().chain([held]).for_each(|held| self.finish_one(&held, out));
                mark(in_call, self.lanes.open(&id));
            }
            Verdict::Cancelled { error, panicked } => {
                self.redeliver(&id, held, &error, panicked, out)
            }
            // Its queue has ended: it stays unfinished, and comes again elsewhere.
            _ if phase != Phase::Open => {}
            Verdict::Rollback(_) if self.draining => self.stop_lane(&id, held),
            Verdict::Rollback(delay) => {
                let lane = self.lanes.entry(&id);
                let mut all: Vec<Held> = lane.kept.drain(..).chain([held]).collect();
                let mut first = all.remove(0);
                first.tag.note_postponement(now);
                all.into_iter().rev().for_each(|held| lane.rest.push_front(held));
                self.lanes.hold_until(&id, first, now + delay, None);
            }
            verdict => self.resolve(id, held, verdict, now, out),
        }
    }

    fn defer(&mut self, ticket: TicketId, id: LaneId, held: Held, now: Instant, out: &mut Effects) {
        if held.epoch.phase() == Phase::Open {
            self.lanes.entry(&id).state = LaneState::Outside;
        }
        match self.early.remove(&ticket) {
            Some(verdict) => self.settle_outside(ticket, id, held, verdict, now, out),
            None => {
                let key = self.lanes.hold_key(id.name.borrowed(), None);
                let awaited = Awaited { lane: id, held, since: now, key, letter: None };
                self.awaited.insert(AwaitedId::Ticket(ticket), awaited);
            }
        }
    }

    /// A ticket was settled, by whichever thread.
    pub(crate) fn settle_ticket(
        &mut self,
        ticket: TicketId,
        verdict: Verdict,
        now: Instant,
        out: &mut Effects,
    ) {
        if let Some(Awaited { lane, held, since, key, .. }) =
            self.awaited.remove(&AwaitedId::Ticket(ticket))
        {
            key.into_iter().for_each(|key| self.lanes.free_key(key));
            let took = now.saturating_duration_since(since);
            self.hot_keys.ended(took, now, || held.tag.routing_key(&held.message));
            self.settle_outside(ticket, lane, held, verdict, now, out);
        } else if self.running.iter().any(|(_, running)| running.call.number == ticket.call) {
            self.early.insert(ticket, verdict);
        } else {
            self.stats.stale += 1;
        }
    }

    fn settle_outside(
        &mut self,
        ticket: TicketId,
        lane: LaneId,
        mut held: Held,
        verdict: Verdict,
        now: Instant,
        out: &mut Effects,
    ) {
        let mut verdict = verdict.keep_outputs(&held.message, &held.tag, &held.epoch);
        self.review_ticket(ticket, &mut held, &mut verdict, now);
        self.resolve(lane, held, verdict, now, out);
    }

    /// The dead-letter sink has reported.
    pub(crate) fn settle_letter(
        &mut self,
        id: LetterId,
        result: Result<(), SourceError>,
        now: Instant,
        out: &mut Effects,
    ) {
        let Some(awaited) = self.awaited.remove(&AwaitedId::Letter(id)) else { return };
        let Awaited { lane, held, letter: Some(mut letter), .. } = awaited else { return };
        let (queue, offset) = (held.epoch.queue, held.message.offset());
        let key = self.shown_key(&held);
        match result {
            Ok(()) => {
                let (attempts, reason) = (held.attempts(), letter.reason.to_string());
                out.events.push(Event::DeadLettered { queue, offset, key, attempts, reason });
                self.stats.dead_lettered += 1;
                self.finish_one(&held, out);
                self.release(&lane);
                if !self.draining {
                    self.purge_lanes(now, out);
                }
            }
            Err(error) if error.is_fatal() => {
                let text = error.to_string();
                let again_in = None;
                out.events.push(Event::DeadLetterFailed { queue, offset, key, error, again_in });
                self.refused(lane, held, &text, out);
            }
            Err(error) => {
                letter.failures = letter.failures.saturating_add(1);
                letter.error = Some(error.to_string());
                let delay = self.settings.failure.delay(letter.failures, &mut self.random);
                let again_in = Some(delay);
                out.events.push(Event::DeadLetterFailed { queue, offset, key, error, again_in });
                match held.epoch.phase() {
                    Phase::Open if self.draining => self.stop_lane(&lane, held),
                    Phase::Open => {
                        self.lanes.hold_until(&lane, held, now + delay, Some(letter));
                    }
                    _ => {} // Its lane went with the epoch.
                }
            }
        }
    }

    /// The sink will never store this message's letter.
    fn refused(&mut self, id: LaneId, mut held: Held, error: &str, out: &mut Effects) {
        let reason = format!("the dead-letter sink refused it: {error}");
        match self.settings.refused {
            // It does not count as finished, and is redelivered.
            Refused::Skip if held.epoch.phase() == Phase::Fenced => {}
            Refused::Skip => {
                self.skipped(&held, reason, out);
                self.finish_one(&held, out);
                self.release(&id);
            }
            Refused::Stop => self.stop(id, held, reason, out),
            Refused::Hold if held.epoch.phase() != Phase::Open => {}
            Refused::Hold if self.draining => self.stop_lane(&id, held),
            Refused::Hold => {
                held.tag.note_error(reason.into());
                let lane = self.lanes.entry(&id);
                (lane.head, lane.state) = (Some(Box::new(held)), LaneState::Refused);
            }
        }
    }

    /// Carries out a verdict over a message that holds its lane.
    fn resolve(
        &mut self,
        id: LaneId,
        mut held: Held,
        verdict: Verdict,
        now: Instant,
        out: &mut Effects,
    ) {
        match verdict {
            Verdict::Done => {
                self.stats.succeeded += 1;
                self.finish_one(&held, out);
                self.release(&id);
            }
            Verdict::Skip(reason) => {
                held.tag.count_attempt();
                self.skipped(&held, reason, out);
                self.finish_one(&held, out);
                self.release(&id);
            }
            Verdict::Failed { error, asked, panicked } => {
                self.fail(id, held, Failure { error, asked, panicked }, now, out);
            }
            Verdict::Cancelled { error, panicked } => {
                self.redeliver(&id, held, &error, panicked, out)
            }
            Verdict::Excused { error, asked, panicked } => {
                self.retry_excused(&id, held, Failure { error, asked, panicked }, now, out);
            }
            Verdict::Postponed(delay) => self.postpone(&id, held, delay, now, out),
            Verdict::DeadLetter(reason) => {
                if self.settings.has_sink {
                    held.tag.count_attempt(); // The one that said so.
                }
                self.give_up(id, held, reason, now, out);
            }
            Verdict::Stop(reason) => self.stop(id, held, reason, out),
            Verdict::DoneWith(_)
            | Verdict::Deferred(_)
            | Verdict::GoesOn
            | Verdict::Returned { .. }
            | Verdict::FailedToo
            | Verdict::Keep
            | Verdict::Commit
            | Verdict::Rollback(_) => unreachable!("only of messages in a call"),
        }
    }

    /// Returns a cancelled message to its lane.
    fn redeliver(
        &mut self,
        id: &LaneId,
        held: Held,
        error: &str,
        panicked: bool,
        out: &mut Effects,
    ) {
        self.stats.panicked(panicked);
        let (queue, offset, key) = (held.epoch.queue, held.message.offset(), self.shown_key(&held));
        out.events.push(Event::Cancelled { queue, offset, key, error: error.to_owned(), panicked });
        if held.epoch.phase() == Phase::Open {
            self.lanes.entry(id).head = Some(Box::new(held));
            self.release(id);
        }
    }

    /// Counts a failed attempt, and decides what follows.
    pub(super) fn fail(
        &mut self,
        id: LaneId,
        mut held: Held,
        failure: Failure,
        now: Instant,
        out: &mut Effects,
    ) {
        let Failure { error, asked, panicked } = failure;
        held.tag.count_attempt();
        held.alone = false;
        held.tag.note_error(Arc::clone(&error));
        self.stats.failed += 1;
        self.stats.panicked(panicked);
        let failing_for = now.saturating_duration_since(held.tag.failing_since(now));
        let attempts = held.attempts();
        let next = self.settings.failure.next(attempts, failing_for, asked, &mut self.random);
        let next = if held.tag.blame().is_exhausted { Retry::Exhausted } else { next };
        let ends = self.draining || held.epoch.phase() != Phase::Open;
        let again_in = match next {
            Retry::Again(delay) if !ends => Some(delay),
            Retry::Again(_) | Retry::Exhausted => None,
        };
        out.events.push(Event::Failed {
            queue: held.epoch.queue,
            offset: held.message.offset(),
            key: self.shown_key(&held),
            shard: self.settings.index,
            attempts: held.attempts(),
            error: error.to_string(),
            panicked,
            again_in,
        });
        match again_in {
            _ if held.epoch.phase() != Phase::Open => {}
            None if matches!(next, Retry::Again(_)) => self.stop_lane(&id, held),
            Some(delay) => self.lanes.hold_until(&id, held, now + delay, None),
            None => self.exhaust(id, held, error, now, out),
        }
    }

    /// A message has been tried as often as it may.
    pub(super) fn exhaust(
        &mut self,
        id: LaneId,
        held: Held,
        error: Arc<str>,
        now: Instant,
        out: &mut Effects,
    ) {
        let Some(held) = self.confirm_exhausted(&id, held, now) else { return };
        match self.settings.failure.exhausted {
            Exhausted::DeadLetter => {
                let reason = DeadLetterReason::AttemptsExhausted(error);
                self.give_up(id, held, reason, now, out);
            }
            Exhausted::Skip => {
                self.skipped(&held, format!("attempts exhausted, last error: {error}"), out);
                self.finish_one(&held, out);
                self.release(&id);
            }
            Exhausted::Stop => {
                self.stop(id, held, format!("attempts exhausted, last error: {error}"), out);
            }
        }
    }

    pub(super) fn give_up(
        &mut self,
        id: LaneId,
        held: Held,
        reason: DeadLetterReason,
        now: Instant,
        out: &mut Effects,
    ) {
        if !self.settings.has_sink {
            let error = format!("{reason}, but there is no dead-letter sink").into();
            // The policy cannot ask for a sink that is not there, so this cannot come back here.
            return self.fail(id, held, Failure { error, asked: None, panicked: false }, now, out);
        }
        if held.epoch.phase() == Phase::Open {
            self.send_letter(id, held, Letter { reason, failures: 0, error: None }, now, out);
        }
    }

    fn stop(&mut self, id: LaneId, held: Held, reason: String, out: &mut Effects) {
        let (queue, offset) = (held.epoch.queue, held.message.offset());
        let key = self.shown_key(&held);
        out.stop = Some(format!("{queue} offset {offset}, key {key}: {reason}"));
        if held.epoch.phase() != Phase::Open {
            return;
        }
        let lane = self.lanes.entry(&id);
        lane.head = Some(Box::new(held));
        lane.state = LaneState::Stopped;
    }

    /// Nothing of this lane is called any more: a message of it was dropped.
    pub(super) fn stop_lane(&mut self, id: &LaneId, held: Held) {
        let lane = self.lanes.entry(id);
        lane.rest.discard(held);
        lane.state = LaneState::Stopped;
    }

    /// The lane's head is finished: the others may follow.
    pub(super) fn release(&mut self, id: &LaneId) {
        let Some(at) = self.lanes.find(id) else { return };
        if let Some(lane) = self.lanes.get_mut(at) {
            lane.state = LaneState::Running;
            self.lanes.settled(at);
        }
    }

    pub(super) fn finish_one(&mut self, held: &Held, out: &mut Effects) {
        let mut finished = open_bits(&held.epoch);
        finished.iter_mut().for_each(|it| it.add(&held.page, held.tag.bit()));
        let run = Run { epoch: Arc::clone(&held.epoch), page: Arc::clone(&held.page), len: 1 };
        self.finish_run(&run, finished, 1, held.message.size() as u64, out);
    }

    pub(super) fn skipped(&mut self, held: &Held, reason: String, out: &mut Effects) {
        self.stats.skipped += 1;
        out.events.push(Event::Skipped {
            queue: held.epoch.queue,
            offset: held.message.offset(),
            key: self.shown_key(held),
            attempts: held.attempts(),
            reason,
        });
    }

    pub(super) fn shown_key(&self, held: &Held) -> ShownKey {
        ShownKey::new(held.message.key_bytes(), self.settings.hide_keys)
    }
}

/// `None` for a fenced epoch, of which no bit may be set.
fn open_bits(epoch: &Epoch) -> Option<Finished> {
    (epoch.phase() != Phase::Fenced).then(Finished::default)
}

/// Adds a lane to those that have messages in a call.
fn mark(in_call: &mut SmallVec<[LaneRef; 1]>, lane: LaneRef) {
    if !in_call.contains(&lane) {
        in_call.push(lane);
    }
}
