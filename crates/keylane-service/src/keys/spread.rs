//! Detects that producers spread a selected key over partitions, between which there is no order.
//! The start, the check and the health report all use it. It has no clock, and bounded memory.
//!
//! A topic that gains partitions also has keys in several of them, so that alone is no evidence.
//! Such keys move once and at about the same time, and each keeps its message key.

use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher, RandomState};

use keylane::source::states::is_republished;
use keylane::{Message, Offset, QueueId};

use super::Keys;

/// The maximum number of keys that are remembered.
const KEYS_MAX: usize = 2_048;
/// Only the latest keys are judged, so that a long history does not hide a change of the producers.
const JUDGED_MAX: usize = 200;
/// A few keys, such as a placeholder, can be spread on purpose.
const SPREAD_MIN: usize = 3;
/// A random producer spreads at least half of the keys that repeat, even over two partitions. One
/// in four leaves a margin for chance, and for producers that stick to a partition for a while.
const SPREAD_ONE_IN: usize = 4;
/// Further partitions of one key add no evidence.
const VISITS_MAX: usize = 4;

#[derive(Default)]
pub(crate) struct Spread {
    hasher: RandomState,
    histories: HashMap<u64, History>,
    /// Only hashes with this many trailing zero bits are remembered. Each increment drops about half
    /// of a full table, and the remaining keys keep their whole history.
    zeros: u32,
}

struct History {
    visits: Vec<Visit>,
    repeats: bool,
    /// The hash of the message key, if all messages have had the same one.
    own_key: Option<u64>,
}

/// The messages of one key in one partition.
struct Visit {
    queue: QueueId,
    last_offset: Offset,
    first_ms: i64,
    last_ms: i64,
}

enum Pattern<'a> {
    /// The key has one partition, or has moved together with its message key.
    Partitioned,
    /// The key has moved once, which is harmless if the other keys have moved at the same time.
    Moved {
        from: &'a Visit,
        to: &'a Visit,
    },
    Spread,
}

impl Spread {
    pub(crate) fn add(&mut self, keys: &Keys, message: &Message) {
        // A tombstone is routed by its message key, a barrier is often sent to each partition, and
        // a redrive or a broker's retry has a partition that no producer chose.
        if !keys.expects_partitioning()
            || message.payload().is_none()
            || is_republished(message)
            || keys.is_barrier(message)
        {
            return;
        }
        let routing = &keys.routing;
        let Some(key) = routing.key(message) else { return };
        let hash = self.hasher.hash_one((routing.identity(message, &key), routing.tenant(message)));
        if self.histories.len() >= KEYS_MAX {
            self.zeros += 1;
            self.histories.retain(|hash, _| hash.trailing_zeros() >= self.zeros);
        }
        if hash.trailing_zeros() >= self.zeros {
            let own_key = message.key().map(|key| self.hasher.hash_one(key));
            let empty = History { visits: Vec::new(), repeats: false, own_key };
            self.histories.entry(hash).or_insert(empty).add(message, own_key);
        }
    }

    /// Returns whether the table has overflowed, so that it holds only a sample of the keys.
    pub(crate) fn is_thinned(&self) -> bool {
        self.zeros > 0
    }

    /// Describes the problem if enough of the latest keys are spread.
    pub(crate) fn problem(&self) -> Option<String> {
        let mut judged: Vec<_> = self.histories.values().filter(|key| key.repeats).collect();
        judged.sort_by_cached_key(|history| std::cmp::Reverse(history.last_ms()));
        judged.truncate(JUDGED_MAX);
        let mut spread = 0;
        let mut moves = Vec::new();
        for history in &judged {
            match history.pattern() {
                Pattern::Partitioned => {}
                Pattern::Moved { from, to } => moves.push((from, to)),
                Pattern::Spread => spread += 1,
            }
        }
        spread += moves.len() - explained_by_growth(&moves);
        let keys = judged.len();
        (spread >= SPREAD_MIN && spread * SPREAD_ONE_IN >= keys).then(|| {
            format!(
                "{spread} of {keys} sampled keys that repeat are spread over partitions, so their \
                 messages run out of order"
            )
        })
    }
}

impl History {
    fn add(&mut self, message: &Message, own_key: Option<u64>) {
        let queue = message.queue();
        let time = message.timestamp_ms().unwrap_or(0);
        let is_repeat = !self.visits.is_empty();
        let has_room = self.visits.len() < VISITS_MAX;
        match self.visits.iter_mut().find(|visit| visit.queue == queue) {
            // The message is fetched again, after a seek or a rebalance.
            Some(visit) if message.offset() <= visit.last_offset => return,
            Some(visit) => {
                visit.last_offset = message.offset();
                visit.first_ms = visit.first_ms.min(time);
                visit.last_ms = visit.last_ms.max(time);
            }
            None if has_room => {
                let last_offset = message.offset();
                self.visits.push(Visit { queue, last_offset, first_ms: time, last_ms: time });
            }
            None => {}
        }
        self.visits.sort_by_key(|visit| (visit.first_ms, visit.last_ms));
        self.repeats = is_repeat;
        if self.own_key != own_key {
            self.own_key = None;
        }
    }

    fn last_ms(&self) -> Option<i64> {
        self.visits.iter().map(|visit| visit.last_ms).max()
    }

    fn pattern(&self) -> Pattern<'_> {
        // A second addition of partitions can return a key to its first one, but only once.
        let alternates =
            |[one, next]: &[Visit; 2]| next.first_ms < one.last_ms && one.last_ms < next.last_ms;
        match &self.visits[..] {
            visits if visits.array_windows().any(alternates) => Pattern::Spread,
            _ if self.own_key.is_some() => Pattern::Partitioned,
            [_] => Pattern::Partitioned,
            [from, to] if from.last_ms < to.first_ms => Pattern::Moved { from, to },
            _ => Pattern::Spread,
        }
    }
}

/// Returns how many of these moves one addition of partitions can explain: those that span a common
/// instant, provided that some partition has only gained keys.
fn explained_by_growth(moves: &[(&Visit, &Visit)]) -> usize {
    let left: HashSet<_> = moves.iter().map(|(from, _)| from.queue).collect();
    if moves.iter().all(|(_, to)| left.contains(&to.queue)) {
        return 0;
    }
    let spanning = |instant: i64| {
        moves.iter().filter(|(from, to)| (from.last_ms..to.first_ms).contains(&instant)).count()
    };
    moves.iter().map(|(from, _)| spanning(from.last_ms)).max().unwrap_or(0)
}
