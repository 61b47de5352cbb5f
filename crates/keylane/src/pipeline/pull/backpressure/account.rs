//! One epoch's share of the budget.

use super::Limit;
use super::budget::{Parked, Used};
use super::span::Span;
use super::stall::Stall;
use crate::pipeline::shard::OVERHEAD;

/// The budget that one epoch of a queue holds. Only [`Backpressure`](super::Backpressure) changes
/// these numbers, so its totals equal the sums over all accounts.
#[derive(Debug)]
pub(crate) struct Account {
    pub(super) used: Used,
    /// The messages that are parked behind their own key. `used` has already been adjusted for
    /// them.
    pub(super) parked: Parked,
    /// The bytes of uncommitted outputs, which are included in `used`.
    pub(super) output_bytes: usize,
    /// The size of the backlog's last message, if it exceeds a fetch's limit.
    pub(super) oversize: usize,
    /// The largest byte reserve that this epoch has had.
    pub(super) reserve_max: usize,
    limit: Option<Limit>,
    pub(crate) span: Span,
    pub(crate) stall: Stall,
}

impl Account {
    pub(super) fn new(span_max: u64) -> Self {
        Self {
            used: Used::default(),
            parked: Parked::default(),
            output_bytes: 0,
            oversize: 0,
            reserve_max: 0,
            limit: None,
            span: Span::new(span_max),
            stall: Stall::default(),
        }
    }

    /// Returns the limit that stopped the last admission, if any.
    pub(crate) fn limit(&self) -> Option<Limit> {
        self.limit
    }

    pub(crate) fn set_limit(&mut self, limit: Option<Limit>) {
        self.limit = limit;
    }

    /// Returns the messages and bytes that count against the limits.
    pub(crate) fn used(&self) -> Used {
        self.used
    }

    /// Returns the number of admitted, unreleased messages, including parked ones.
    pub(crate) fn in_flight(&self) -> usize {
        self.used.messages + self.parked.messages()
    }

    /// Returns the number of messages in memory, and the bytes that they would use if all of them
    /// were parked.
    pub(super) fn resident(&self) -> Used {
        Used {
            messages: self.used.messages + self.parked.resident.messages,
            bytes: self.used.bytes - self.output_bytes + self.used.messages * OVERHEAD,
        }
    }

    /// Returns a corrected count of parked messages, if the number of `finished` messages exceeds
    /// the number that were not parked. Some finished messages must then have been counted as
    /// parked. At least one message always counts as not parked, because a queue without such a
    /// message may admit a new message regardless of the limits.
    pub(super) fn parked_without(&self, finished: usize) -> Option<Parked> {
        let (excess, mut parked) = ((finished + 1).saturating_sub(self.used.messages), self.parked);
        if excess == 0 || parked.resident.messages == 0 {
            return None;
        }
        parked.resident.messages = parked.resident.messages.saturating_sub(excess);
        Some(if parked.messages() == 0 { Parked::default() } else { parked })
    }
}
