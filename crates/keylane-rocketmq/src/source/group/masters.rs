//! Tracks the master of each of a topic's brokers, and the last time at which each broker may have
//! lost its locks.

use std::collections::BTreeMap;
use std::time::Instant;

use crate::{Error, Route};

/// The masters, by broker name. An entry outlives the route, because its broker may return.
#[derive(Default)]
pub(super) struct Masters(BTreeMap<&'static str, Master>);

struct Master {
    /// The last known address.
    address: Option<String>,
    /// The last time at which the broker may have lost its locks, and the error that indicated the
    /// loss.
    lock_loss: Option<(Instant, Error)>,
}

/// Returns an error if none of the route's brokers has a master, at which a member could join.
pub(super) fn masterless(route: &Route) -> Option<Error> {
    if route.masters().next().is_some() {
        return None;
    }
    let (broker, _) = route.brokers().next()?;
    Some(Error::unreachable(format!("cannot join the group: broker {broker:?} has no master")))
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

    /// Records a lost connection, which may mean that the broker has restarted.
    pub(super) fn disconnected(&mut self, address: &str, error: &Error, now: Instant) {
        for master in self.0.values_mut().filter(|m| m.address.as_deref() == Some(address)) {
            master.lock_loss = Some((now, error.clone()));
        }
    }

    /// Records that a proxy could not reach the broker, which may mean that it has restarted.
    pub(super) fn unreachable(&mut self, broker: &str, error: &Error, now: Instant) {
        if let Some(master) = self.0.get_mut(broker) {
            master.lock_loss = Some((now, error.clone()));
        }
    }

    pub(super) fn lock_loss(&self, broker: &str) -> Option<&(Instant, Error)> {
        self.0.get(broker)?.lock_loss.as_ref()
    }
}
