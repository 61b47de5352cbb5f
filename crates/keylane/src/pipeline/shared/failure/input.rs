//! The inputs of a message's failure state: the results of its calls, and the facts that flow
//! control reports.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::retry::Random;
use crate::config::FailurePolicy;
use crate::pipeline::shared::history::PastFailure;

/// Something that has happened to a message.
#[derive(Debug)]
pub(crate) enum Input<'a> {
    /// An attempt has failed. `earlier_attempts` are those that the source reports.
    Failed {
        error: Arc<str>,
        requested_delay: Option<Duration>,
        earlier_attempts: u32,
        limits: Limits<'a>,
    },
    /// The service is unavailable, or has rejected the message beyond the dead-letter budget.
    /// `is_excused` means that this happened during an outage.
    Refused {
        error: Arc<str>,
        is_rejected: bool,
        is_excused: bool,
        limits: Limits<'a>,
    },
    /// The message is malformed, and the dead-letter budget is used up.
    Malformed {
        error: Arc<str>,
        limits: Limits<'a>,
    },
    /// An attempt has failed during an outage.
    Excused(Arc<str>),
    /// An orderly listener has suspended the batch that begins with the message.
    Suspended(Arc<str>),
    Postponed {
        is_throttled: bool,
        now: Instant,
    },
    RolledBack(Instant),
    /// The listener has skipped the message or asked for its dead letter, which uses an attempt.
    Dismissed,
    /// Crash isolation blames the message. Each of the `crashes` counts as an attempt.
    Crashed {
        error: Arc<str>,
        crashes: u32,
    },
    /// The sink has permanently refused the message's dead letter.
    LetterRefused(Arc<str>),
    /// The message's first call is a probe of its tenant's open breaker.
    Probes {
        fetched_at: Instant,
    },
    /// Flow control has recorded a failure. The input for the failure itself follows.
    Observed(Observation),
    /// An outage explains the message's failures so far.
    Outage,
    /// Flow control has judged the exhausted message, which has this last error.
    Judged(Exhaustion, &'a Arc<str>),
    /// The message has failed, and was unfinished in an earlier epoch.
    Restored(Restored),
}

/// What decides whether and when a message is retried.
#[derive(Debug)]
pub(crate) struct Limits<'a> {
    pub(crate) policy: &'a FailurePolicy,
    pub(crate) random: &'a mut Random,
    /// How long the consumer's breaker has been open in total.
    pub(crate) outage_time: Duration,
    pub(crate) now: Instant,
}

/// The evidence with which flow control tells a poison message from an outage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Suspicion {
    /// When the message first failed. An outage does not reset this.
    pub(crate) first_failure: Option<Instant>,
    pub(crate) last_failure: Option<Instant>,
    /// When the message was fetched. Only set if its first call was a probe of its tenant's open
    /// breaker.
    pub(crate) fetched_at: Option<Instant>,
    /// Whether the message has failed while the downstream service was working.
    pub(crate) is_suspect: bool,
    /// Whether another call of its topic started and succeeded between the message's last two
    /// failures.
    pub(crate) fails_alone: bool,
    /// Whether the message has failed during an outage of its topic, and not since.
    pub(crate) is_topic_down: bool,
    /// Whether the message's tenant was down at its last failure, while others worked.
    pub(crate) is_tenant_down: bool,
    /// Whether `give_up_after` has passed while the message's tenant was down and other tenants'
    /// calls succeeded.
    pub(crate) is_abandoned: bool,
    pub(crate) candidacy: Candidacy,
    /// Whether the message's last failure may end the wait of an impasse.
    pub(crate) is_overdue: bool,
}

/// Whether a message may be given up in an *impasse*, a period in which no call succeeds. Neither an
/// outage nor a rebalance resets this.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Candidacy {
    /// The message has not failed with an ordinary error.
    None,
    /// The message first failed with an ordinary error at this time.
    Since(Instant),
    /// The listener has reported for this message that its service is unavailable.
    Exempt,
}

impl Candidacy {
    pub(crate) fn merge(self, other: Self) -> Self {
        match (self, other) {
            (Self::Exempt, _) | (_, Self::Exempt) => Self::Exempt,
            (Self::Since(one), Self::Since(other)) => Self::Since(one.min(other)),
            (Self::None, only) | (only, Self::None) => only,
        }
    }
}

impl Suspicion {
    pub(crate) const NONE: Self = Self {
        first_failure: None,
        last_failure: None,
        fetched_at: None,
        is_suspect: false,
        fails_alone: false,
        is_topic_down: false,
        is_tenant_down: false,
        is_abandoned: false,
        candidacy: Candidacy::None,
        is_overdue: false,
    };
}

/// The kind of failure that a shard reports to flow control.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Reported {
    Failed,
    /// The listener has also chosen the retry delay.
    FailedWithDelay,
    Suspended,
}

/// The facts about one failure. The shard creates them, and flow control completes them.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Observation {
    pub(super) reported: Reported,
    /// Whether the breaker of the message's tenant has opened since the message first failed.
    pub(super) is_refund_due: bool,
    pub(crate) suspicion: Suspicion,
    /// Whether the message gets no retry: its key is dead, its tenant is down, or it is overdue.
    pub(crate) is_last_attempt: bool,
    /// Whether the message's retries start again, because an outage of its topic has ended.
    pub(crate) restarts: bool,
}

impl Observation {
    pub(crate) fn new(reported: Reported, mut suspicion: Suspicion, is_refund_due: bool) -> Self {
        if reported == Reported::Suspended {
            // Any message of the batch may have caused the failure, so do not blame the first.
            suspicion.first_failure = None;
        }
        Self { reported, is_refund_due, suspicion, is_last_attempt: false, restarts: false }
    }
}

/// What the queue's history knows about a message.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Restored {
    /// The end of the first epoch that fetched the message.
    pub(crate) fetched_at: Option<Instant>,
    pub(crate) past: Option<PastFailure>,
    /// Whether the consumer's or the tenant's breaker has opened since the `past` failure.
    pub(crate) has_opened: bool,
    pub(crate) outage_time: Duration,
    pub(crate) now: Instant,
}

/// What happens to a message that has exhausted its retries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Exhaustion {
    /// The failure policy applies.
    Confirmed,
    /// An outage may be starting: check again after this delay.
    Undecided(Duration),
    /// There is an outage: the message is retried.
    Excused,
    /// The dead-letter budget is used up: the message is retried.
    OverBudget,
    /// There is an outage of the message's topic: the message is retried, and its retries start
    /// again after the outage.
    TopicDown,
}
