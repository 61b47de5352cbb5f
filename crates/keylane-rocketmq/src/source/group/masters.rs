//! When each broker of a topic may last have lost its locks.

use std::collections::BTreeMap;
use std::time::Instant;

use crate::Route;

/// By broker name. An entry outlives the route, because its broker may return.
#[derive(Default)]
pub(super) struct Masters(BTreeMap<&'static str, Master>);

struct Master {
    /// The last known address.
    address: Option<String>,
    locks_lost_at: Option<Instant>,
}

impl Masters {
    /// Returns the addresses of the masters that have changed.
    pub(super) fn update(&mut self, route: &Route, now: Instant) -> Vec<String> {
        let mut changed = Vec::new();
        for (name, address) in route.brokers() {
            let first = || Master { address: address.map(Into::into), locks_lost_at: None };
            let master = self.0.entry(name).or_insert_with(first);
            if let Some(address) = address.filter(|_| master.address.as_deref() != address) {
                *master = Master { address: Some(address.into()), locks_lost_at: Some(now) };
                changed.push(address.into());
            }
        }
        changed
    }

    /// A lost connection may be a restart.
    pub(super) fn disconnected(&mut self, address: &str, now: Instant) {
        for master in self.0.values_mut().filter(|m| m.address.as_deref() == Some(address)) {
            master.locks_lost_at = Some(now);
        }
    }

    /// A proxy could not reach this broker, which may be a restart too.
    pub(super) fn unreachable(&mut self, broker: &str, now: Instant) {
        if let Some(master) = self.0.get_mut(broker) {
            master.locks_lost_at = Some(now);
        }
    }

    pub(super) fn locks_lost_at(&self, broker: &str) -> Option<Instant> {
        self.0.get(broker)?.locks_lost_at
    }
}
