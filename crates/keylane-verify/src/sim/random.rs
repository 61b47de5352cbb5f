//! Seeded random numbers that are the same on every machine. Uses only integers and the float
//! operations that IEEE 754 defines exactly.

use std::time::Duration;

use keylane_harness::workload::Prng;

/// A deterministic random number generator. Every seed is valid.
#[derive(Debug, Clone)]
pub(crate) struct Random(Prng);

impl Random {
    pub(crate) fn new(seed: u64) -> Self {
        Self(Prng::new(seed))
    }

    pub(crate) fn number(&mut self) -> u64 {
        self.0.next_u64()
    }

    /// Returns a number in `0..n`. `n` must not be zero.
    pub(crate) fn below(&mut self, n: u64) -> u64 {
        self.0.below(n)
    }

    /// Returns an index in `0..length`. `length` must not be zero.
    pub(crate) fn index(&mut self, length: usize) -> usize {
        usize::try_from(self.below(length as u64)).expect("it is below the length")
    }

    /// Returns a number in `low..=high`.
    pub(crate) fn between(&mut self, low: u64, high: u64) -> u64 {
        low + self.below(high - low + 1)
    }

    /// Returns true with this probability.
    pub(crate) fn chance(&mut self, probability: f64) -> bool {
        self.0.chance(probability)
    }

    pub(crate) fn pick<T: Copy>(&mut self, from: &[T]) -> T {
        from[self.index(from.len())]
    }

    /// Returns a duration between `shortest` and `longest`, roughly log-uniformly distributed.
    pub(crate) fn time(&mut self, shortest: Duration, longest: Duration) -> Duration {
        let (low, high) = (micros(shortest).max(1), micros(longest).max(1));
        let doublings = (high / low).max(1).ilog2() + 1;
        let low = (low << self.below(u64::from(doublings))).min(high);
        Duration::from_micros(self.between(low, (low * 2).min(high)))
    }
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_same_seed_gives_the_same_numbers() {
        let numbers = |seed| {
            let mut random = Random::new(seed);
            [random.number(), random.below(1_000), random.between(5, 7)]
        };
        assert_eq!(numbers(1), numbers(1));
        assert_ne!(numbers(1), numbers(2));
        // This value must never change, or recorded seeds would no longer reproduce their runs.
        assert_eq!(Random::new(0).number(), 0xE220_A839_7B1D_CDAF);
    }

    #[test]
    fn chances_and_times_stay_inside_their_bounds() {
        let mut random = Random::new(3);
        assert!((0..1_000).all(|_| !random.chance(0.0)));
        assert!((0..1_000).all(|_| random.chance(1.0)));
        let half = (0..10_000).filter(|_| random.chance(0.5)).count();
        assert!((4_800..5_200).contains(&half), "{half}");
        let (low, high) = (Duration::from_micros(10), Duration::from_secs(3));
        let times: Vec<_> = (0..1_000).map(|_| random.time(low, high)).collect();
        assert!(times.iter().all(|time| (low..=high).contains(time)));
        assert!(times.iter().any(|&time| time < Duration::from_micros(100)));
        assert!(times.iter().any(|&time| time > Duration::from_secs(1)));
    }
}
