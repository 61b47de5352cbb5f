//! Handles a discontinuity that the source reports: deleted records, truncation, a moved offset or
//! a recreated topic.
//!
//! Deleted records leave the offsets before them valid, so an epoch that has fetched messages
//! continues: those messages cannot be fetched again. Every other reset ends the epoch.

use std::sync::Arc;

use keylane_source::{Offset, Position, QueueId, ResetCause, SeekTo, SourceError};

use super::{EpochProgress, Queue, State, WaitsFor};
use crate::config::OutOfRange;
use crate::observer::Event;
use crate::pipeline::pull::commit::Verdict;
use crate::pipeline::pull::context::StepContext;

impl Queue {
    pub(super) fn reset(&mut self, cause: ResetCause, cx: &mut StepContext<'_>) {
        self.end_scan(Verdict::Unknown, cx);
        if self.state.refused_at().is_some() {
            self.look_up(cx); // The refused list may be gone.
        }
        self.state.drop_suspended();
        self.begin_closing(cx);
        let Some(reading) = self.reading() else { return };
        let is_closing = matches!(self.state, State::Closing(_));
        let cause = match cause {
            ResetCause::PastEnd { asked, begin, end, .. } if cx.config.out_of_range.is_some() => {
                ResetCause::out_of_range(asked, begin, end)
            }
            ResetCause::PastEnd { resume, .. } => ResetCause::truncated(resume),
            other => other,
        };
        match cause {
            // Ignore the deleted records while a restart is pending: the next epoch seeks, and the
            // source then checks the new position.
            ResetCause::OutOfRange { asked, begin, .. }
                if asked < begin && reading.restart.is_some() => {}
            // This report predates the seek, so it concerns the old position. The next fetch checks
            // the new one.
            ResetCause::OutOfRange { .. } | ResetCause::Truncated { .. }
                if !is_closing && reading.begun_in == cx.numbers.step => {}
            ResetCause::OutOfRange { asked, begin, end, .. }
                if asked < begin && reading.has_fetched =>
            {
                // The source may have dropped messages that it had buffered, so include them in the
                // gap.
                let tracked = reading.tracker.as_ref().map_or(asked, |tracker| tracker.position());
                let asked = asked.min(reading.backlog_end.max(tracked));
                let cause = ResetCause::out_of_range(asked, begin, end);
                cx.report(Event::Reset { queue: self.id, cause });
                match (cx.config.out_of_range.unwrap_or_default(), &mut self.state) {
                    (OutOfRange::Earliest, _) => self.skip_gap(begin, cx),
                    (OutOfRange::Latest, _) => self.skip_gap(end, cx),
                    (OutOfRange::Fail, State::Reading(reading)) => {
                        reading.failure = Some(out_of_range(self.id, asked, begin, end));
                    }
                    (OutOfRange::Fail, _) => {}
                }
            }
            cause if is_closing => self.reset_closing(cause, cx),
            cause => self.restart(cause, cx),
        }
    }

    /// Restarts at the watermark if the broker has lost messages that the inherited commit metadata
    /// lists as finished, because their offsets will be reused. The point of divergence is unknown,
    /// so the whole list is discarded.
    ///
    /// The end offset in a fetch may merely be stale, so only the source can confirm the loss.
    pub(super) fn discard_truncated_list(&mut self, cx: &mut StepContext<'_>) {
        let State::Reading(reading) = &mut self.state else { return };
        let Some(tracker) = &mut reading.tracker else { return };
        let Some(end) = Position::new(reading.inherited.list().end()) else { return };
        // An epoch that is ending skips no further messages, and the next epoch checks the
        // inherited list again.
        let is_ending = cx.is_stopping || self.revocation.is_some() || reading.restart.is_some();
        if end <= tracker.position() || is_ending {
            return;
        }
        let queue = self.id;
        if cx.source.queue_info(queue).lowest_end.is_none_or(|lowest| end <= lowest) {
            return;
        }
        let to = tracker.watermark().into();
        log::warn!(
            target: "keylane",
            "{queue}: its commit lists finished messages up to {end}, but its leader has lost \
             acknowledged messages; everything from {to} on is redelivered"
        );
        self.reset(ResetCause::truncated(to), cx);
    }

    /// Continues the epoch at the position `to`. The watermark passes the gap once all messages
    /// before the gap are finished.
    fn skip_gap(&mut self, to: Position, cx: &mut StepContext<'_>) {
        let State::Reading(reading) = &mut self.state else { return };
        reading.begun_in = cx.numbers.step;
        cx.source.seek(self.id, SeekTo::Position(to));
        if !cx.is_stopping {
            // Do not skip the gap during a stop. A stop drops the backlog, and the watermark must
            // not pass the dropped messages.
            reading.backlog_end = reading.backlog_end.max(to);
            self.may_need_commit = true;
            self.admit(cx);
        }
    }

    /// Fails the queue at a gap, once the messages before the gap are finished and committed.
    pub(super) fn fail_when_finished(&mut self, cx: &mut StepContext<'_>) {
        let failing = self.reading().filter(|it| it.failure.is_some() && it.unfinished() == 0);
        let Some(error) = failing.and_then(|reading| reading.failure.clone()) else { return };
        self.commit(cx);
        self.may_need_commit = true;
        if self.is_ready_for_handover(cx) {
            let is_busy = self.fence(cx);
            self.fail(error, is_busy, cx);
        }
    }

    fn restart(&mut self, cause: ResetCause, cx: &mut StepContext<'_>) {
        cx.report(Event::Reset { queue: self.id, cause: cause.clone() });
        let watermark = self.state.watermark();
        let mut ahead = self.state.finished_ahead(&self.commits, watermark, cx.config);
        let watermark = watermark.map(Position::from);
        let Some(reading) = self.reading() else { return };
        let ended = Arc::clone(&reading.epoch);
        let is_busy = self.fence(cx);
        // Finished messages below this position are not redelivered, so their outputs must still be
        // written.
        let mut kept_below = Position::ZERO;
        match cause {
            ResetCause::OutOfRange { asked, begin, end, .. } => {
                match policy(self.seek_target, asked, begin, cx) {
                    OutOfRange::Earliest if asked < begin => {
                        self.begin_with(SeekTo::Position(begin), None, ahead.clone(), cx);
                        kept_below = end;
                    }
                    OutOfRange::Earliest => self.begin(SeekTo::Position(begin), None, cx),
                    OutOfRange::Latest => {
                        self.begin(SeekTo::Position(end), None, cx);
                        kept_below = end;
                    }
                    OutOfRange::Fail => {
                        self.fail(out_of_range(self.id, asked, begin, end), is_busy, cx)
                    }
                }
            }
            ResetCause::Moved { to, .. } => self.begin(SeekTo::Position(to), Some(to.into()), cx),
            ResetCause::Truncated { to, .. } => {
                let from = watermark.map_or(to, |watermark| to.min(watermark));
                self.begin_with(SeekTo::Position(from), None, ahead.below(to), cx);
                kept_below = to;
            }
            ResetCause::Recreated { begin, .. } => {
                self.begin(SeekTo::Position(begin.into()), None, cx);
            }
            other => {
                log::warn!(target: "keylane", "{}: unknown reset {other:?}", self.id);
                self.restart_from_commit(cx);
            }
        }
        if let Some(reading) = self.reading() {
            reading.epoch.outputs.inherit(&ended.outputs, |offset: Offset| {
                let at = Position::from(offset);
                at < kept_below && (Some(at) < watermark || ahead.has(offset))
            });
        }
    }

    /// Starts again at the group's committed offset. The epoch must have ended.
    pub(super) fn restart_from_commit(&mut self, cx: &mut StepContext<'_>) {
        self.last_progress = EpochProgress { watermark: None, ..self.progress() };
        self.state.start(WaitsFor::CommittedOffset, Some(cx.now), cx.now);
        cx.source.pause(self.id);
    }
}

fn out_of_range(queue: QueueId, asked: Position, begin: Position, end: Position) -> SourceError {
    SourceError::fatal(format!(
        "{queue}: position {asked} is out of range, the broker has {begin} to {end}"
    ))
}

/// Returns the out-of-range policy to apply. A seek to deleted records requests a replay, so it
/// starts at the earliest offset instead of skipping ahead or failing the queue.
fn policy(
    seek_target: Option<SeekTo>,
    asked: Position,
    begin: Position,
    cx: &StepContext<'_>,
) -> OutOfRange {
    let is_replay = asked < begin && seek_target == Some(SeekTo::Position(asked));
    if is_replay { OutOfRange::Earliest } else { cx.config.out_of_range.unwrap_or_default() }
}
