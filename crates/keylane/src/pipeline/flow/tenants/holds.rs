//! Starts and ends the holds of tenants. During a hold, none of the tenant's calls starts.

use std::time::{Duration, Instant};

use super::{CallReport, TenantTable};
use crate::observer::Event;
use crate::pipeline::shared::tenant::Tenant;

impl TenantTable {
    /// Handles a message that the listener has postponed, by pausing all calls of its tenant if
    /// that is configured.
    pub(crate) fn postpone(&self, tenant: &Tenant, delay: Duration, now: Instant) {
        if self.holds_on_try_later {
            self.hold(tenant, delay, now);
        }
    }

    /// Starts a hold of the call's tenant once enough of its keys have been throttled.
    pub(in crate::pipeline::flow) fn infer_hold(&self, report: &CallReport, now: Instant) {
        let Some(tenant) = &report.tenant else { return };
        self.change(now, |state| {
            if let Some(delay) =
                state.update(tenant, |account, _, now| account.infer_hold(report, now))
            {
                let tenant =
                    state.accounts.get(&tenant.id()).map(|held| held.shown(state.hide_keys));
                state.events.push(Event::HoldStarted { tenant, delay });
            }
        });
    }

    pub(crate) fn hold(&self, tenant: &Tenant, delay: Duration, now: Instant) {
        self.change(now, |state| {
            if let Some(delay) = state.update(tenant, |account, _, now| account.hold(delay, now)) {
                let tenant =
                    state.accounts.get(&tenant.id()).map(|held| held.shown(state.hide_keys));
                state.events.push(Event::HoldStarted { tenant, delay });
            }
        });
    }

    /// Ends the hold of the named tenant, or of all tenants. Returns how many were held.
    pub(in crate::pipeline::flow) fn release_holds(
        &self,
        name: Option<&[u8]>,
        now: Instant,
    ) -> usize {
        self.change(now, |state| {
            let ids = name.map_or_else(|| state.sorted_ids(), |name| vec![self.named(name).id()]);
            let mut released = 0;
            for id in ids {
                let Some(account) = state.accounts.get_mut(&id) else { continue };
                if account.release(state.now) {
                    released += 1;
                    let tenant = Some(account.shown(state.hide_keys));
                    state.events.push(Event::HoldReleased { tenant });
                }
                state.settle(id);
            }
            released
        })
    }
}
