//! The states of a lane, and the reasons for which it waits.

use std::time::{Duration, Instant};

use keylane_source::DeadLetterReason;

use super::Held;

#[derive(Debug)]
pub(in crate::pipeline::shard) enum LaneState {
    /// The lane's first message can be called. The lane is listed in `Lanes::ready`.
    Ready,
    /// Some of the lane's messages are in a running call.
    Running,
    Blocked(Wait),
    /// The lane's first message waits for its ticket, or for the dead-letter sink.
    Outside,
    /// The lane waits for a call or a ticket that holds its key.
    WaitingForKey,
    /// The lane's next message is being read from the spill file.
    Loading,
    /// The lane's next message is to be skipped or dead-lettered. The lane is listed in
    /// `Lanes::purging`.
    Purging,
    /// The lane has only messages that have succeeded with auto-commit off, and wait for the
    /// listener to commit them.
    Idle,
}

/// The reason why a lane is blocked.
#[derive(Debug)]
pub(in crate::pipeline::shard) enum Wait {
    Timer {
        at: Instant,
        reason: Reason,
    },
    /// The sink has permanently refused the dead letter for the lane's first message, so an
    /// operator has to act.
    Refused,
    /// A rule pauses the key until the rule is removed.
    Paused,
    /// The queue is being handed over to its next owner, and the lane's first message lies above
    /// the [ceiling](crate::pipeline::shard::inspect::level), so the message is left to that owner.
    Handover,
    /// The consumer is stopping, and the lane will not run again.
    Stop,
}

/// Why a lane waits for a timer.
#[derive(Debug)]
pub(in crate::pipeline::shard) enum Reason {
    Backoff,
    /// The lane's first message is out of retries or was rejected, but the dead-letter budget is
    /// used up or its topic is down.
    OverBudget,
    /// The timer triggers a periodic check of whether other messages have succeeded, which can end
    /// this wait.
    Watching(Watch),
    Postponed,
    /// The key has been waiting for a token of its rate limit since this time.
    Throttled(Instant),
    /// The lane's first message waits until crash isolation lets it run. The timer is only a
    /// fallback in case that wake-up is missed.
    Isolation,
    /// The sink failed to store the dead letter for the lane's first message. It is sent again when
    /// the timer expires.
    Resend(Box<Letter>),
}

/// A wait that can end early when other messages succeed.
#[derive(Debug, Clone, Copy)]
pub(in crate::pipeline::shard) enum Watch {
    /// The message has been malformed since this time. It waits for a token of the dead-letter
    /// budget. `failed_at` is the end of the message's last call.
    Malformed { since: Instant, failed_at: Instant },
    /// The message has been rejected since this time, and waits for a token too. Its backoff precedes
    /// the first check.
    Rejected { since: Instant },
    /// The service has asked for no calls until this time. If another call succeeds, the request is
    /// assumed to have come from only one instance of the service, and the wait ends.
    RetryAfter { until: Instant },
}

impl Reason {
    pub(in crate::pipeline::shard) fn until(self, at: Instant) -> Wait {
        Wait::Timer { at, reason: self }
    }
}

/// A lane whose timer has expired.
pub(in crate::pipeline::shard) enum Woken {
    /// The lane is ready. The duration is how long it waited for its key's rate limit.
    Ready(Duration),
    Resend(Box<Held>, Box<Letter>),
    /// The lane's first message. The caller has to check whether the wait is over, and then requeue
    /// the message.
    Watching(Box<Held>, Watch),
}

/// The state of a dead letter that the sink has not stored yet.
#[derive(Debug, Clone)]
pub(in crate::pipeline::shard) struct Letter {
    pub(in crate::pipeline::shard) reason: DeadLetterReason,
    /// The number of times that the sink has failed to store the dead letter.
    pub(in crate::pipeline::shard) failures: u32,
    /// The sink's last error.
    pub(in crate::pipeline::shard) error: Option<String>,
}

impl Letter {
    pub(in crate::pipeline::shard) fn new(reason: DeadLetterReason) -> Self {
        Self { reason, failures: 0, error: None }
    }
}
