//! Reports results to flow control before they are settled. Flow control may *excuse* a failure:
//! during an outage, a failure does not count as an attempt.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use keylane_source::{DeadLetterReason, Message};
use smallvec::SmallVec;

use super::resolve::Resolver;
use crate::outcome::TicketId;
use crate::pipeline::flow::KeyHash;
use crate::pipeline::flow::admission::{Flow, Ground};
use crate::pipeline::flow::report::{CallReport, FailedMessage};
use crate::pipeline::shard::fill::admit::ShardFlow;
use crate::pipeline::shard::held::Held;
use crate::pipeline::shard::resolution::{Cause, Refusal, Resolution, Scope};
use crate::pipeline::shard::{Call, Shard, Verdict, Verdicts};
use crate::pipeline::shared::chunk::Tag;
use crate::pipeline::shared::epoch::Epoch;
use crate::pipeline::shared::failure::{Exhaustion, Input, Observation, Reported};

/// When a call started and ended, how long each message took, and whether it has timed out.
#[derive(Clone, Copy)]
struct Timing {
    start: Instant,
    took: Duration,
    is_late: bool,
    now: Instant,
}

/// Which part of a call a report covers. Only the main part represents the call in the consumer's
/// breaker and limits.
#[derive(Clone, Copy)]
enum Part {
    Main { other_successes: usize },
    Other,
}

impl Shard {
    #[inline(never)]
    pub(super) fn review_call(
        &mut self,
        call: &mut Call,
        verdicts: &mut Verdicts,
        since: Instant,
        now: Instant,
    ) {
        // Apply flow control's latest state before reporting the results. If the breaker has
        // opened, the attempts of all lanes are reset. A later reset would miss these messages,
        // because they are not in a lane yet.
        self.sync_flow(now);
        let flow = &mut self.flow;
        let started = verdicts.begun_at.or(call.cut_from).unwrap_or(since);
        flow.count_successes(call, verdicts, started);
        for (index, verdict) in verdicts.all.iter_mut().enumerate() {
            if let Verdict::Final(resolution @ Resolution::Refused(_)) = verdict {
                let epoch = Arc::clone(&call.run(index).epoch);
                let place = (&call.messages[index], &mut call.tags[index], &*epoch);
                flow.judge_rejection(resolution, place, self.settings.has_sink, now);
            }
        }
        let is_idle = flow.shared.is_idle();
        if is_idle && verdicts.all.iter().all(Verdict::is_routine) {
            return;
        }
        if self.settings.per_message {
            flow.report_each(call, verdicts, is_idle, started..now);
        } else {
            flow.report(call, verdicts, (0..call.len(), 1), started..now);
        }
    }

    pub(super) fn review_ticket(
        &mut self,
        ticket: TicketId,
        held: &mut Held,
        resolution: &mut Resolution,
        now: Instant,
    ) {
        self.sync_flow(now);
        let flow = &mut self.flow;
        let place = (&held.message, &mut held.tag, &*held.epoch);
        flow.judge_rejection(resolution, place, self.settings.has_sink, now);
        let started = flow.tickets.remove(&ticket).unwrap_or(now);
        if resolution.is_success() && flow.shared.counts_successes {
            flow.shared.topics.get(held.message.topic()).record_successes(1, started);
            flow.shared.keys.count_successes(flow.shard, 1);
        }
        let key = flow.key(&held.message, &held.tag, &held.epoch);
        let is_late = flow.shared.call_timeout.is_some_and(|timeout| now >= started + timeout);
        let took = now.saturating_duration_since(started);
        if resolution.finishes_message() && flow.shared.is_idle() {
            return;
        }
        if resolution.is_success() && !is_late && !flow.shared.wants_successes() {
            flow.latency.add(took);
            flow.record_tenants_success(std::slice::from_ref(&held.tag), started..now);
            return flow.shared.keys.record_successes([key].into_iter());
        }
        let mut report = CallReport::new(started, took, is_late, &mut flow.latency);
        Reviewed::new(&flow.shared, &mut report, (0, key), &held.message, &held.tag)
            .add(resolution);
        let is_excused = flow.shared.record(&mut report, now);
        observe(report, std::slice::from_mut(&mut held.tag));
        if is_excused && resolution.excuse() {
            held.tag.apply(Input::Outage);
        }
    }
}

impl ShardFlow {
    /// Turns a rejection into a dead letter. If the budget is used up, it stays a failure of the
    /// service.
    fn judge_rejection(
        &self,
        resolution: &mut Resolution,
        place: (&Message, &mut Tag, &Epoch),
        has_sink: bool,
        now: Instant,
    ) {
        let Resolution::Refused(Refusal { error, cause: Cause::Rejected, .. }) = resolution else {
            return;
        };
        // Without a sink, the message is not dead-lettered but counts as a failed attempt, which
        // needs no budget.
        if !has_sink || self.shared.admit_letter(Ground::Rejected, place, now) {
            *resolution = Resolution::DeadLetter(DeadLetterReason::Listener(Arc::clone(error)));
        } else {
            *error = format!("{error} (the dead-letter budget is used up)").into();
        }
    }

    /// Counts a call's successful messages for the consumer and for their topics.
    #[inline]
    pub(in crate::pipeline::shard) fn count_successes(
        &self,
        call: &Call,
        verdicts: &Verdicts,
        started: Instant,
    ) {
        if !self.shared.counts_successes {
            return;
        }
        let has_succeeded =
            |index: &usize| verdicts.all.get(*index).is_none_or(Verdict::is_success);
        let mut total = 0;
        let mut start = 0;
        for run in &call.runs {
            let succeeded = (start..start + run.len).filter(has_succeeded);
            let count = if verdicts.all_done() { run.len } else { succeeded.clone().count() };
            match self.shared.topic_of_queue(&run.epoch) {
                Some(topic) if count > 0 => topic.record_successes(count, started),
                Some(_) => {}
                None => {
                    for index in succeeded {
                        let topic = self.shared.topics.get(call.messages[index].topic());
                        topic.record_successes(1, started);
                    }
                }
            }
            total += count;
            start += run.len;
        }
        self.shared.keys.count_successes(self.shard, total);
    }

    fn key_at(&self, call: &Call, index: usize) -> KeyHash {
        self.key(&call.messages[index], &call.tags[index], &call.run(index).epoch)
    }

    #[inline]
    fn record_tenants_success(&self, tags: &[Tag], Range { start, end: now }: Range<Instant>) {
        let Some(table) = &self.shared.tenants else { return };
        let is_retry = tags.iter().any(|tag| tag.last_error().is_some());
        if let Some(tenant) = tags.first().and_then(Tag::tenant) {
            table.record_success(tenant, is_retry, start, now);
        }
    }

    /// Reports a call of a single-message listener: consecutive successes together, and each other
    /// result alone. Unless flow control was idle, the call has ended with the first such result.
    fn report_each(
        &mut self,
        call: &mut Call,
        verdicts: &mut Verdicts,
        is_idle: bool,
        time: Range<Instant>,
    ) {
        let is_returned = |verdict: &Verdict| matches!(verdict, Verdict::Returned);
        let mut from = 0;
        for index in 0..verdicts.all.len() {
            if verdicts.all[index].is_success() {
                continue;
            }
            if from < index {
                self.report(call, verdicts, (from..index, index - from), time.clone());
            }
            from = index + 1;
            match &verdicts.all[index] {
                verdict if is_idle && verdict.is_routine() => {}
                &Verdict::Deferred(ticket) => {
                    self.tickets.insert(ticket, time.start);
                    if !std::mem::replace(&mut self.has_tickets, true) {
                        self.shared.allow_tickets(time.end);
                    }
                }
                Verdict::Continues | Verdict::Returned if call.len() > 1 => {}
                _ => self.report(call, verdicts, (index..from, 1), time.clone()),
            }
        }
        if from < call.len() {
            self.report(call, verdicts, (from..call.len(), call.len() - from), time);
        }
        if self.view.limits_keys && !verdicts.all_done() {
            // Detect a call that was cut before its current message was delivered, so that the
            // message is returned. In an open epoch, a call of a single message is returned for no
            // other reason.
            let is_unstarted = call.cut_from.is_some() && call.run(0).epoch.is_open();
            let judged = verdicts.all[..call.len()].iter().enumerate();
            for (index, verdict) in judged.skip(usize::from(!is_unstarted)) {
                if is_returned(verdict) {
                    self.shared.keys.return_token(self.key_at(call, index));
                }
            }
        }
    }

    /// Reports this range of a call's messages to flow control. `calls` is the number of listener
    /// invocations that handled them.
    fn report(
        &mut self,
        call: &mut Call,
        verdicts: &mut Verdicts,
        (messages, calls): (Range<usize>, usize),
        Range { start, end: now }: Range<Instant>,
    ) {
        let took = now.saturating_duration_since(start) / u32::try_from(calls).unwrap_or(u32::MAX);
        let verdict = |index| verdicts.all.get(index).unwrap_or(&Verdict::DONE);
        let is_last =
            messages.end == call.len() || matches!(verdict(messages.end), Verdict::Returned);
        let is_late = is_last && call.deadline().is_some_and(|deadline| now >= deadline);
        let results = verdicts.all.get(messages.clone()).unwrap_or_default();
        let has_succeeded = results.iter().all(Verdict::is_success);
        if has_succeeded && !is_late && !call.billing.is_probe && !self.shared.wants_successes() {
            self.latency.add(took);
            if self.shared.tenants.is_some() && verdicts.all_done() {
                // Defer recording the success until the call's end is reported to the tenant table.
                // That report takes the table's lock anyway.
                call.billing.unrecorded_success = Some(start);
            } else {
                self.record_tenants_success(&call.tags[messages.clone()], start..now);
            }
            return self
                .shared
                .keys
                .record_successes(messages.map(|index| self.key_at(call, index)));
        }
        let timing = Timing { start, took, is_late, now };
        if call.billing.is_mixed() && verdicts.whole.is_none() {
            return self.record_mixed(call, verdicts, timing);
        }
        self.record(call, verdicts, messages, Part::Main { other_successes: 0 }, timing);
    }

    /// Records a mixed batch tenant by tenant. One part represents the call in the consumer's
    /// breaker and limits. A part with a success is preferred, then a part with a failure or a
    /// postponement.
    #[cold]
    fn record_mixed(&mut self, call: &mut Call, verdicts: &mut Verdicts, timing: Timing) {
        let verdict = |index| verdicts.all.get(index).unwrap_or(&Verdict::DONE);
        let successes =
            |part: Range<usize>| part.filter(|&index| verdict(index).is_success()).count();
        let is_failure = |index| {
            matches!(
                verdict(index),
                Verdict::Final(Resolution::Failed { .. } | Resolution::Refused(_))
            )
        };
        let is_postponed = |index| {
            matches!(
                verdict(index),
                Verdict::Final(Resolution::Postponed(_) | Resolution::Held(..))
            )
        };
        let mut parts: Vec<_> = call.billing.parts(call.len()).collect();
        parts.sort_by_cached_key(|part| {
            let has = |result: &dyn Fn(usize) -> bool| part.clone().any(result);
            (successes(part.clone()) > 0, has(&is_failure), has(&is_postponed))
        });
        let main = parts.pop().expect("a call has a part");
        let other_successes = parts.iter().cloned().map(successes).sum();
        for messages in parts {
            self.record(call, verdicts, messages, Part::Other, Timing { is_late: false, ..timing });
        }
        self.record(call, verdicts, main, Part::Main { other_successes }, timing);
    }

    /// Records these messages of a call in flow control. If a breaker is open, their failures do
    /// not count as attempts.
    fn record(
        &mut self,
        call: &mut Call,
        verdicts: &mut Verdicts,
        messages: Range<usize>,
        part: Part,
        Timing { start, took, is_late, now }: Timing,
    ) {
        let keys: SmallVec<_, 1> = messages.clone().map(|index| self.key_at(call, index)).collect();
        let mut report = CallReport::new(start, took, is_late, &mut self.latency);
        match part {
            Part::Main { other_successes } => report.other_successes = other_successes,
            Part::Other => report.is_part = true,
        }
        report.error = verdicts.whole.as_ref().map(|(error, _)| Arc::clone(error));
        for (index, key) in messages.clone().zip(keys) {
            let verdict = verdicts.all.get(index).unwrap_or(&Verdict::DONE);
            let message = &call.messages[index];
            let tag = &call.tags[index];
            Reviewed::new(&self.shared, &mut report, (index, key), message, tag)
                .add_verdict(verdict);
        }
        if call.billing.is_mixed() && verdicts.whole.is_some() {
            report.tenant = None; // The retries will show which tenant caused the failure.
        }
        let is_excused = self.shared.record(&mut report, now);
        observe(report, &mut call.tags);
        if is_excused {
            let all = verdicts.all.iter_mut().zip(&mut call.tags).skip(messages.start);
            for (verdict, tag) in all.take(messages.len()) {
                if verdict.excuse() {
                    tag.apply(Input::Outage);
                }
            }
        }
    }
}

/// A message whose result is being added to the report of its call.
struct Reviewed<'a> {
    flow: &'a Flow,
    report: &'a mut CallReport,
    index: usize,
    key: KeyHash,
    message: &'a Message,
    tag: &'a Tag,
}

impl<'a> Reviewed<'a> {
    fn new(
        flow: &'a Flow,
        report: &'a mut CallReport,
        (index, key): (usize, KeyHash),
        message: &'a Message,
        tag: &'a Tag,
    ) -> Self {
        report.tenant = report.tenant.take().or_else(|| tag.tenant().cloned());
        report.has_untried |= tag.last_error().is_none() && tag.postponed_at().is_none();
        report.was_suspect |= tag.failure().suspicion().is_suspect;
        Self { flow, report, index, key, message, tag }
    }

    fn add_verdict(mut self, verdict: &Verdict) {
        match verdict {
            Verdict::Final(resolution) => self.add(resolution),
            Verdict::Keep | Verdict::Commit => self.add(&Resolution::Done),
            Verdict::Suspended { .. } => self.add_failure(Reported::Suspended, false),
            Verdict::Rollback(_) => {
                self.report.succeeded.clear();
                self.report.is_postponed = true;
            }
            Verdict::Deferred(_) | Verdict::Continues | Verdict::Returned | Verdict::Split => {}
        }
    }

    fn add(mut self, resolution: &Resolution) {
        let tag = self.tag;
        match resolution {
            Resolution::Done => {
                self.report.succeeded.push(self.key);
                self.report.is_retry |= tag.last_error().is_some();
            }
            Resolution::Failed { error, requested_delay, .. } => {
                let reported =
                    requested_delay.map_or(Reported::Failed, |_| Reported::FailedWithDelay);
                self.add_failure(reported, true);
                self.report.error = Some(Arc::clone(error));
            }
            Resolution::Refused(refusal) => {
                self.report.is_unavailable |= matches!(refusal.cause, Cause::Unavailable { .. });
                self.add_failure(Reported::Failed, false);
                self.report.error = Some(Arc::clone(&refusal.error));
            }
            // A malformed message is counted later, once the dead-letter budget has admitted it.
            Resolution::DeadLetter(_) => self.report.dead_letters.push(self.key),
            Resolution::Held(Scope::Unknown, delay) => {
                self.report.is_postponed = true;
                self.report.is_throttled = true;
                // Only a message's first throttling suggests that other keys are throttled too.
                // Ignore a message that has failed or been throttled before.
                let is_first = tag.last_error().is_none() && !tag.failure().is_throttled();
                self.report.throttled_for =
                    self.report.throttled_for.max(is_first.then_some(*delay));
            }
            Resolution::Postponed(_) | Resolution::Held(..) => self.report.is_postponed = true,
            _ => {}
        }
    }

    fn add_failure(&mut self, reported: Reported, is_attempt: bool) {
        let is_refund_due = is_attempt && self.flow.is_refund_due(self.tag);
        let observation = Observation::new(reported, self.tag.failure().suspicion(), is_refund_due);
        let topic = self.flow.topics.get(self.message.topic());
        self.report.failed.push(FailedMessage {
            index: self.index,
            key: self.key,
            lane: self.flow.keys.hash((self.key, self.message.queue()), None),
            is_attempt,
            topic,
            observation,
        });
    }
}

/// Applies what flow control has found out about a call's failed messages.
fn observe(report: CallReport, tags: &mut [Tag]) {
    for FailedMessage { index, observation, .. } in report.failed {
        tags[index].apply(Input::Observed(observation));
    }
}

impl Resolver<'_> {
    /// Decides whether the failure policy applies to a message that has exhausted its retries.
    pub(super) fn review_exhausted(&mut self, held: &mut Held, error: &Arc<str>) -> Exhaustion {
        let flow = self.flow;
        let key = flow.key(&held.message, &held.tag, &held.epoch);
        let place = (&held.message, &mut held.tag, &*held.epoch);
        let exhaustion = flow.shared.judge(key, place, &flow.view, self.now);
        held.tag.apply(Input::Judged(exhaustion, error));
        exhaustion
    }
}
