//! The keys of the messages, and the durations of their calls.

use std::time::Duration;

use keylane_harness::workload::{Keys, mix};

use crate::KEYS;

const ZIPF_EXPONENT: f64 = 0.6;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Workload {
    /// Uniform keys, and calls of equal duration.
    Even,
    /// Zipf keys, and exponentially distributed durations.
    Skewed,
}

impl Workload {
    /// Returns the key number of each message, in order.
    pub(crate) fn keys(self) -> impl Iterator<Item = u64> {
        let keys = match self {
            Self::Even => Keys::uniform(KEYS),
            Self::Skewed => Keys::zipf(KEYS, ZIPF_EXPONENT),
        };
        (1..).map(move |nth| keys.pick(mix(&[nth])))
    }

    pub(crate) fn duration(self, mean: Duration, seed: [u64; 2]) -> Duration {
        match self {
            Self::Even => mean,
            Self::Skewed => mean.mul_f64((1.0 - fraction(&seed)).ln().abs()),
        }
    }
}

/// Derives a pseudo-random number in the range `0.0..1.0` from the seed.
fn fraction(seed: &[u64]) -> f64 {
    (mix(seed) >> 11) as f64 / (1_u64 << 53) as f64
}
