//! Key layouts that cause head-of-line blocking, for `load` and `peers`.

use bytes::Bytes;
use keylane_harness::workload::{Keys, mix};

const BURST_KEY: &[u8] = b"burst";
/// The prefix of keys whose messages fail. `ParallelPeer.java` has it too.
const FAILING: &str = "failing";

/// How some messages differ from evenly spread traffic. Each special key stays in one queue.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Shape {
    /// This many messages of one key come first.
    Burst(u64),
    /// Each key has this many consecutive messages, as in a sorted export.
    Runs(u64),
    /// This many failing messages come first, each with its own key.
    Poison(u64),
    /// One failing key has this share of the messages.
    StuckKey(f64),
}

impl Shape {
    /// The queue and key of the topic's `n`th message, or `None` if it is an ordinary one.
    pub(crate) fn place(self, n: u64, queues: u32, keys: u32, seed: u64) -> Option<(u32, Bytes)> {
        let queue = |n: u64| u32::try_from(n % u64::from(queues)).unwrap_or(0);
        match self {
            Self::Burst(count) => (n < count).then(|| (0, Bytes::from_static(BURST_KEY))),
            Self::Runs(length) => {
                let key = n / length % u64::from(keys);
                Some((queue(key), Keys::name(key)))
            }
            Self::Poison(count) => (n < count).then(|| (queue(n), format!("{FAILING}-{n}").into())),
            Self::StuckKey(share) => {
                let draw = mix(&[seed, n]) as f64 / u64::MAX as f64;
                (draw < share).then(|| (0, FAILING.into()))
            }
        }
    }

    /// The number of messages in front of the ordinary ones. These leading messages are sent at
    /// once, even in a run with a fixed rate.
    pub(crate) fn head(self) -> u64 {
        match self {
            Self::Burst(count) | Self::Poison(count) => count,
            Self::Runs(_) | Self::StuckKey(_) => 0,
        }
    }

    /// Whether some of its messages fail.
    pub(crate) fn has_failures(self) -> bool {
        matches!(self, Self::Poison(_) | Self::StuckKey(_))
    }
}

/// Whether this is the key of a poison message, or the stuck key.
pub(crate) fn is_failing(key: Option<&[u8]>) -> bool {
    key.is_some_and(|key| key.starts_with(FAILING.as_bytes()))
}

/// Whether this is one of the keys that a burst or a failure should not delay.
pub(crate) fn is_other(key: Option<&[u8]>) -> bool {
    key != Some(BURST_KEY) && !is_failing(key)
}
