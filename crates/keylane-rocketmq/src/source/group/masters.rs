//! When each broker of a topic may last have lost its locks.

use std::collections::BTreeMap;
use std::time::Instant;

use crate::{Error, Route};

/// By broker name. An entry outlives the route, because its broker may return.
#[derive(Default)]
pub(super) struct Masters(BTreeMap<&'static str, Master>);

struct Master {
    /// The last known address.
    address: Option<String>,
    /// When it may last have lost its locks, and the evidence for that.
    lock_loss: Option<(Instant, Error)>,
}

impl Masters {
    /// Returns the addresses of the masters that have changed.
    pub(super) fn update(&mut self, route: &Route, now: Instant) -> Vec<String> {
        let mut changed = Vec::new();
        for (name, address) in route.brokers() {
            let first = || Master { address: address.map(Into::into), lock_loss: None };
            let master = self.0.entry(name).or_insert_with(first);
            if let Some(address) = address.filter(|_| master.address.as_deref() != address) {
                let cause = Error::unreachable(format!("{name} has a new master"));
                *master = Master { address: Some(address.into()), lock_loss: Some((now, cause)) };
                changed.push(address.into());
            }
        }
        changed
    }

    /// A lost connection may be a restart.
    pub(super) fn disconnected(&mut self, address: &str, error: &Error, now: Instant) {
        for master in self.0.values_mut().filter(|m| m.address.as_deref() == Some(address)) {
            master.lock_loss = Some((now, error.clone()));
        }
    }

    /// A proxy could not reach this broker, which may be a restart too.
    pub(super) fn unreachable(&mut self, broker: &str, error: &Error, now: Instant) {
        if let Some(master) = self.0.get_mut(broker) {
            master.lock_loss = Some((now, error.clone()));
        }
    }

    pub(super) fn lock_loss(&self, broker: &str) -> Option<&(Instant, Error)> {
        self.0.get(broker)?.lock_loss.as_ref()
    }
}
