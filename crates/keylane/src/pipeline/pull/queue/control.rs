//! Pauses, seeks and re-reads a queue that stays assigned.
//!
//! Each of these ends the epoch as a revocation does: running calls get `revoke_timeout` to return,
//! and their progress is committed. Then a new epoch starts, which admits nothing while the queue
//! is paused.

use std::sync::Arc;
use std::time::Instant;

use keylane_source::SeekTo;

use super::drain::Drain;
use super::{Queue, Reading, State};
use crate::config::Config;
use crate::control::ControlError;
use crate::observer::Event;
use crate::pipeline::execute::shards::Shards;
use crate::pipeline::pull::commit::{Ahead, Withdrawn};
use crate::pipeline::pull::context::StepContext;
use crate::pipeline::shared::epoch::Phase;

/// How often a restart checks whether its calls and its commit have completed.
const RESTART_POLL_INTERVAL: std::time::Duration = std::time::Duration::from_millis(10);

/// A pending switch to a new epoch within the same assignment.
#[derive(Debug)]
pub(crate) struct Restart {
    /// Where the next epoch starts. `None` to continue at the watermark.
    pub(super) seek: Option<SeekTo>,
    /// The wait for running calls. `None` until the shards have been told that the epoch has ended.
    drain: Option<Drain>,
    poll_at: Instant,
}

impl Restart {
    /// Creates a restart at the watermark for an epoch that has already ended.
    pub(super) fn after(drain: Drain, now: Instant) -> Self {
        Self { seek: None, drain: Some(drain), poll_at: now }
    }

    pub(super) fn next_due(&self) -> Instant {
        self.poll_at
    }

    pub(super) fn drain(&self) -> Option<&Drain> {
        self.drain.as_ref()
    }
}

impl Queue {
    /// Marks the queue as paused, and returns whether it was already paused.
    pub(in crate::pipeline) fn pause(&mut self, now: Instant) -> bool {
        self.paused_at.replace(self.paused_at.unwrap_or(now)).is_some()
    }

    /// Clears the pause, and returns whether the queue was paused.
    pub(in crate::pipeline) fn resume(&mut self) -> bool {
        self.paused_at.take().is_some()
    }

    pub(in crate::pipeline) fn check_seek(&self, to: SeekTo) -> Result<(), ControlError> {
        let read = match (&self.state, self.revocation) {
            (State::Reading(reading), None) => reading.backlog_end.max(reading.start),
            _ => self.state.refused_at().ok_or(ControlError::NotAssigned)?.into(),
        };
        let end = self.end.latest().map_or(read, |end| end.max(read));
        match to {
            // Reject a position past the end. The source would report it as out of range, which by
            // default replays the whole queue.
            SeekTo::Position(position) if position > end => Err(ControlError::PastEnd { end }),
            _ => Ok(()),
        }
    }

    /// Stops the current epoch from starting calls, and schedules a new epoch. The new epoch starts
    /// at the `seek` target if there is one, and otherwise at the watermark.
    pub(in crate::pipeline) fn request_restart(
        &mut self,
        seek: Option<SeekTo>,
        shards: &Shards,
        config: &Config,
        now: Instant,
    ) {
        if let Some(to) = seek {
            self.state.request_replay(to, now);
        }
        // Without a watermark nothing is in flight, and there is no position to return to.
        if !matches!(self.state, State::Reading(_))
            || (seek.is_none() && self.state.watermark().is_none())
        {
            return;
        }
        self.state.keep_census(&self.commits, shards, config);
        let Some(reading) = self.reading_mut() else { return };
        reading.epoch.move_to(Phase::Closing);
        let restart = reading.restart.get_or_insert(Restart { seek, drain: None, poll_at: now });
        restart.seek = seek.or(restart.seek);
    }

    pub(super) fn continue_restart(&mut self, cx: &mut StepContext<'_>) {
        if !self.have_calls_ended(cx) {
            return;
        }
        self.commit(cx);
        self.may_need_commit = true;
        if cx.is_stopping || self.commits.committer().is_in_flight() || !self.is_stored(cx) {
            return;
        }
        let watermark = self.state.watermark();
        let mut ahead = self.state.finished_ahead(&self.commits, watermark, cx.config);
        let Some(reading) = self.reading_mut() else { return };
        let ended = Arc::clone(&reading.epoch);
        if let Some(to) = reading.restart.as_ref().and_then(|restart| restart.seek) {
            let sought_from = reading.sought_from.take().or(Some((ended, ahead)));
            self.begin_at_target(to, cx);
            let Some(reading) = self.reading_mut() else { return };
            reading.sought_from = sought_from;
            reading.inherit_outputs();
        } else if let Some(mut watermark) = watermark {
            let trail = reading.inherited.take_trail();
            let tracker = self.state.reading().and_then(|reading| reading.tracker.as_ref());
            if cx.source.info().metadata_max == 0 {
                // The source stores no commit metadata, so forget the finished messages above the
                // watermark, as a rebalance would. After seeking back, the source would not notice
                // if the log had been truncated and their offsets reused.
                ahead = Ahead::default();
            } else if let Some(tracker) = tracker
                && let Some(statement) = self.commits.unmergeable_commit(tracker, cx.config)
            {
                (watermark, ahead) = statement;
                if let messages @ 1.. = self.commits.rewind(tracker) {
                    let (queue, is_bound, option) = (Some(self.id), false, None);
                    cx.report(Event::WillRedeliver { queue, messages, is_bound, option });
                }
            }
            self.open_epoch(SeekTo::Position(watermark.into()), ahead.clone(), cx);
            let Some(reading) = self.reading_mut() else { return };
            reading.inherited.continue_trail(trail);
            reading.epoch.outputs.inherit(&ended.outputs, |at| ahead.has(at));
        }
    }

    /// Begins an epoch at the target of a seek, which replaces the stored list.
    pub(super) fn begin_at_target(&mut self, to: SeekTo, cx: &mut StepContext<'_>) {
        cx.report(Event::Sought { queue: self.id, to });
        self.seek_target = Some(to);
        self.commits.withdraw(Withdrawn::Sought);
        self.begin(to, None, cx);
    }

    /// Ends the epoch if a restart is pending. Returns whether its calls have ended or timed out.
    fn have_calls_ended(&mut self, cx: &mut StepContext<'_>) -> bool {
        let queue = self.id;
        let Some(mut restart) = self.reading_mut().and_then(|it| it.restart.take()) else {
            return false;
        };
        let drain = restart.drain.get_or_insert_with(|| {
            cx.source.pause(queue);
            self.end_epoch(Phase::Closing, cx.config.revoke_timeout.get(), cx)
        });
        let Some(reading) = self.reading_mut() else { return false };
        let is_over = drain.poll(cx);
        reading.restart = Some(Restart { poll_at: cx.now + RESTART_POLL_INTERVAL, ..restart });
        is_over
    }
}

impl Reading {
    /// Takes over the uncommitted outputs of the finished messages below a seek's target position.
    pub(super) fn inherit_outputs(&mut self) {
        let Some(start) = self.tracker.as_ref().map(|tracker| tracker.position()) else { return };
        let Some((ended, mut finished)) = self.sought_from.take() else { return };
        self.start = start;
        self.epoch.outputs.inherit(&ended.outputs, |at| at.get() < start.get() && finished.has(at));
    }
}
