//! Turns some batch listeners into listeners per key, whose calls newer messages may interrupt.

use std::time::Duration;

use keylane_testkit::guarantee::Lane;

use super::plan::Plan;
use super::random::Random;
use super::world::{Item, World};
use crate::config::Mode;

impl Plan {
    /// Uses a separate generator, so that the seed's other random choices do not change.
    pub(super) fn with_calls_per_key(mut self, seed: u64) -> Self {
        let mut random = Random::new(seed.rotate_left(23) ^ 0x9E4B);
        let takes_batches = !self.per_message && self.orderly.is_none();
        let is_allowed = self.options.mode == Mode::KeySharded && !self.has_transactions;
        self.is_per_key = takes_batches && is_allowed && random.chance(0.5);
        if self.is_per_key {
            self.options.is_per_key = true;
            self.options.linger = Duration::ZERO;
            self.options.batch_distinct_keys = false;
            self.options.restart_on_newer = random.pick(&[0, 1, 3]);
        }
        self
    }
}

impl World {
    /// Checks that a call per key has the messages of one lane in one queue.
    pub(super) fn check_one_key(&mut self, items: &[Item]) {
        let [first, rest @ ..] = items else { return };
        let is_other = |item: &Item| {
            item.lane == Lane::Free || (item.epoch, &item.lane) != (first.epoch, &first.lane)
        };
        if self.plan.is_per_key && rest.iter().any(is_other) {
            self.wrong(format!("a call of several keys: {items:?}"));
        }
    }
}
