//! A snapshot of a consumer's health report, and of the flow-control state that it should describe.

use std::time::{Duration, Instant};

use crate::control::TenantState;
use crate::health::{Problem, ProblemKind};
use crate::metrics::BreakerState;
use crate::pipeline::pull::source_loop::SourceLoop;

#[derive(Debug)]
pub(super) struct Sample {
    pub(super) time: Duration,
    pub(super) problems: Vec<Problem>,
    pub(super) running: usize,
    pub(super) limit: usize,
    /// The tenants that are failing or held.
    pub(super) restricted_tenants: Vec<u32>,
    limited_tenants: Vec<u32>,
    ceiling: usize,
    is_open: bool,
    is_held: bool,
}

impl Sample {
    pub(super) fn take(source_loop: &SourceLoop, start: Instant, time: Duration) -> Self {
        let flow = source_loop.flow();
        let metrics = flow.metrics(start + time);
        let tenants = source_loop.tenants(start + time);
        let tenants = |states: &[TenantState]| {
            let found = tenants.iter().filter(|tenant| states.contains(&tenant.state));
            let names = found.filter_map(|it| it.tenant.bytes()?.try_into().ok());
            names.map(u32::from_be_bytes).collect()
        };
        Self {
            time,
            problems: source_loop.health(start + time).problems,
            running: source_loop
                .shards()
                .iter()
                .map(|cell| cell.shard.lock().in_flight().running())
                .sum(),
            limit: metrics.concurrency_limit.unwrap_or(usize::MAX),
            restricted_tenants: tenants(&[TenantState::Failing, TenantState::Held]),
            limited_tenants: tenants(&[TenantState::Limited]),
            ceiling: flow.ceiling.calls,
            is_open: metrics.breaker != BreakerState::Closed,
            is_held: metrics.held_for.is_some(),
        }
    }

    /// Returns whether the consumer's breaker is open, or it holds all calls.
    pub(super) fn is_restricted(&self) -> bool {
        self.is_open || self.is_held
    }

    /// Returns whether only the configured concurrency keeps messages waiting.
    pub(super) fn is_at_capacity(&self) -> bool {
        self.limit >= self.ceiling && 2 * self.running >= self.ceiling
    }

    pub(super) fn has(&self, kind: ProblemKind) -> bool {
        self.problems.iter().any(|problem| problem.kind == kind)
    }

    /// Returns whether the health report says that the route of this topic is failing.
    pub(super) fn names_route(&self, topic: usize) -> bool {
        let start = format!("route {:?} is failing", ["incidents", "other"][topic]);
        self.problems.iter().any(|problem| problem.what.starts_with(&start))
    }

    /// Returns whether the health report names a problem that really delays a message of this
    /// tenant.
    pub(super) fn explains(&self, tenant: u32, has_failed: bool) -> bool {
        let is_tenant_delayed =
            self.restricted_tenants.contains(&tenant) || self.limited_tenants.contains(&tenant);
        let reasons = [
            (self.is_open, ProblemKind::CircuitBreaker),
            (self.is_held, ProblemKind::Postponed),
            (is_tenant_delayed, ProblemKind::Tenant),
            (self.limit < self.ceiling && !self.is_restricted(), ProblemKind::AdaptiveLimit),
            (has_failed, ProblemKind::Retry),
            (has_failed, ProblemKind::DeadLetterBudget),
        ];
        reasons.into_iter().any(|(applies, kind)| applies && self.has(kind))
    }
}
