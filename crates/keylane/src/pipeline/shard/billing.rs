//! Records which tenants a call's listener time is attributed to: one tenant, several for a mixed
//! batch, or none.

use std::ops::Range;
use std::time::Instant;

use crate::pipeline::flow::tenants::Time;
use crate::pipeline::shared::tenant::Tenant;

/// The tenants' usage to report to the tenant table when a call ends. Empty without tenants.
#[derive(Debug, Default, Clone)]
pub(super) struct Billing {
    /// The estimated listener time that was added in advance to the usage of the first message's
    /// tenant.
    pub(super) charged: Time,
    /// The further tenants of a mixed batch, in the order of their messages.
    pub(super) joined: Vec<Joined>,
    /// The call was started [directly](super::fill::arrival_order), without admission by the tenant
    /// table.
    pub(super) is_direct: bool,
    /// The call is a probe of its tenant's open circuit breaker.
    pub(super) is_probe: bool,
    /// The call's start time, if it has succeeded and that is not yet recorded in the tenant table.
    pub(super) unrecorded_success: Option<Instant>,
}

/// A tenant that has joined a batch.
#[derive(Debug, Clone)]
pub(super) struct Joined {
    pub(super) tenant: Tenant,
    pub(super) messages: Range<usize>,
    pub(super) charged: Time,
}

impl Billing {
    pub(super) fn is_mixed(&self) -> bool {
        !self.joined.is_empty()
    }

    /// Returns the index range of the first tenant's messages. `messages` is the length of the
    /// call.
    pub(super) fn first_part(&self, messages: usize) -> Range<usize> {
        0..self.joined.first().map_or(messages, |joined| joined.messages.start)
    }

    /// Returns the index range of each tenant's messages. `messages` is the length of the call.
    pub(super) fn parts(&self, messages: usize) -> impl Iterator<Item = Range<usize>> {
        let joined = self.joined.iter().map(|joined| joined.messages.clone());
        [self.first_part(messages)].into_iter().chain(joined)
    }
}
