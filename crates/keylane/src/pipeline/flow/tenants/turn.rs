//! What a shard and the tenant table exchange about one tenant's turn in a call.

use std::time::{Duration, Instant};

use super::fairness::Time;
use crate::control::TenantState;

/// A shard's request to start one call, or to add a tenant to a batch.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Request {
    pub(crate) shard: usize,
    pub(crate) messages: usize,
    /// The time of the shard's next tenant, as far as it knows.
    pub(crate) rival: Option<Time>,
    /// The consumer's breaker is open.
    pub(crate) is_outage: bool,
    /// The call has another tenant's messages already.
    pub(crate) joins: bool,
}

/// The right to start or join one call.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Grant {
    pub(crate) messages: usize,
    pub(crate) is_probe: bool,
    /// What the call has paid in advance, the tenant's time after that, and a new tenant's.
    pub(crate) charged: Time,
    pub(crate) time: Time,
    pub(crate) floor: Time,
    /// The tenant has had clearly less than its share.
    pub(crate) is_behind: bool,
    /// Other tenants may join the call.
    pub(crate) may_mix: bool,
    pub(super) joins: bool,
    pub(super) has_tokens: bool,
}

/// Why a call may not start.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Denial {
    /// The tenant has reached this time on other shards, so the rival may go first.
    Ahead(Time),
    /// The shard will get a notice.
    Queued {
        reason: TenantState,
        /// The tenant is within its own limits, and has only used up its part of the workers.
        is_crowded: bool,
    },
    /// The tenant may not join a batch. It may ask for a call of its own.
    Alone,
}

/// A tenant's part in a call.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Role {
    Sole,
    /// It has started a mixed batch, and has used this part of its time.
    First(Duration),
    /// The same for a batch that it has joined.
    Joined(Duration),
}

/// The end of a turn.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Ended {
    pub(crate) charged: Time,
    /// The duration of the whole call.
    pub(crate) took: Duration,
    pub(crate) role: Role,
    /// Set if the call has succeeded, and that was not recorded yet.
    pub(crate) success: Option<Success>,
}

impl Ended {
    pub(crate) fn sole(charged: Time, took: Duration) -> Self {
        Self { charged, took, role: Role::Sole, success: None }
    }
}

/// A call that has succeeded.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Success {
    pub(crate) started: Instant,
    /// One of its messages had failed before.
    pub(crate) is_retry: bool,
}
