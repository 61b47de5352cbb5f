//! Tracks brokers that have left a topic's route. The queues of such a broker are no longer
//! consumed.
//!
//! A name server drops a broker that is down, so a route does not show whether a broker failed or
//! was removed on purpose. Two cases count as a deliberate removal:
//!
//! - The broker was read-only, which is how brokers are drained before they are retired. That also
//!   precedes a planned restart, so for a while the broker counts as absent, but is no problem.
//! - The broker is still registered, so the topic was deleted from it. Every registered broker has
//!   a topic of its own name, whose route a proxy serves too.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use keylane_source::QueueId;

use crate::{Error, Route};

/// How long a broker must stay listed before it counts as still registered. A proxy caches routes
/// for 20 s, so one response is no proof.
const CONFIRMED_AFTER: Duration = Duration::from_secs(60);
/// A read-only broker that has not returned for this long counts as retired, and is not checked any
/// more. It allows for a restart with a recovery of the store.
const RETIRED_AFTER: Duration = Duration::from_secs(600);

#[derive(Default)]
pub(super) struct Absent(BTreeMap<&'static str, Broker>);

struct Broker {
    was_writable: bool,
    state: State,
}

enum State {
    Unknown,
    Registered {
        since: Instant,
    },
    /// The broker was read-only, and is not registered.
    Drained {
        since: Instant,
    },
    Down(Error),
}

impl Absent {
    /// Compares consecutive routes, and returns the brokers whose registration must be checked.
    pub(super) fn update(&mut self, old: Option<&Route>, new: &Route) -> Vec<&'static str> {
        if let Some(old) = old {
            self.insert(old.writable(), true);
            self.insert(old.readable(), false);
        }
        self.0.retain(|broker, _| !new.has_broker(broker));
        self.0.keys().copied().collect()
    }

    fn insert(&mut self, queues: &[QueueId], was_writable: bool) {
        let first_queues = queues.iter().filter(|queue| queue.index() == 0);
        for broker in first_queues.filter_map(|queue| queue.broker()) {
            self.0.entry(broker).or_insert(Broker { was_writable, state: State::Unknown });
        }
    }

    pub(super) fn checked(&mut self, topic: &str, broker: &str, is_registered: bool, now: Instant) {
        let Some(Broker { was_writable, state }) = self.0.get_mut(broker) else { return };
        match (&*state, is_registered) {
            (State::Down(_), false) => {}
            (State::Drained { since }, false) if now < *since + RETIRED_AFTER => {}
            (State::Drained { .. }, false) => drop(self.0.remove(broker)),
            (_, false) if !*was_writable => *state = State::Drained { since: now },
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
        self.0.values().find_map(|broker| match &broker.state {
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

    /// Members must not keep their queues forever because of such a broker.
    #[test]
    fn a_read_only_broker_is_no_problem_and_is_forgotten_if_it_was_removed_for_good() {
        for (is_registered, after) in [(false, RETIRED_AFTER), (true, CONFIRMED_AFTER)] {
            let mut absent = Absent::default();
            absent.insert(&[QueueId::on_broker("t", "b", 0)], false);
            let start = Instant::now();
            let is_absent = [Duration::ZERO, after / 2, after].map(|elapsed| {
                absent.checked("t", "b", is_registered, start + elapsed);
                assert!(absent.problem().is_none());
                absent.contains("b")
            });
            assert_eq!(is_absent, [true, true, false]);
        }
    }
}
