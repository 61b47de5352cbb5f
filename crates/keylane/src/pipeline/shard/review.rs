//! Reports results to flow control before they are settled, and retries the messages that use no
//! attempt: those that an outage excuses, and those that the listener postpones.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::held::Held;
use super::lane::LaneState;
use super::settle::Failure;
use super::{Call, Shard, Verdict, Verdicts};
use crate::observer::Event;
use crate::outcome::TicketId;
use crate::pipeline::flow::KeyHash;
use crate::pipeline::flow::admission::CallReport;
use crate::pipeline::flow::breaker::Exhaustion;
use crate::pipeline::shared::chunk::{Blame, LaneId, Route, Tag};
use crate::pipeline::shared::effects::Effects;
use crate::pipeline::shared::epoch::Phase;
use crate::time::LONGEST;

/// Keeps a listener that always postpones from spinning.
const POSTPONE_MIN: Duration = Duration::from_millis(1);

impl Shard {
    /// Reports a call, and excuses its failures if there is an outage.
    #[cold]
    pub(super) fn review_call(
        &mut self,
        call: &mut Call,
        verdicts: &mut Verdicts,
        since: Instant,
        now: Instant,
    ) {
        // Not afterwards: an opening in between would miss these messages, which are in no lane yet.
        self.sync_flow(now);
        let Some(flow) = &mut self.flow else { return };
        let started = verdicts.begun_at.map_or(since, |at| at.max(since));
        if let [Verdict::Deferred(ticket)] = verdicts.all[..] {
            flow.tickets.insert(ticket, started);
            if !std::mem::replace(&mut flow.has_tickets, true) {
                flow.shared.allow_tickets(now);
            }
            return;
        }
        let error = verdicts.whole.as_ref().map(|(error, _)| Arc::clone(error));
        let mut report = CallReport { error, ..CallReport::default() };
        let epochs = call.runs.iter().flat_map(|run| std::iter::repeat_n(&run.epoch, run.len));
        for (index, (tag, epoch)) in call.tags.iter_mut().zip(epochs).enumerate() {
            let key = flow.key(&call.messages[index], tag, epoch);
            add(&mut report, key, tag, verdicts.all.get(index).unwrap_or(&Verdict::Done));
        }
        let is_excused = flow.shared.record(report, started, now);
        share_blame(&mut call.tags, &verdicts.all);
        if is_excused {
            verdicts.all.iter_mut().zip(&mut call.tags).for_each(|(it, tag)| excuse(it, tag));
        }
    }

    /// The same for a ticket.
    pub(super) fn review_ticket(
        &mut self,
        ticket: TicketId,
        held: &mut Held,
        verdict: &mut Verdict,
        now: Instant,
    ) {
        self.sync_flow(now);
        let Some(flow) = &mut self.flow else { return };
        let started = flow.tickets.remove(&ticket).unwrap_or(now);
        let (mut report, key) =
            (CallReport::default(), flow.key(&held.message, &held.tag, &held.epoch));
        add(&mut report, key, &mut held.tag, verdict);
        if flow.shared.record(report, started, now) {
            excuse(verdict, &mut held.tag);
        }
    }

    /// Returns a message that has exhausted its retries, unless an outage may be the cause.
    pub(super) fn confirm_exhausted(
        &mut self,
        id: &LaneId,
        mut held: Held,
        now: Instant,
    ) -> Option<Held> {
        let is_routed = held.tag.route() != Route::Unroutable;
        let Some(flow) = self.flow.as_ref().filter(|_| is_routed) else { return Some(held) };
        let key = flow.key(&held.message, &held.tag, &held.epoch);
        let exhaustion = flow.shared.judge(key, held.tag.blame(), &flow.view, now);
        let blame = held.tag.blame_mut();
        (blame.is_exhausted, blame.keeps_delay) = (exhaustion != Exhaustion::Excused, false);
        match exhaustion {
            Exhaustion::Confirmed => return Some(held),
            Exhaustion::Undecided(delay) => self.requeue(id, held, Some(now + delay)),
            Exhaustion::Excused => {
                held.tag.uncount_attempt();
                held.tag.refund();
                // Not in the call that is being filled, which may predate the opening.
                self.requeue(id, held, Some(now))
            }
        };
        None
    }

    /// Retries a message that failed during an outage. The breaker paces it, so it needs no backoff.
    pub(super) fn retry_excused(
        &mut self,
        id: &LaneId,
        mut held: Held,
        Failure { error, asked, panicked }: Failure,
        now: Instant,
        out: &mut Effects,
    ) {
        self.stats.failed += 1;
        self.stats.panicked(panicked);
        let (queue, offset, key) = (held.epoch.queue, held.message.offset(), self.shown_key(&held));
        out.events.push(Event::Excused { queue, offset, key, error: error.to_string(), panicked });
        held.tag.note_error(error);
        held.tag.blame_mut().is_exhausted = false;
        self.requeue(id, held, asked.map(|delay| now + delay.min(LONGEST)));
    }

    /// Carries out [`Outcome::TryLater`](crate::Outcome::TryLater).
    pub(super) fn postpone(
        &mut self,
        id: &LaneId,
        mut held: Held,
        delay: Duration,
        now: Instant,
        out: &mut Effects,
    ) {
        let delay = delay.clamp(POSTPONE_MIN, LONGEST);
        self.stats.postponed += 1;
        held.tag.note_postponement(now);
        let (queue, offset, key) = (held.epoch.queue, held.message.offset(), self.shown_key(&held));
        out.events.push(Event::Postponed { queue, offset, key, delay });
        if self.requeue(id, held, Some(now + delay)) {
            self.lanes.entry(id).state = LaneState::Postponed(now + delay);
        }
    }

    /// Makes a message the head of its lane. Returns false if its epoch or the consumer is ending.
    fn requeue(&mut self, id: &LaneId, held: Held, due: Option<Instant>) -> bool {
        match due {
            _ if held.epoch.phase() != Phase::Open => return false,
            _ if self.draining => self.stop_lane(id, held),
            Some(due) => self.lanes.hold_until(id, held, due, None),
            None => {
                self.lanes.entry(id).head = Some(Box::new(held));
                self.release(id);
            }
        }
        !self.draining
    }
}

fn add<'a>(report: &mut CallReport<'a>, key: KeyHash, tag: &'a mut Tag, verdict: &Verdict) {
    match verdict {
        Verdict::Done | Verdict::Keep | Verdict::Commit => {
            report.succeeded.push(key);
            report.is_retry |= tag.last_error().is_some();
        }
        Verdict::Failed { error, asked, .. } => {
            let blame = tag.blame_mut();
            blame.keeps_delay = asked.is_some();
            report.failed.push((key, blame));
            report.error = Some(Arc::clone(error));
        }
        Verdict::DeadLetter(_) => report.dead_letters.push(key),
        Verdict::Postponed(_) => report.is_postponed = true,
        Verdict::Rollback(_) => {
            report.succeeded.clear();
            report.is_postponed = true;
        }
        _ => {}
    }
}

/// The messages of a suspended orderly batch have failed with its first one, so the same outage excuses
/// them.
fn share_blame(tags: &mut [Tag], verdicts: &[Verdict]) {
    let [first, rest @ ..] = tags else { return };
    let Blame { first_failure, is_suspect, .. } = first.blame();
    for (tag, verdict) in rest.iter_mut().zip(verdicts.iter().skip(1)) {
        if matches!(verdict, Verdict::FailedToo) {
            let blame = tag.blame_mut();
            (blame.first_failure, blame.is_suspect) = (first_failure, is_suspect);
        }
    }
}

fn excuse(verdict: &mut Verdict, tag: &mut Tag) {
    *verdict = match verdict {
        Verdict::Failed { error, asked, panicked } => {
            Verdict::Excused { error: Arc::clone(error), asked: *asked, panicked: *panicked }
        }
        Verdict::FailedToo | Verdict::Returned { .. } => Verdict::Returned { alone: false },
        _ => return,
    };
    tag.refund();
}
