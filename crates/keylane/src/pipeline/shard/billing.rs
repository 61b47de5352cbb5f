//! Who pays for a call: one tenant, the tenants of a mixed batch, or nobody.

use std::ops::Range;
use std::time::Instant;

use crate::pipeline::flow::tenants::Time;
use crate::pipeline::shared::tenant::Tenant;

/// What the tenant table has to be told when a call ends. It is empty without tenants.
#[derive(Debug, Default, Clone)]
pub(super) struct Billing {
    /// The listener time that the tenant of the first message has paid in advance.
    pub(super) charged: Time,
    /// The further tenants of a mixed batch, in the order of their messages.
    pub(super) joined: Vec<Joined>,
    /// The call has started [directly](super::arrival_order).
    pub(super) is_direct: bool,
    /// It probes its tenant's open breaker.
    pub(super) is_probe: bool,
    /// The call's start, if it has succeeded and the table does not know that yet.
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

    /// The first tenant's messages, in a call of so many.
    pub(super) fn first_part(&self, messages: usize) -> Range<usize> {
        0..self.joined.first().map_or(messages, |joined| joined.messages.start)
    }

    /// Each tenant's messages, in a call of so many.
    pub(super) fn parts(&self, messages: usize) -> impl Iterator<Item = Range<usize>> {
        let joined = self.joined.iter().map(|joined| joined.messages.clone());
        [self.first_part(messages)].into_iter().chain(joined)
    }
}
