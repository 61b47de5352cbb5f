//! The end of a queue that the group takes away: its calls end, the last commit is stored, and the queue
//! is released. Calls have `revoke_timeout` and the commit a quarter more, unless the source grants
//! less.

use std::time::{Duration, Instant};

use keylane_source::{QueueId, ResetCause};

use super::{Committer, Left, Queue, Reading, State};
use crate::observer::Event;
use crate::pipeline::pull::turn::Turn;
use crate::pipeline::shared::epoch::Phase;

/// A queue on its way back to the group.
#[derive(Debug)]
pub(crate) struct Closing {
    /// `None`: nothing of it is to be committed.
    pub(super) reading: Option<Reading>,
    /// The bound.
    until: Instant,
    /// Additional time for the last commit.
    commit_time: Duration,
    /// Shards in which something of the queue was under way when last looked at.
    pub(in crate::pipeline) busy: Vec<usize>,
    /// Nothing counts any more; the last commit is awaited.
    pub(in crate::pipeline) fenced: bool,
    /// A call was still under way at the bound: the lock is left to expire.
    pub(super) timed_out: bool,
}

impl Closing {
    pub(super) fn next_due(&self, committer: &Committer) -> Instant {
        let commit = committer.next_due().filter(|_| self.fenced);
        commit.map_or(self.until, |at| at.min(self.until))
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
        let busy = self.end_epoch(Phase::Closing, turn);
        let wanted = turn.config.revoke_timeout + turn.config.revoke_timeout / 4;
        let granted = turn.source.revoke_time(wanted).min(wanted);
        let commit_time = granted / 5;
        let until = turn.now + (granted - commit_time);
        let reading = match std::mem::replace(&mut self.state, State::Gone) {
            State::Reading(reading) => Some(reading),
            _ => None,
        };
        let closing =
            Closing { reading, until, commit_time, busy, fenced: false, timed_out: false };
        self.state = State::Closing(closing);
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
        closing.busy.retain(|&shard| turn.shards.busy_with(shard, self.id).is_some());
        if !closing.busy.is_empty() && turn.now < closing.until {
            return;
        }
        if !closing.fenced {
            closing.fence(self.id, turn);
        }
        self.commit(turn);
        let is_stored = self.is_stored(turn);
        let State::Closing(closing) = &self.state else { return };
        if !is_stored && turn.now < closing.until {
            return;
        }
        // A call or a commit under way could still reach into the next owner's time.
        let is_free = !closing.timed_out && !self.committer.is_under_way();
        let Left { watermark, unfinished, .. } = self.progress();
        let (queue, committed) = (self.id, self.committer.acknowledged());
        self.release_lock(is_free, turn);
        self.gone();
        turn.source.release(queue);
        turn.report(Event::Revoked { queue, watermark, committed, unfinished });
    }
}

impl Closing {
    /// All calls have ended, or the bound has come: nothing counts any more.
    fn fence(&mut self, queue: QueueId, turn: &mut Turn<'_>) {
        self.fenced = true;
        self.timed_out = !self.busy.is_empty();
        // The last commit has as long again as a short drain would have had.
        self.until = self.until.max(turn.now) + self.commit_time;
        if let Some(reading) = &self.reading {
            reading.epoch.move_to(Phase::Fenced);
        }
        for shard in std::mem::take(&mut self.busy) {
            if let Some((offset, key)) = turn.shards.busy_with(shard, queue) {
                turn.report(Event::RevokeTimedOut { queue, shard, offset, key });
            }
            turn.shards.cancel_fenced(shard);
        }
    }
}
