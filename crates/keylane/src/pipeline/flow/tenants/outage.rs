//! Distinguishes the outage of one tenant from that of the whole service. State machines without
//! clock or I/O.
//!
//! This applies the breaker's rule for poison messages to tenants. A tenant is *down* if it fails
//! again after another tenant's call has started and succeeded. Its failures then no longer open
//! the consumer's breaker, and its messages can reach `give_up_after`.

use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::pipeline::flow::evidence::SuccessHistory;
use crate::pipeline::shared::failure::Suspicion;

/// Evidence from the calls of all tenants on whether the service works.
#[derive(Debug)]
pub(super) struct Peers<'a> {
    pub(super) evidence: &'a SuccessHistory,
    /// Whether the last call result was a success, ignoring tenants that are down.
    pub(super) are_working: &'a mut bool,
    /// How long the consumer's breaker has been open in total.
    pub(super) outage_time: Duration,
}

impl Peers<'_> {
    fn have_worked_since(&self, since: Instant) -> bool {
        *self.are_working && self.evidence.worked_at().is_some_and(|at| at >= since)
    }
}

/// A tenant's failures since its last success.
#[derive(Debug)]
pub(super) struct Outage {
    first_failure: Instant,
    /// Since when the tenant is known to be down.
    down_since: Option<Instant>,
    /// The value of [`Peers::outage_time`] at that time.
    outage_time: Duration,
    last_error: Arc<str>,
}

impl Outage {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            first_failure: now,
            down_since: None,
            outage_time: Duration::ZERO,
            last_error: Arc::default(),
        }
    }

    /// Records a failed call. `is_general` means that the consumer's breaker was open during the
    /// call.
    pub(super) fn record_failure(
        &mut self,
        error: &Arc<str>,
        is_general: bool,
        peers: &mut Peers<'_>,
        now: Instant,
    ) {
        self.last_error = Arc::clone(error);
        if !self.is_down() {
            self.outage_time = peers.outage_time;
        }
        if !is_general && peers.evidence.has_worked_since(self.first_failure) {
            self.down_since.get_or_insert(now);
        }
        if !self.is_down() {
            *peers.are_working = false;
        }
    }

    pub(super) fn is_down(&self) -> bool {
        self.down_since.is_some()
    }

    pub(super) fn last_error(&self) -> &str {
        &self.last_error
    }

    /// Returns whether a message has waited for the `limit` duration while its tenant was down. If
    /// the tenant's breaker is open, most of that time passes before the message's first call.
    /// The tenant must have been down for that long outside outages of the whole service.
    ///
    /// The outage may have spread to the whole service while the other tenants were idle. To rule
    /// that out, another tenant must also have had a success after the first half of the wait.
    pub(super) fn has_outlasted(
        &self,
        blame: &Suspicion,
        limit: Duration,
        peers: &Peers<'_>,
        now: Instant,
    ) -> bool {
        let waiting_since = blame.fetched_at.or(blame.first_failure).unwrap_or(now);
        let uncounted = peers.outage_time.saturating_sub(self.outage_time);
        let since = self.down_since.map(|down_since| (down_since + uncounted).max(waiting_since));
        since.is_some_and(|since| {
            now.saturating_duration_since(since) >= limit
                && peers.have_worked_since(since + limit / 2)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::Clock;

    #[test]
    fn an_old_success_of_another_tenant_is_no_evidence_against_a_message() {
        let (start, limit) = (Clock.now(), Duration::from_secs(3_600));
        let at = |seconds| start + Duration::from_secs(seconds);
        let (mut outage, mut evidence) = (Outage::new(start), SuccessHistory::default());
        evidence.record_success(at(1), Duration::ZERO);
        let mut peers =
            Peers { evidence: &evidence, are_working: &mut true, outage_time: Duration::ZERO };
        outage.record_failure(&Arc::from("refused"), false, &mut peers, at(2));
        let blame = Suspicion { first_failure: Some(start), ..Suspicion::NONE };
        assert!(outage.is_down() && !outage.has_outlasted(&blame, limit, &peers, at(4_000)));
        evidence.record_success(at(3_000), Duration::ZERO);
        let peers =
            Peers { evidence: &evidence, are_working: &mut true, outage_time: Duration::ZERO };
        assert!(!outage.has_outlasted(&blame, limit, &peers, at(3_001)));
        assert!(outage.has_outlasted(&blame, limit, &peers, at(4_000)));
        let peers = Peers { outage_time: Duration::from_secs(1_000), ..peers };
        assert!(!outage.has_outlasted(&blame, limit, &peers, at(4_000)));
        assert!(outage.has_outlasted(&blame, limit, &peers, at(4_602)));
    }
}
