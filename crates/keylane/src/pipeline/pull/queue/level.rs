//! Levels a queue before a handover, if the source cannot store the finished offsets above its
//! watermark.
//!
//! Levelling fixes a *ceiling* behind the newest message that has started. Shards run the messages
//! below it and none above, so the watermark rises to it and the next owner repeats nothing. A key's
//! unfinished messages are a suffix of its messages, so order holds.
//!
//! The watermark cannot pass a message that does not finish, and whatever finished above that one
//! would be repeated. So the ceiling falls to the first such message.

use std::time::{Duration, Instant};

use super::{Queue, Reading, State};
use crate::pipeline::pull::turn::Turn;
use crate::pipeline::shard::Survey;

/// The interval of surveys, each of which visits every lane.
const SURVEY_INTERVAL: Duration = Duration::from_millis(50);

/// How far an epoch's levelling has come. It only moves down this list.
#[derive(Debug)]
pub(super) enum Levelling {
    NotBegun,
    Running(Running),
    Over,
}

#[derive(Debug)]
pub(super) struct Running {
    began: Instant,
    /// When the last call has to have returned.
    calls_until: Instant,
    /// The longest call that a survey has seen.
    longest_call: Duration,
    survey_at: Instant,
}

impl Levelling {
    pub(super) fn has_begun(&self) -> bool {
        !matches!(self, Self::NotBegun)
    }

    pub(super) fn next_due(&self) -> Option<Instant> {
        let Self::Running(running) = self else { return None };
        Some(running.survey_at.min(running.until()))
    }
}

impl Running {
    /// The time from which no call starts. It leaves a quarter of the time for calls and hooks, or
    /// more if calls are slow: one that outlasts the handover is worse than the duplicates it saves.
    fn until(&self) -> Instant {
        let time = self.calls_until.saturating_duration_since(self.began);
        self.began + time.saturating_sub((time / 4).max(2 * self.longest_call))
    }
}

impl Queue {
    /// Begins or continues the levelling, and returns whether it is over. From then on no call of the
    /// epoch starts.
    pub(in crate::pipeline) fn level(&mut self, calls_until: Instant, turn: &Turn<'_>) -> bool {
        let State::Reading(reading) = &self.state else { return true };
        let may_run = turn.shared.gate.admits()
            && reading.epoch.is_open()
            && reading.failure.is_none()
            && self.paused_at.is_none();
        let begins = may_run && !reading.levelling.has_begun() && !self.can_store_finished(turn);
        let State::Reading(reading) = &mut self.state else { return true };
        if begins {
            reading.fix_ceiling(turn);
            let (began, longest_call) = (turn.now, Duration::ZERO);
            let running = Running { began, calls_until, longest_call, survey_at: began };
            reading.levelling = Levelling::Running(running);
        }
        if may_run && reading.continue_levelling(calls_until, turn) {
            return false;
        }
        reading.levelling = Levelling::Over;
        reading.epoch.lower_ceiling(0);
        true
    }

    /// Returns whether a commit would cover every finished message.
    fn can_store_finished(&mut self, turn: &Turn<'_>) -> bool {
        let Some(watermark) = self.watermark() else { return true };
        self.metadata_room(turn) > 0
            && self.metadata(watermark, None, turn).is_some_and(|it| it.truncated_at.is_none())
    }
}

impl Reading {
    fn fix_ceiling(&mut self, turn: &Turn<'_>) {
        let Some(tracker) = &mut self.tracker else { return };
        // Calls start and finish under their shard's mutex. With all of them held, every started
        // message is either in flight or finished, and each later call sees the ceiling. No other
        // thread holds two of these mutexes, so this cannot deadlock.
        let shards: Vec<_> = turn.shards.iter().map(|cell| cell.shard.lock()).collect();
        let started = shards.iter().map(|shard| shard.started_to(&self.epoch));
        let watermark = tracker.watermark().get();
        let finished = tracker.finished_runs(watermark, usize::MAX, 0).pop().map(|run| run.end);
        self.epoch.lower_ceiling(started.chain(finished).fold(watermark, u64::max));
    }

    /// Returns whether further calls can still prevent a redelivery.
    fn continue_levelling(&mut self, calls_until: Instant, turn: &Turn<'_>) -> bool {
        let Self { levelling: Levelling::Running(running), tracker: Some(tracker), epoch, .. } =
            self
        else {
            return false;
        };
        running.calls_until = running.calls_until.min(calls_until);
        let watermark = tracker.watermark().get();
        let ceiling = || epoch.ceiling().expect("the levelling has fixed a ceiling");
        if watermark < ceiling() && turn.now >= running.survey_at {
            running.survey_at = turn.now + SURVEY_INTERVAL;
            // Read before the survey: the watermark may rise during it.
            let remaining = tracker.span_below(ceiling());
            let mut survey = Survey::new(turn.now, running.until(), turn.config.stalled_after());
            for cell in turn.shards.iter() {
                let mut shard = cell.shard.lock();
                shard.survey(epoch, &mut survey);
                let has_lingered = shard.end_linger(|queue| queue == epoch.queue, turn.now);
                drop(shard);
                if has_lingered {
                    cell.notify();
                }
            }
            if survey.delivered == remaining {
                return false; // Only running calls are left, and the next step waits for those.
            }
            running.longest_call = running.longest_call.max(survey.oldest);
            epoch.lower_ceiling(survey.blocked_at);
        }
        watermark < ceiling() && turn.now < running.until()
    }
}
