//! Describes the tenants of all shards.

use std::cmp::Reverse;
use std::time::{Duration, Instant};

use super::SourceLoop;
use crate::control::{TenantState, TenantStatus};
use crate::health::{Problem, ProblemKind, cause_of};
use crate::observer::LONG_HOLD;
use crate::pipeline::shard::TenantLoads;

/// A tenant whose messages wait this long is a problem, unless `stall_after` is shorter.
const BACKLOGGED: Duration = Duration::from_secs(10);

/// How many tenants get a problem of their own.
const NAMED: usize = 5;

impl SourceLoop {
    /// Returns the tenants with unfinished messages, ordered by the severity of their state, then
    /// by backlog.
    pub(crate) fn tenants(&self, now: Instant) -> Vec<TenantStatus> {
        let mut tenants: Vec<_> = self.tenant_loads(now).into_values().map(|it| it.1).collect();
        tenants.sort_by_key(|status| Reverse((status.state, status.waiting)));
        tenants
    }

    pub(super) fn tenant_loads(&self, now: Instant) -> TenantLoads {
        let mut loads = TenantLoads::new();
        if let Some(table) = &self.flow().tenants {
            self.shards.iter().for_each(|cell| cell.shard.lock().add_tenants(&mut loads, now));
            loads.values_mut().for_each(|(tenant, status)| table.describe(tenant, status, now));
        }
        loads
    }

    pub(super) fn tenant_problems(&self, now: Instant) -> Vec<Problem> {
        let after = BACKLOGGED.min(self.config.stall_after);
        // Routes are few, so each gets a problem of its own.
        let has_routes = self.config.has_independent_topics();
        let mut tenants = self.tenants(now);
        tenants.retain(|status| {
            let is_held_long = status.held_for.is_some_and(|left| left >= LONG_HOLD);
            // Ignore an active tenant: its old messages only wait for their own key or for a
            // worker, which is not a problem of the tenant.
            let is_held_back = status.state != TenantState::Active && status.age >= after;
            status.state == TenantState::Failing || is_held_back || is_held_long
        });
        let (mut named, mut more) = (Vec::<(Problem, usize)>::new(), 0);
        for status in &tenants {
            let error = status.error.as_deref().filter(|_| status.state == TenantState::Failing);
            let cause = error.map(cause_of);
            let merges = cause.is_some() && !has_routes;
            match named.iter().position(|(problem, _)| merges && problem.cause == cause) {
                Some(index) => named[index].1 += 1,
                None if named.len() == NAMED && !has_routes => more += 1,
                None => {
                    let problem =
                        Problem::new(ProblemKind::Tenant, None, describe(status, has_routes));
                    named.push((Problem { cause, ..problem }, 0));
                }
            }
        }
        let named = named.into_iter().map(|(mut problem, alike)| {
            problem
                .what
                .extend((alike > 0).then(|| format!("; other tenants with this error: {alike}")));
            problem
        });
        let more = (more > 0).then(|| format!("{more} more tenants are failing or backlogged"));
        let failing =
            tenants.iter().find(|status| status.state == TenantState::Failing).map(|status| {
                let noun = status.tenant.tenant_noun();
                let what =
                    format!("a {noun}'s calls keep failing; the problem `tenant` has its error");
                Problem::new(ProblemKind::TenantFailing, None, what)
            });
        named
            .chain(more.map(|what| Problem::new(ProblemKind::Tenant, None, what)))
            .chain(failing)
            .collect()
    }
}

/// Describes a tenant's status, with a hint on how to end its wait. The status of a tenant under a
/// hold already includes such a hint.
fn describe(status: &TenantStatus, is_route: bool) -> String {
    let remedy = match status.state {
        TenantState::Limited if is_route => " (see the route's `concurrency`)",
        TenantState::Failing if is_route => {
            " (until a call succeeds; if only poison messages are left, `keylane unblock`)"
        }
        TenantState::Limited => " (see `tenants.concurrency` and `tenants.rate`)",
        TenantState::Paused => " (in a service, `keylane rules remove` ends the pause)",
        TenantState::Failing => " (until a call succeeds, or `failure.give_up_after`)",
        TenantState::Active | TenantState::Held => "",
    };
    format!("{status}{remedy}")
}
