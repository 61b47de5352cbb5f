//! Passes a queue's *outputs*, the messages that its listener has produced, to the source.
//!
//! With transactions, they go with the commit that covers their message. Otherwise they are sent in
//! batches, and commits wait for them: see [`Sending`](crate::pipeline::pull::commit::Sending).

use std::time::{Duration, Instant};

use keylane_source::{OutputBatch, Unsent};

use super::{Queue, Reading, State};
use crate::health::{Problem, ProblemKind};
use crate::observer::Event;
use crate::pipeline::pull::commit::{DeferredCommit, Next};
use crate::pipeline::pull::context::StepContext;
use crate::pipeline::shared::epoch::Epoch;
use crate::pipeline::shared::outputs::Buffer;

impl Queue {
    /// Returns when the queue's lock or lease expires, if it has one.
    pub(super) fn owned_until(&self) -> Option<Instant> {
        self.lock.held_until().or(self.lease.until())
    }

    /// Starts to store the waiting outputs, ahead of the periodic commit.
    pub(in crate::pipeline) fn flush_outputs(&mut self, cx: &mut StepContext<'_>) {
        if self.state.sending_epoch().is_some() {
            self.send_outputs(cx);
        } else if self.reading().is_some_and(|reading| reading.epoch.outputs.has_waiting()) {
            self.commit(cx);
        }
    }

    /// Sends all waiting outputs as one batch, if the source has no transactions and this member
    /// still owns the queue.
    pub(super) fn send_outputs(&mut self, cx: &mut StepContext<'_>) {
        let Some(epoch) = self.state.sending_epoch() else { return };
        let deadline = self.owned_until();
        let is_owned = !epoch.phase().is_expired() && deadline.is_none_or(|until| cx.now < until);
        if !is_owned || !self.commits.sending().may_send(cx.now) || !epoch.outputs.has_waiting() {
            return;
        }
        let Some(sink) = cx.source.output_sink() else { return };
        let outputs = epoch.outputs.buffer().map(|mut buffer| buffer.send()).unwrap_or_default();
        sink.send(OutputBatch::new(self.id, outputs, deadline));
        self.commits.sending_mut().record_sent(cx.now);
    }

    /// Returns the commit to send now. Without transactions, a commit is deferred until the outputs
    /// of its messages are stored.
    pub(super) fn next_commit(&mut self, cx: &mut StepContext<'_>) -> Option<Next> {
        let deferred = match self.commits.sending_mut().take_deferred() {
            Some(deferred) => deferred,
            None => {
                // Choose first: a message's outputs are buffered before it counts as finished.
                let next = self.choose_commit(cx)?;
                let Some(result) = self.state.newest_unsent() else { return Some(next) };
                self.send_outputs(cx);
                DeferredCommit { next, result }
            }
        };
        if self.state.sending_epoch()?.outputs.buffer()?.has_stored(deferred.result) {
            self.may_need_commit = true; // Further messages may have finished meanwhile.
            return Some(deferred.next);
        }
        self.commits.sending_mut().defer(deferred);
        None
    }

    /// Returns whether outputs without a transaction wait, or are in flight.
    pub(super) fn has_unsent_outputs(&self) -> bool {
        self.commits.sending().is_in_flight() || self.state.newest_unsent().is_some()
    }

    /// Handles the result of the batch in flight. What follows from it is left to
    /// [`continue_sending`](Self::continue_sending), because the same poll may report that the
    /// queue is lost.
    pub(in crate::pipeline) fn handle_send_result(
        &mut self,
        result: Result<(), Unsent>,
        cx: &mut StepContext<'_>,
    ) {
        let unsent = result.err();
        self.commits.sending_mut().handle_result(unsent.as_ref(), cx.now, &mut cx.numbers.random);
        self.lock.release_if_committed(&self.commits, cx);
        let Some(Unsent { outputs, error, .. }) = unsent else {
            return self.state.update_outputs(cx, |buffer| buffer.on_send_result(Vec::new()));
        };
        self.state.update_outputs(cx, |buffer| buffer.on_send_result(outputs));
        cx.report(Event::QueueTrouble { queue: self.id, error });
        // The broker has rejected an output whose message already counts as finished. The message
        // has to be redelivered before it can fail, so restart from the committed offset.
        let is_reading = matches!(self.state, State::Reading(_)) && self.revocation.is_none();
        let has_rejected =
            self.reading().is_some_and(|reading| reading.epoch.outputs.has_rejected());
        if is_reading && has_rejected && !cx.is_stopping {
            self.redeliver_rejected(cx);
        }
    }

    /// Restarts at the committed offset, because the broker has rejected a finished message's output.
    pub(super) fn redeliver_rejected(&mut self, cx: &mut StepContext<'_>) {
        if let Some(to) = self.reading().and_then(|reading| reading.restart.as_ref()?.seek) {
            log::error!(
                target: "keylane",
                "{}: the seek to {to:?} is cancelled, because an earlier output was rejected; repeat it",
                self.id
            );
        }
        self.fence(cx);
        self.restart_from_commit(cx);
    }

    /// Repeats a failed batch, or sends the deferred commit, when that is due.
    pub(super) fn continue_sending(&mut self, cx: &mut StepContext<'_>) {
        if !self.commits.sending_mut().take_due(cx.now) {
            return;
        }
        if self.commits.sending().has_deferred() {
            self.commit(cx);
        } else {
            self.send_outputs(cx);
        }
    }
}

impl State {
    /// Returns whether [`flush_outputs`](Queue::flush_outputs) may have something to do.
    pub(in crate::pipeline) fn needs_flush(&self) -> bool {
        self.reading().is_some_and(|reading| reading.epoch.outputs.needs_flush())
    }

    /// Returns the current epoch, unless its outputs are transactional.
    fn sending_epoch(&self) -> Option<&Epoch> {
        let epoch = &*self.reading()?.epoch;
        (!epoch.outputs.is_transactional()).then_some(epoch)
    }

    fn newest_unsent(&self) -> Option<u64> {
        self.sending_epoch()?.outputs.buffer()?.newest_unstored()
    }

    /// Applies the result of a batch or a transaction, and requests a flush for the outputs that
    /// have had to wait for it. The result may belong to the previous epoch, whose outputs this one
    /// has taken over.
    pub(super) fn update_outputs(
        &mut self,
        cx: &mut StepContext<'_>,
        apply: impl FnOnce(&mut Buffer),
    ) {
        let epoch = self.reading().map(|reading| &*reading.epoch).or(self.suspended_epoch());
        let Some(outputs) = epoch.map(|epoch| &epoch.outputs) else { return };
        if let Some(mut buffer) = outputs.buffer() {
            apply(&mut buffer);
        }
        if outputs.needs_flush() && outputs.has_waiting() {
            cx.shared.signals.request_flush();
        }
        self.count_outputs(cx);
    }

    /// Counts the outputs that are not stored yet against the byte budget.
    pub(super) fn count_outputs(&mut self, cx: &mut StepContext<'_>) {
        if !self.has_budget() {
            return;
        }
        let Some(reading) = self.reading_mut() else { return };
        cx.backpressure.count_outputs(&mut reading.account, reading.epoch.outputs.bytes());
    }

    /// Copies the outputs that have waited since the last call out of their fetch buffers.
    pub(in crate::pipeline) fn detach_old_outputs(&self) {
        if let Some(mut buffer) = self.reading().and_then(|reading| reading.epoch.outputs.buffer())
        {
            buffer.detach_old();
        }
    }
}

impl Reading {
    /// Returns a health problem if outputs cannot be written because the commit metadata has no
    /// room to cover their messages. The outputs must have waited for at least the `after`
    /// duration.
    pub(super) fn output_problem(&self, now: Instant, after: Duration) -> Option<Problem> {
        let (messages, since) = self.epoch.outputs.buffer()?.withheld()?;
        let lasting = now.saturating_duration_since(since);
        if lasting < after {
            return None;
        }
        let what = format!(
            "{}: the outputs of {messages} finished messages wait, because the commit metadata has no \
             room for all unfinished keys before them (unblock or dead-letter those, or \
             raise `metadata_max` and the broker's `offset.metadata.max.bytes`)",
            self.epoch.queue
        );
        Some(Problem::new(ProblemKind::Standstill, Some(self.epoch.queue), what).lasting(lasting))
    }
}
