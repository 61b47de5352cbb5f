//! The wait for a queue's running calls at the end of an epoch: in a revoke, a pause or a seek.

use std::time::Instant;

use keylane_source::QueueId;

use crate::observer::Event;
use crate::pipeline::pull::turn::Turn;
use crate::pipeline::shared::epoch::{Epoch, Phase};

/// The grace period of a queue's calls, tickets and dead letters.
#[derive(Debug)]
pub(crate) struct Drain {
    queue: QueueId,
    until: Instant,
    state: State,
}

#[derive(Debug, PartialEq, Eq)]
enum State {
    /// These shards were busy with the queue at the last poll.
    Waiting(Vec<usize>),
    Idle,
    TimedOut,
}

impl Drain {
    pub(super) fn new(queue: QueueId, busy: Vec<usize>, until: Instant) -> Self {
        Self { queue, until, state: State::Waiting(busy) }
    }

    /// The end of the grace period.
    pub(super) fn until(&self) -> Instant {
        self.until
    }

    /// Returns whether a call outlasted the grace period.
    pub(super) fn has_timed_out(&self) -> bool {
        self.state == State::TimedOut
    }

    /// Fences `epoch` once the calls have ended or their time is up, and reports those that still
    /// run. Returns whether the drain is over.
    pub(super) fn poll(&mut self, epoch: Option<&Epoch>, turn: &Turn<'_>) -> bool {
        let (queue, State::Waiting(busy)) = (self.queue, &mut self.state) else { return true };
        busy.retain(|&shard| turn.shards.busy_with(shard, queue).is_some());
        if !busy.is_empty() && turn.now < self.until {
            return false;
        }
        if let Some(epoch) = epoch {
            epoch.move_to(Phase::Fenced);
        }
        // This takes the mutex of each busy shard, so no bit is set afterwards.
        for &shard in &*busy {
            if let Some((offset, key)) = turn.shards.busy_with(shard, queue) {
                turn.report(Event::RevokeTimedOut { queue, shard, offset, key });
            }
            turn.shards.cancel_fenced(shard);
        }
        self.state = if busy.is_empty() { State::Idle } else { State::TimedOut };
        true
    }
}
