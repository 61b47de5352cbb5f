//! Backs off from the brokers that have stored a dead letter or an output without flushing or
//! replicating it. Such a message counts as failed, but each retry would leave another copy. A
//! state machine without clock or I/O.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use crate::{Durability, Error};

const DELAY_FIRST: Duration = Duration::from_secs(1);
/// Limits an outage to two copies a minute, and delays the recovery by at most this long.
const DELAY_LONGEST: Duration = Duration::from_secs(30);

/// The brokers whose last message was not durable, by name.
#[derive(Debug, Default)]
pub(crate) struct Undurable(HashMap<String, Failure>);

#[derive(Debug)]
struct Failure {
    durability: Durability,
    at: Instant,
    delay: Duration,
}

impl Undurable {
    /// Repeats the broker's last error until its delay has passed.
    pub(crate) fn admit(&self, broker: &str, now: Instant) -> Result<(), Error> {
        match self.0.get(broker) {
            Some(failure) if now < failure.at + failure.delay => {
                failure.durability.require().map_err(|error| error.context("an earlier message"))
            }
            _ => Ok(()),
        }
    }

    pub(crate) fn record(&mut self, broker: &str, durability: Durability, now: Instant) {
        let previous = self.0.remove(broker);
        if durability != Durability::AsConfigured {
            let delay = previous.map_or(DELAY_FIRST, |last| DELAY_LONGEST.min(2 * last.delay));
            self.0.insert(broker.to_owned(), Failure { durability, at: now, delay });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_delay_doubles_up_to_its_limit_and_a_durable_letter_ends_it() {
        let mut undurable = Undurable::default();
        let start = Instant::now();
        let at = |second| start + Duration::from_secs(second);
        let mut sent = Vec::new();
        for second in 0..100 {
            if undurable.admit("a", at(second)).is_ok() {
                undurable.record("a", Durability::ReplicaUnavailable, at(second));
                sent.push(second);
            }
        }
        assert_eq!(sent, [0, 1, 3, 7, 15, 31, 61, 91]);
        assert_eq!(undurable.admit("b", at(100)), Ok(()));
        undurable.record("a", Durability::AsConfigured, at(121));
        undurable.record("a", Durability::FlushTimedOut, at(121));
        assert_eq!(undurable.admit("a", at(122)), Ok(()));
    }
}
