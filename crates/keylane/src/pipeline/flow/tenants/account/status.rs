//! Describes one tenant for events and reports.

use std::time::{Duration, Instant};

use super::Account;
use crate::control::{TenantState, TenantStatus};
use crate::observer::Event;
use crate::pipeline::shared::tenant::Tenant;
use crate::report::ShownKey;

fn shown(tenant: &Tenant, is_route: bool, hide_keys: bool) -> ShownKey {
    match is_route {
        true => ShownKey::route(tenant.name()),
        false => ShownKey::new(Some(tenant.name()), hide_keys),
    }
}

impl Account {
    pub(in super::super) fn shown(&self, hide_keys: bool) -> ShownKey {
        shown(&self.tenant, self.share.is_some(), hide_keys)
    }

    /// Returns how long the tenant's breaker has been open in total.
    pub(in super::super) fn open_time(&self, now: Instant) -> Duration {
        self.limiter.breaker().map_or(Duration::ZERO, |breaker| breaker.open_time(now))
    }

    pub(in super::super) fn take_events(&mut self, hide_keys: bool, now: Instant) -> Vec<Event> {
        let tenant = || shown(&self.tenant, self.share.is_some(), hide_keys);
        let events =
            self.limiter.breaker_mut().into_iter().flat_map(|breaker| breaker.events.drain(..));
        let convert = |event| match event {
            Event::BreakerOpened { error } => {
                (self.opened_at, self.notifies_all) = (Some(now), true);
                Some(Event::TenantFailing { tenant: tenant(), error })
            }
            Event::BreakerClosed { open_for } => {
                Some(Event::TenantRecovered { tenant: tenant(), open_for })
            }
            _ => None,
        };
        events.filter_map(convert).collect()
    }

    pub(in super::super) fn describe(&self, status: &mut TenantStatus, now: Instant) {
        let is_limited = self.queue.iter().any(|queued| queued.turn_ends.is_none());
        status.state = match self.obstacle(now) {
            Some(obstacle) => obstacle,
            None if self.is_down() => TenantState::Failing,
            None if is_limited => TenantState::Limited,
            None => TenantState::Active,
        };
        status.running += self.usage.running() as u64;
        status.weight = self.occupant().weight;
        status.error = self.outage.as_ref().map(|outage| outage.last_error().to_owned());
        status.held_for = self.limiter.held_for(now);
        status.is_at_own_limit = self.own_room(now) == 0;
    }
}
