//! Commits a queue's watermark.

use std::time::{Duration, Instant};

use keylane_source::{Commit, Offset, Position, SourceError};

use super::ahead::Ahead;
use super::committer::Answer;
use super::{Queue, State};
use crate::config::Config;
use crate::health::{Problem, ProblemKind};
use crate::observer::Event;
use crate::pipeline::in_memory;
use crate::pipeline::pull::turn::Turn;
use crate::pipeline::shard::micros;
use crate::pipeline::shared::epoch::Phase;

impl Queue {
    /// Takes back what the shards have finished since the last look. Commits at once where the option
    /// `commit_count` asks for it.
    pub(in crate::pipeline) fn take_finished(&mut self, turn: &mut Turn<'_>) {
        let is_read = self.has_budget();
        let Some(reading) = self.reading_mut() else { return };
        let (messages, bytes) = reading.epoch.looked();
        let finished = messages - reading.seen.0;
        if is_read {
            let bytes = in_memory(bytes - reading.seen.1);
            reading.release(in_memory(finished), bytes, turn.budget);
            turn.count_finished(bytes);
        }
        reading.seen = (messages, bytes);
        self.finished += finished;
        turn.counters.finished += finished;
        self.has_news = true;
        self.count_outputs(turn);
        if turn.config.commit_count.is_some_and(|count| self.finished >= count) {
            self.commit(turn);
        }
    }

    /// Counts the outputs that wait for their commit.
    fn count_outputs(&mut self, turn: &mut Turn<'_>) {
        let has_budget = self.has_budget();
        let Some(reading) = self.reading_mut().filter(|_| has_budget) else { return };
        let bytes = reading.epoch.outputs.bytes();
        if bytes != reading.output_bytes {
            turn.budget.count_outputs(&mut reading.used, &mut reading.output_bytes, bytes);
        }
    }

    /// Returns whether it may have something to commit since the last call.
    pub(in crate::pipeline) fn take_news(&mut self) -> bool {
        std::mem::take(&mut self.has_news)
    }

    /// Returns whether a commit is under way or backs off: it may fail, or be outdated.
    pub(in crate::pipeline) fn has_open_commit(&self) -> bool {
        self.committer.is_under_way() || self.committer.next_due().is_some()
    }

    /// Commits the watermark, if it is new and no commit is under way.
    pub(in crate::pipeline) fn commit(&mut self, turn: &mut Turn<'_>) {
        if let Some(commit) = self.committer.unanswered(turn.now) {
            let error = SourceError::retryable("commit timed out after 30s");
            self.committed(&commit, Err(error), turn);
        }
        if turn.is_stopping || matches!(self.state, State::Closing(_)) {
            self.committer.insist(turn.now);
        }
        if self.committer.is_under_way() {
            return;
        }
        let Some(watermark) = self.watermark() else { return };
        let mut bytes_max = turn.source.transactions().map(|it| it.commit_bytes_max());
        let (watermark, split, metadata) = loop {
            let split = bytes_max.and_then(|bytes_max| self.split_point(bytes_max, turn.config));
            let watermark = split.map_or(watermark, |at| watermark.min(at.into()));
            match self.metadata(watermark, split, turn) {
                Some(metadata) => break (watermark, split, metadata),
                // Metadata that does not fit here may fit after a larger step, and nothing else would
                // move the split.
                None if split.is_some() => {
                    bytes_max = bytes_max.and_then(|it| it.max(1).checked_mul(2))
                }
                None => return,
            }
        };
        if let Some(reading) = self.reading() {
            reading.epoch.outputs.note_truncation(metadata.truncated_at, turn.now);
        }
        let (tag, text) = (turn.numbers.next_commit(), self.with_mark(metadata.text, turn));
        if let Some(commit) = self.committer.next(watermark, text, tag, turn.now) {
            (self.finished, self.is_split) = (0, split.is_some());
            turn.counters.commits += 1;
            metadata.truncated_at.into_iter().for_each(|at| self.report_truncation(at, turn));
            self.send(commit, turn);
        }
    }

    /// Reports outputs that have waited for `after`, because no commit can cover their messages.
    pub(super) fn output_problem(&self, now: Instant, after: Duration) -> Option<Problem> {
        let (messages, since) = self.reading()?.epoch.outputs.withheld()?;
        let lasting = Some(now.saturating_duration_since(since)).filter(|it| *it >= after)?;
        let what = format!(
            "{}: the outputs of {messages} finished messages wait, because the commit metadata has no \
             room for all unfinished keys before them (unblock or dead-letter those, turn on \
             `metadata_by_key`, or raise `metadata_max` and the broker's `offset.metadata.max.bytes`)",
            self.id
        );
        Some(Problem::new(ProblemKind::Standstill, Some(self.id), what).lasting(lasting))
    }

    /// Where a commit has to end so that its outputs fit into one transaction.
    fn split_point(&self, bytes_max: usize, config: &Config) -> Option<Position> {
        let reading = self.reading()?;
        // Inherited outputs lie below the start, among messages whose outputs are stored already.
        let split = reading.start.max(reading.epoch.outputs.first_beyond(bytes_max)?.into());
        // The keys of a former `order_by` can be replaced only as a whole.
        let former =
            self.stored(config).keys.filter(|it| config.former_order(it.routing).is_some());
        let position = reading.tracker.as_ref().map(|tracker| tracker.position());
        let frontier = former.and_then(|keys| Position::new(keys.frontier));
        Some(split).max(frontier.filter(|_| frontier <= position))
    }

    /// Sends a commit, with the outputs of the messages that it covers.
    fn send(&mut self, commit: Commit, turn: &mut Turn<'_>) {
        let outputs = self.reading().map(|reading| &reading.epoch.outputs);
        let outputs = outputs.filter(|outputs| outputs.bytes() > 0).map_or_else(Vec::new, |all| {
            let mut ahead = covered_by(&commit, turn.config);
            all.send(|at: Offset, key| at.get() < commit.watermark.get() || ahead.covers(at, key))
        });
        debug_assert!(
            self.covers_its_outputs(&commit, turn.config),
            "{commit:?} has an uncovered output"
        );
        match turn.source.transactions() {
            Some(transactions) if !outputs.is_empty() => {
                self.committer.await_answer();
                transactions.commit(commit, outputs);
            }
            _ => turn.source.commit(commit),
        }
    }

    /// Returns whether every output in flight is of a finished message that the next owner skips.
    fn covers_its_outputs(&self, commit: &Commit, config: &Config) -> bool {
        let Some(reading) = self.reading() else { return true };
        let mut ahead = covered_by(commit, config);
        let has_salt = ahead.keys.as_ref().is_none_or(|keys| keys.salt == reading.epoch.salt);
        reading.epoch.outputs.all_sent(|at, key| {
            let is_finished = reading.tracker.as_ref().is_none_or(|it| !it.is_unfinished(at.get()));
            is_finished && has_salt && (at.get() < commit.watermark.get() || ahead.covers(at, key))
        })
    }

    /// The broker has answered a commit.
    pub(in crate::pipeline) fn committed(
        &mut self,
        commit: &Commit,
        result: Result<(), SourceError>,
        turn: &mut Turn<'_>,
    ) {
        let error = result.as_ref().err().cloned();
        let (queue, watermark) = (commit.queue, commit.watermark);
        let (sent_at, was_withdrawing) =
            (self.committer.sent_at(commit), self.committer.stored().is_being_withdrawn());
        if let (Ok(()), Some(sent_at)) = (&result, sent_at) {
            let took = turn.now.saturating_duration_since(sent_at);
            turn.commit_us.saturating_record(micros(took));
        }
        let answer = self.committer.answer(commit, result, turn.now, &mut turn.numbers.random);
        // Also for a commit of the previous epoch, whose outputs this one may have inherited.
        if let (Some(reading), Some(_)) = (self.reading(), sent_at) {
            reading.epoch.outputs.answered(error.is_none());
            self.count_outputs(turn);
        }
        match answer {
            Answer::Late | Answer::Stored => {}
            Answer::Recovered => turn.report(Event::CommitRecovered { queue, watermark }),
            Answer::Failed(failures) => {
                turn.counters.commit_failures += 1;
                let error = error.expect("it failed");
                turn.report(Event::CommitFailed { queue, watermark, error, failures });
                self.has_news = true;
            }
        }
        self.confirm_mark();
        if was_withdrawing && self.has_budget() {
            self.admit(turn);
        }
        let is_ending = turn.is_stopping || self.revocation.is_some();
        let (State::Reading(reading), false) = (&self.state, is_ending) else { return };
        match answer {
            Answer::Stored | Answer::Recovered if self.is_split => {
                self.has_news = true;
                self.commit(turn);
            }
            // The output's message counts as finished. Only a redelivery can fail it.
            Answer::Failed(_) if reading.epoch.outputs.has_rejected() => {
                self.fence(turn);
                self.restart_from_commit(turn);
            }
            _ => {}
        }
    }

    /// The rest of a split commit is not sent when its first part is stored.
    pub(in crate::pipeline) fn abandon_split(&mut self) {
        self.is_split = false;
    }

    /// The broker may have forgotten what it has acknowledged.
    pub(in crate::pipeline) fn doubt_commit(&mut self) {
        if matches!(self.state, State::Reading(_)) {
            self.committer.doubt();
            self.has_news = true;
        }
    }

    /// Stores the acknowledged watermark again now and then: a broker may forget it, let it expire, or
    /// have stored an older one since. Only while the queue is known to be this consumer's.
    pub(in crate::pipeline) fn repeat_commit(&mut self, turn: &Turn<'_>) {
        if matches!(self.state, State::Reading(_)) && self.committer.repeats(turn.now) {
            self.has_news = true;
        }
    }

    /// Returns whether everything that is finished is stored.
    pub(in crate::pipeline) fn is_stored(&mut self, turn: &Turn<'_>) -> bool {
        let Some(watermark) = self.watermark() else { return true };
        let metadata = self.metadata(watermark, None, turn).map(|it| self.with_mark(it.text, turn));
        // A mark that equals the stored one may still be replaced by a commit in flight.
        self.confirm_mark();
        !self.committer.lags(watermark)
            && !self.is_mark_pending()
            && metadata.is_some_and(|metadata| self.committer.stored().is(&metadata))
    }

    /// Returns whether it is stored, and no repeated commit keeps its lock from being released.
    pub(in crate::pipeline) fn is_ready_for_handover(&mut self, turn: &Turn<'_>) -> bool {
        self.is_stored(turn) && !(self.lock.is_wanted() && self.committer.is_under_way())
    }

    /// Ends the epoch at the end of the consumer: nothing counts any more, and a watermark that is not
    /// stored is sent a last time.
    pub(in crate::pipeline) fn commit_last(&mut self, turn: &mut Turn<'_>) {
        self.keep_census(turn.shards, turn.config);
        if let Some(reading) = self.reading() {
            reading.epoch.move_to(Phase::Fenced);
        }
        let watermark = self.watermark();
        if let Some(watermark) = watermark.filter(|mark| self.committer.lags(*mark)) {
            self.committer.hurry(watermark);
            self.commit(turn);
        }
    }
}

/// What a commit covers of this consumer's messages, as the next owner will read it: a long text has
/// lost its far end, and the keys of a former `order_by` cover only what their writer finished.
fn covered_by(commit: &Commit, config: &Config) -> Ahead {
    let mut ahead = Ahead::decode(&commit.metadata, commit.watermark).unwrap_or_default();
    ahead.keys.take_if(|keys| config.former_order(keys.routing).is_some());
    ahead
}
