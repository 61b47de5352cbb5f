//! Tracks brokers that have left a topic's route. The queues of such a broker are no longer
//! consumed.
//!
//! A name server drops a broker that is down, so a route does not show whether a broker failed or
//! was removed on purpose. Two cases count as a deliberate removal:
//!
//! - The broker was read-only, which is how brokers are drained before they are retired.
//! - The broker is still registered, so the topic was deleted from it. Every registered broker has
//!   a topic of its own name, whose route a proxy serves too.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::{Error, Route};

/// How long a broker must stay listed before it counts as still registered. A proxy caches routes
/// for 20 s, so one response is no proof.
const CONFIRMED_AFTER: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct Absent(BTreeMap<&'static str, State>);

enum State {
    Unknown,
    Registered { since: Instant },
    Down(Error),
}

impl Absent {
    /// Compares consecutive routes, and returns the brokers whose registration must be checked.
    pub(super) fn update(&mut self, old: Option<&Route>, new: &Route) -> Vec<&'static str> {
        let writable = old.iter().flat_map(|route| route.writable());
        for broker in writable.filter(|queue| queue.index() == 0).filter_map(|q| q.broker()) {
            self.0.entry(broker).or_insert(State::Unknown);
        }
        self.0.retain(|broker, _| !new.has_broker(broker));
        self.0.keys().copied().collect()
    }

    pub(super) fn checked(&mut self, topic: &str, broker: &str, is_registered: bool, now: Instant) {
        let Some(state) = self.0.get_mut(broker) else { return };
        match (&*state, is_registered) {
            (State::Down(_), false) => {}
            (_, false) => {
                let error = Error::unreachable(format!(
                    "broker {broker:?} is missing from the route of topic {topic}, so its queues \
                     are not consumed; if it was removed for good, restart this consumer"
                ));
                log::warn!("{error}");
                *state = State::Down(error);
            }
            (State::Registered { since }, true) if now < *since + CONFIRMED_AFTER => {}
            (State::Registered { .. }, true) => drop(self.0.remove(broker)),
            (_, true) => *state = State::Registered { since: now },
        }
    }

    pub(super) fn contains(&self, broker: &str) -> bool {
        self.0.contains_key(broker)
    }

    pub(super) fn problem(&self) -> Option<&Error> {
        self.0.values().find_map(|state| match state {
            State::Down(error) => Some(error),
            _ => None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::route;
    use super::*;

    #[test]
    fn a_registration_counts_once_a_proxys_cache_has_expired() {
        let [both, one] =
            [&["a", "b"][..], &["a"]].map(|names| route("t", names).unwrap().unwrap());
        let (mut absent, now) = (Absent::default(), Instant::now());
        assert_eq!(absent.update(Some(&both), &one), ["b"]);
        absent.checked("t", "b", true, now);
        assert!(absent.problem().is_none());
        absent.checked("t", "b", false, now + CONFIRMED_AFTER / 2);
        assert!(absent.problem().is_some(), "the first response was stale");

        absent.checked("t", "b", true, now + CONFIRMED_AFTER);
        assert_eq!(absent.update(Some(&one), &one), ["b"]);
        absent.checked("t", "b", true, now + CONFIRMED_AFTER * 2);
        assert!(absent.update(Some(&one), &one).is_empty());
    }
}
