//! The states of a lane, and what it can wait for.

use std::time::{Duration, Instant};

use keylane_source::DeadLetterReason;

use super::Held;

#[derive(Debug)]
pub(in crate::pipeline::shard) enum LaneState {
    /// Its first message is the next to be called; the lane stands in `ready`.
    Ready,
    /// Some of its messages are in a running call.
    Running,
    Blocked(Wait),
    /// Its head is a ticket's or the sink's.
    Outside,
    /// Waits for a call or a ticket that holds its key.
    Behind,
    /// Its next message is being read from the spill file.
    Loading,
    /// Its next message is to be skipped or dead-lettered; the lane stands in `purging`.
    Purging,
    /// Has kept messages and nothing to do.
    Idle,
}

/// What the head of a lane waits for.
#[derive(Debug)]
pub(in crate::pipeline::shard) enum Wait {
    Timer {
        at: Instant,
        reason: Reason,
    },
    /// An operator: the sink will never take its dead letter.
    Refused,
    /// The removal of a rule.
    Paused,
    /// The queue's next owner: it lies above the ceiling of a queue that is being levelled.
    Handover,
    /// The end of the consumer.
    Stop,
}

/// Why a lane waits for a timer.
#[derive(Debug)]
pub(in crate::pipeline::shard) enum Reason {
    Backoff,
    /// It is exhausted or rejected, but the dead-letter budget is used up.
    OverBudget,
    /// The timer only checks whether this wait is over.
    Watching(Watch),
    Postponed,
    /// Its key has had no token since then.
    Throttled(Instant),
    /// Crash isolation has not given it a pass. The timer is only a fallback.
    Isolation,
    /// Its dead letter is to be sent again.
    Resend(Box<Letter>),
}

/// A wait that other messages can end by succeeding.
#[derive(Debug, Clone, Copy)]
pub(in crate::pipeline::shard) enum Watch {
    /// It has been malformed since then, and waits for evidence that the format has not changed.
    Malformed { since: Instant },
    /// The service has asked for no call until then. A success shows that only one instance meant it.
    RetryAfter { until: Instant },
}

impl Reason {
    pub(in crate::pipeline::shard) fn until(self, at: Instant) -> Wait {
        Wait::Timer { at, reason: self }
    }
}

/// A lane whose timer has expired.
pub(in crate::pipeline::shard) enum Woken {
    /// It is ready, and was throttled for so long.
    Ready(Duration),
    Resend(Box<Held>, Box<Letter>),
    /// Its head has to be requeued or dead-lettered.
    Watching(Box<Held>, Watch),
}

/// A dead letter under way.
#[derive(Debug, Clone)]
pub(in crate::pipeline::shard) struct Letter {
    pub(in crate::pipeline::shard) reason: DeadLetterReason,
    /// The number of times that the sink has failed to take it.
    pub(in crate::pipeline::shard) failures: u32,
    /// The sink's last error.
    pub(in crate::pipeline::shard) error: Option<String>,
}

impl Letter {
    pub(in crate::pipeline::shard) fn new(reason: DeadLetterReason) -> Self {
        Self { reason, failures: 0, error: None }
    }
}
