//! The completion path of a queue: releases the budget of finished messages, sends commits, and
//! handles their results.
//!
//! A commit stores the *watermark*, the offset below which every message is finished. Its metadata
//! can list finished messages above the watermark, which the next owner then skips. With
//! transactions, it also writes the *outputs* (records produced by the listener) of the messages
//! that it covers. [`Commits`](crate::pipeline::pull::commit::Commits) chooses the contents.
//!
//! The metadata can also carry the *crash mark*, in which crash isolation records what it needs to
//! find a message that kills the process.

use keylane_source::{Commit, SourceError};

use super::{Queue, Reading, State};
use crate::observer::Event;
use crate::pipeline::in_memory;
use crate::pipeline::pull::backpressure::Used;
use crate::pipeline::pull::commit::{CommitOutcome, Next};
use crate::pipeline::pull::context::StepContext;
use crate::pipeline::shard::micros;
use crate::pipeline::shared::epoch::Phase;

impl Queue {
    /// Releases the budget of the messages that the shards have finished since the last call.
    /// Commits at once if `commit_count` messages have finished since the last commit.
    pub(in crate::pipeline) fn take_finished(&mut self, cx: &mut StepContext<'_>) {
        let is_read = self.state.has_budget();
        let Some(reading) = self.reading_mut() else { return };
        let (messages, bytes) = reading.epoch.read_finished();
        let finished = messages - reading.accounted.0;
        if is_read {
            let bytes = in_memory(bytes - reading.accounted.1);
            let messages = in_memory(finished);
            cx.backpressure.release(&mut reading.account, Used { messages, bytes });
            cx.count_finished(bytes);
        }
        reading.accounted = (messages, bytes);
        let uncommitted = self.commits.count_finished(finished);
        cx.counters.finished += finished;
        self.may_need_commit = true;
        self.state.count_outputs(cx);
        self.state.publish_lag(&self.end, cx);
        if cx.config.commit_count.is_some_and(|count| uncommitted >= count) {
            self.commit(cx);
        }
    }

    /// Returns whether the queue may have something new to commit, and clears that flag.
    pub(in crate::pipeline) fn take_may_need_commit(&mut self) -> bool {
        std::mem::take(&mut self.may_need_commit)
    }

    /// Commits the watermark and its metadata, unless the broker already has them or another commit
    /// is in flight. A commit that has timed out is failed first.
    pub(in crate::pipeline) fn commit(&mut self, cx: &mut StepContext<'_>) {
        if let Some(commit) = self.commits.committer().timed_out(cx.now) {
            let error = SourceError::retryable("commit timed out after 30s");
            self.handle_commit_result(&commit, Err(error), cx);
        }
        if cx.is_stopping || matches!(self.state, State::Closing(_)) {
            self.commits.begin_final_commit(cx.now);
        }
        self.send_outputs(cx);
        if self.commits.committer().is_in_flight() {
            return;
        }
        let Some(next) = self.next_commit(cx) else { return };
        if let Some(Reading { epoch, tracker: Some(tracker), .. }) = self.state.reading() {
            self.commits.send(next, epoch, tracker, cx);
        }
    }

    /// Chooses a commit for the messages that are finished now.
    pub(super) fn choose_commit(&mut self, cx: &mut StepContext<'_>) -> Option<Next> {
        let room = self.metadata_room(cx);
        let config = cx.config;
        let bytes_max =
            cx.source.transactions().map(|transactions| transactions.commit_bytes_max());
        let mut next =
            self.state.reading_mut()?.with_snapshot(cx.shards, cx.is_stopping, |snapshot| {
                self.commits.choose_next(snapshot, room, bytes_max, config)
            })?;
        // Add the crash mark, if crash isolation is on.
        next.choice.text = self.crashes.with_mark(next.choice.text, self.metadata_max(cx), cx);
        Some(next)
    }

    /// Handles the broker's response to a commit.
    pub(in crate::pipeline) fn handle_commit_result(
        &mut self,
        commit: &Commit,
        result: Result<(), SourceError>,
        cx: &mut StepContext<'_>,
    ) {
        let error = result.as_ref().err().cloned();
        let Commit { queue, watermark, .. } = *commit;
        let sent_at = self.commits.committer().sent_at(commit);
        let was_withdrawing = self.commits.is_withdrawing();
        if result.is_ok()
            && let Some(sent_at) = sent_at
        {
            let took = cx.now.saturating_duration_since(sent_at);
            cx.commit_us.saturating_record(micros(took));
            cx.counters.commit_latency = took;
        }
        let outcome = self.commits.handle_response(commit, result, cx.now, &mut cx.numbers.random);
        self.lock.release_if_committed(&self.commits, cx);
        if let (Some(committed), Some(reading)) =
            (self.commits.committer().acknowledged(), self.reading_mut())
        {
            reading.inherited.shorten_trail(committed);
        }
        if sent_at.is_some() {
            self.state.update_outputs(cx, |buffer| buffer.on_commit_result(error.is_none()));
        }
        match outcome {
            CommitOutcome::Late | CommitOutcome::Stored => {}
            CommitOutcome::Recovered => cx.report(Event::CommitRecovered { queue, watermark }),
            CommitOutcome::Failed(failures) => {
                cx.counters.commit_failures += 1;
                let error = error.expect("it failed");
                cx.report(Event::CommitFailed { queue, watermark, error, failures });
                self.may_need_commit = true;
            }
        }
        self.crashes.confirm(&mut self.commits);
        if was_withdrawing && self.state.has_budget() {
            self.admit(cx);
        }
        if cx.is_stopping || self.revocation.is_some() {
            return;
        }
        let State::Reading(reading) = &self.state else { return };
        match outcome {
            CommitOutcome::Stored | CommitOutcome::Recovered if self.commits.is_split() => {
                self.may_need_commit = true;
                self.commit(cx);
            }
            // The broker rejected an output whose message already counts as finished. The message
            // has to be redelivered before it can be marked as failed, so restart from the
            // committed offset.
            CommitOutcome::Failed(_) if reading.epoch.outputs.has_rejected() => {
                self.redeliver_rejected(cx)
            }
            _ => {}
        }
    }

    /// Schedules the last commit to be sent again, because the broker may have lost it.
    pub(in crate::pipeline) fn mark_commit_unconfirmed(&mut self) {
        if matches!(self.state, State::Reading(_)) {
            self.commits.mark_unconfirmed();
            self.may_need_commit = true;
        }
    }

    /// Periodically schedules the acknowledged watermark to be committed again, because a broker
    /// may lose, expire or overwrite a commit. This happens only while the queue is being consumed,
    /// because only then is the queue known to belong to this consumer.
    pub(in crate::pipeline) fn repeat_commit(&mut self, cx: &StepContext<'_>) {
        if matches!(self.state, State::Reading(_)) {
            self.may_need_commit |= self.commits.check_repeat_due(cx.now);
        }
    }

    /// Returns whether the broker has acknowledged the queue's outputs, and its current watermark
    /// and metadata.
    pub(in crate::pipeline) fn is_stored(&mut self, cx: &StepContext<'_>) -> bool {
        if self.has_unsent_outputs() {
            return false;
        }
        if self.state.watermark().is_none() {
            return true;
        }
        let most = self.metadata_max(cx);
        let marked = (self.choose(cx))
            .map(|choice| (choice.watermark, self.crashes.with_mark(choice.text, most, cx)));
        // Check whether the crash mark is definitely stored. Even if the broker has the current
        // mark, a commit in flight may still overwrite it.
        self.crashes.confirm(&mut self.commits);
        marked.is_some_and(|(watermark, text)| self.commits.has_stored(watermark, &text))
            && !self.is_mark_pending()
    }

    /// Returns whether the queue's progress is committed, and no commit in flight prevents
    /// releasing the queue's lock.
    pub(in crate::pipeline) fn is_ready_for_handover(&mut self, cx: &StepContext<'_>) -> bool {
        self.is_stored(cx) && !(self.lock.is_wanted() && self.commits.committer().is_in_flight())
    }

    /// Fences the epoch at shutdown, so that later completions are ignored, and sends a last commit
    /// if the watermark is not yet acknowledged.
    pub(in crate::pipeline) fn commit_last(&mut self, cx: &mut StepContext<'_>) {
        self.state.keep_census(&self.commits, cx.shards, cx.config);
        if let Some(reading) = self.reading() {
            reading.epoch.move_to(Phase::Fenced);
        }
        if self.has_unsent_outputs() {
            return; // No time is left to store them and then commit.
        }
        let watermark = self.state.watermark();
        if let Some(watermark) = watermark.filter(|mark| self.commits.committer().lags(*mark)) {
            self.commits.retry_now(watermark);
            self.commit(cx);
        }
    }
}
