//! The end of a queue that the group takes away: its calls end, the last commit is stored, and the queue
//! is released. Calls have `revoke_timeout` and the commit a quarter more, unless the source grants
//! less.

use std::time::{Duration, Instant};

use keylane_source::ResetCause;

use super::drain::Drain;
use super::{Committer, Left, Queue, Reading, State};
use crate::observer::Event;
use crate::pipeline::pull::turn::Turn;
use crate::pipeline::shared::epoch::Phase;

/// A queue on its way back to the group.
#[derive(Debug)]
pub(crate) struct Closing {
    /// `None`: nothing of it is to be committed.
    pub(super) reading: Option<Reading>,
    pub(super) drain: Drain,
    /// The time for the last commit, beyond that of the drain.
    commit_time: Duration,
    /// The deadline of the last commit. `None` during the drain.
    commit_until: Option<Instant>,
}

impl Closing {
    pub(super) fn next_due(&self, committer: &Committer) -> Instant {
        let Some(until) = self.commit_until else { return self.drain.until() };
        committer.next_due().map_or(until, |at| at.min(until))
    }

    /// Nothing of it is committed any more. Returns how far its reading came.
    pub(super) fn end_reading(&mut self, left: Left) -> Left {
        let Some(mut reading) = self.reading.take() else { return left };
        reading.epoch.move_to(Phase::Fenced);
        reading.progress()
    }
}

impl Queue {
    /// The group takes the queue away.
    pub(super) fn revoke(&mut self, turn: &mut Turn<'_>) {
        if matches!(self.state, State::Closing(_)) {
            return;
        }
        turn.report(Event::Revoking { queue: self.id });
        turn.source.pause(self.id); // Fetches would be thrown away.
        let wanted = turn.config.revoke_timeout + turn.config.revoke_timeout / 4;
        let granted = turn.source.revoke_time(wanted).min(wanted);
        let commit_time = granted / 5;
        let drain = self.end_epoch(Phase::Closing, granted - commit_time, turn);
        let reading = match std::mem::replace(&mut self.state, State::Gone) {
            State::Reading(reading) => Some(reading),
            _ => None,
        };
        self.state = State::Closing(Closing { reading, drain, commit_time, commit_until: None });
    }

    /// The offsets of a queue at its end mean something else by now: what it has finished is not to be
    /// committed over the reset.
    pub(super) fn reset_closing(&mut self, cause: ResetCause, turn: &mut Turn<'_>) {
        let State::Closing(closing) = &mut self.state else { return };
        if closing.reading.is_some() {
            self.left = Left { watermark: None, ..closing.end_reading(self.left) };
            turn.report(Event::Reset { queue: self.id, cause });
        }
    }

    /// Goes on with the end: first the calls, then the last commit, then the release.
    pub(super) fn close(&mut self, turn: &mut Turn<'_>) {
        let State::Closing(closing) = &mut self.state else { return };
        if !closing.drain.poll(turn) {
            return;
        }
        // The last commit also gets the time that a short drain has left.
        let latest = closing.drain.until().max(turn.now) + closing.commit_time;
        let (until, timed_out) =
            (*closing.commit_until.get_or_insert(latest), closing.drain.has_timed_out());
        self.release_mark(turn);
        self.commit(turn);
        if !self.is_ready_for_handover(turn) && turn.now < until {
            return;
        }
        // A call or a commit under way could still reach into the next owner's time.
        let is_free = !timed_out && !self.committer.is_under_way();
        let Left { watermark, unfinished, .. } = self.progress();
        let (queue, committed) = (self.id, self.committer.acknowledged());
        self.release_lock(is_free, turn);
        self.gone();
        turn.source.release(queue);
        turn.report(Event::Revoked { queue, watermark, committed, unfinished });
    }
}
