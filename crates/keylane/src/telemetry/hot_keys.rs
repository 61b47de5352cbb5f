//! Finds the keys that take the most listener time, as a sampling profiler does for functions.
//!
//! A shard accumulates the time of its calls. Once the sum reaches about ten milliseconds, all of
//! it is attributed to the key of the call that has just ended. So slow calls are measured exactly
//! and fast calls are sampled, which costs most messages only an addition. The threshold is random,
//! because a fixed one could keep hitting the same key if keys arrive in a regular pattern.
//!
//! A shard tracks a bounded number of keys per minute (the Misra-Gries algorithm). If the table is
//! full, the median weight is subtracted from all keys, and those left without weight are dropped.
//! The bound grows with the number of concurrent calls, because even a key that is never idle
//! occupies only one of those calls, and so has a smaller share of the total time. Once the table
//! has been full, only a sample of the new keys enters it, in proportion to their time. A key is
//! reported with the time attributed to it since it entered the table, so it never inherits an
//! evicted key's time.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::fmt;
use std::time::{Duration, Instant};

use bytes::Bytes;

use crate::report::ShownKey;

/// The lowest threshold at which accumulated listener time is attributed to a key. Each threshold
/// is chosen at random, between one and three times this duration.
const CHARGE: Duration = Duration::from_millis(5);
/// Once a table has been full, it adds only some new keys. After adding one, it skips roughly this
/// number of measurements whose keys are not in the table.
const CHARGES_PER_NEW_KEY: u32 = 32;
/// The period over which a key's listener time is measured.
const WINDOW: Duration = Duration::from_secs(60);
/// Reports mention a key if it took at least this much of the last minute.
pub(crate) const HOT: Duration = Duration::from_secs(6);
/// The minimum and maximum capacity of a shard's table of keys, per window.
const KEPT: usize = 64;
const KEPT_MAX: usize = 32_768;
/// The table's capacity per concurrent call. It is enough to find every key that is busy for more
/// than half of the time.
const KEPT_PER_CALL: usize = 4;
/// The maximum stored length of a key in bytes, because keys can be large and stay in memory.
const KEY_MAX: usize = 256;
/// The maximum number of keys in a report.
const REPORTED: usize = 10;

/// A key that took a large share of listener time in the last minute.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
pub struct HotKey {
    /// The key, truncated to its first 256 bytes.
    pub key: ShownKey,
    /// The listener time that its messages took in the last minute, open tickets and futures
    /// included. A whole minute means that the key was never idle: more threads would not speed
    /// this key up.
    #[cfg_attr(feature = "serde", serde(with = "crate::serialize"))]
    pub busy: Duration,
}

impl HotKey {
    /// Returns the fraction of the last minute in which the key was being handled, from 0 to 1.
    pub fn share(&self) -> f64 {
        self.busy.as_secs_f64() / WINDOW.as_secs_f64()
    }
}

/// Returns those of the [`hottest`] keys that are worth a mention: each took at least [`HOT`], and
/// twice as long as the last one. Even keys are all busy if there are few per thread.
pub(crate) fn outstanding(hottest: &[HotKey]) -> impl Iterator<Item = &HotKey> {
    let usual = hottest.iter().skip(1).next_back().map_or(Duration::ZERO, |last| last.busy);
    hottest.iter().filter(move |hot| hot.busy >= HOT.max(usual * 2))
}

impl fmt::Display for HotKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "key {} took {:.1?} of the last minute", self.key, self.busy)
    }
}

/// Tracks the listener time per key in one shard.
#[derive(Debug, Default)]
pub(crate) struct HotKeys {
    uncharged: Duration,
    /// The threshold at which the accumulated time in `uncharged` is attributed to a key.
    enough: Duration,
    drawn: u64,
    /// When the current window began. `None` until time is first attributed to a key.
    since: Option<Instant>,
    current: Window,
    before: Window,
}

/// The listener time per key within one minute.
#[derive(Debug, Default)]
struct Window {
    keys: HashMap<Bytes, Charged, ahash::RandomState>,
    keyless: Duration,
    /// The peak number of concurrent calls and open tickets.
    concurrency: usize,
    /// How much more listener time of untracked keys is ignored before another key enters the
    /// table. `None` until the first eviction.
    ignores: Option<Duration>,
}

#[derive(Debug)]
struct Charged {
    time: Duration,
    /// The time attributed to the key, minus what evictions have subtracted.
    weight: Duration,
}

impl HotKeys {
    pub(crate) fn note_concurrency(&mut self, calls: usize) {
        if calls > self.current.concurrency {
            self.current.concurrency = calls;
        }
    }

    /// Adds an ended call's duration to the accumulated time. Once the sum reaches the threshold,
    /// it is attributed to this call's key. The `key` closure is evaluated only in that case.
    pub(crate) fn ended<'a>(
        &mut self,
        took: Duration,
        now: Instant,
        key: impl FnOnce() -> Option<&'a [u8]>,
    ) {
        self.uncharged += took;
        if self.uncharged < self.enough {
            return;
        }
        // Knuth's linear congruential generator, whose high bits are the most random.
        self.drawn = self.drawn.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        let drawn = u32::try_from(self.drawn >> 48).unwrap_or_default();
        self.enough = CHARGE + CHARGE * 2 / (1 << 16) * drawn;
        let time = std::mem::take(&mut self.uncharged).min(WINDOW);
        let since = *self.since.get_or_insert(now);
        let passed = now.saturating_duration_since(since);
        if passed >= WINDOW {
            self.before = std::mem::take(&mut self.current);
            if passed >= 2 * WINDOW {
                self.before = Window::default();
            }
            self.since = Some(now);
        }
        self.current.charge(key(), time, self.enough);
    }

    /// Returns the keys of the last minute, each with the time attributed to it since it entered
    /// the table.
    pub(crate) fn last_minute(
        &self,
        now: Instant,
    ) -> impl Iterator<Item = (Option<&[u8]>, Duration)> {
        let passed =
            self.since.map_or(Duration::ZERO, |since| now.saturating_duration_since(since));
        // Weight the previous window by its overlap with the last minute. The current window is not
        // weighted: it counts in full until it is two minutes old.
        let rest = WINDOW.saturating_sub(passed).as_secs_f64() / WINDOW.as_secs_f64();
        let is_recent = passed < 2 * WINDOW;
        let current = self.current.iter().filter(move |_| is_recent);
        let before = self.before.iter().filter(move |_| rest > 0.0);
        current.chain(before.map(move |(key, time)| (key, time.mul_f64(rest))))
    }
}

impl Window {
    fn charge(&mut self, key: Option<&[u8]>, time: Duration, drawn: Duration) {
        let Some(key) = key.map(start) else {
            self.keyless += time;
            return;
        };
        if let Some(charged) = self.keys.get_mut(key) {
            charged.time += time;
            charged.weight += time;
            return;
        }
        if let Some(ignores) = &mut self.ignores {
            let left = ignores.checked_sub(time);
            *ignores = left.unwrap_or(drawn * CHARGES_PER_NEW_KEY);
            if left.is_some() {
                return;
            }
        }
        if self.keys.len() >= (KEPT_PER_CALL * self.concurrency).clamp(KEPT, KEPT_MAX) {
            self.evict();
            self.ignores.get_or_insert_default();
        }
        // Copy the key, so that it does not keep the fetch buffer alive.
        self.keys.insert(Bytes::copy_from_slice(key), Charged { time, weight: time });
    }

    /// Drops the half of the keys with the lowest weights.
    fn evict(&mut self) {
        let mut weights: Vec<_> = self.keys.values().map(|charged| charged.weight).collect();
        let median = *weights.select_nth_unstable(self.keys.len() / 2).1;
        self.keys.retain(|_, charged| {
            charged.weight = charged.weight.saturating_sub(median);
            !charged.weight.is_zero()
        });
    }

    fn iter(&self) -> impl Iterator<Item = (Option<&[u8]>, Duration)> {
        let keys = self.keys.iter().map(|(key, charged)| (Some(&key[..]), charged.time));
        keys.chain([(None, self.keyless)])
    }
}

/// Truncates a key to `KEY_MAX` bytes.
fn start(key: &[u8]) -> &[u8] {
    &key[..key.len().min(KEY_MAX)]
}

fn is_same(kept: Option<&[u8]>, key: Option<&[u8]>) -> bool {
    kept.map(start) == key.map(start)
}

/// Returns the total time attributed to `key`, at most a minute.
pub(crate) fn time_of<'a>(
    key: Option<&[u8]>,
    charged: impl Iterator<Item = (Option<&'a [u8]>, Duration)>,
) -> Duration {
    let its_own = charged.filter(|(other, _)| is_same(*other, key));
    its_own.map(|(_, time)| time).sum::<Duration>().min(WINDOW)
}

/// Returns the hottest keys of all shards, the hottest first. Sums each key's times, because in the
/// modes without per-key order a key can occur in several shards.
pub(crate) fn hottest<'a>(
    charged: impl Iterator<Item = (Option<&'a [u8]>, Duration)>,
    hide_keys: bool,
) -> Vec<HotKey> {
    let mut keys: HashMap<Option<&[u8]>, Duration, ahash::RandomState> = HashMap::default();
    for (key, time) in charged {
        *keys.entry(key.map(start)).or_default() += time;
    }
    let mut keys: Vec<_> = keys.into_iter().filter(|(_, time)| *time >= CHARGE).collect();
    if keys.len() > REPORTED {
        keys.select_nth_unstable_by_key(REPORTED, |&(key, time)| (Reverse(time), key));
        keys.truncate(REPORTED);
    }
    keys.sort_unstable_by_key(|&(key, time)| (Reverse(time), key));
    let shown = |(key, time): (Option<&[u8]>, Duration)| HotKey {
        key: ShownKey::new(key, hide_keys),
        busy: time.min(WINDOW),
    };
    keys.into_iter().map(shown).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);
    const SECOND: Duration = Duration::from_secs(1);

    fn key(name: &str) -> Bytes {
        Bytes::copy_from_slice(name.as_bytes())
    }

    /// Returns the hottest keys as text, with their times in milliseconds.
    fn found(keys: &HotKeys, now: Instant) -> Vec<(String, u128)> {
        let hottest = hottest(keys.last_minute(now), false);
        hottest.iter().map(|hot| (hot.key.to_string(), hot.busy.as_millis())).collect()
    }

    fn expected(keys: &[(&str, u128)]) -> Vec<(String, u128)> {
        keys.iter().map(|(key, time)| (format!("\"{key}\""), *time)).collect()
    }

    #[test]
    fn slow_calls_are_charged_exactly() {
        let (mut keys, now) = (HotKeys::default(), crate::time::Clock.now());
        for (name, took) in [("a", 20), ("b", 300), ("a", 30)] {
            let key = key(name);
            keys.ended(took * MS, now, || Some(&key));
        }
        assert_eq!(found(&keys, now), expected(&[("b", 300), ("a", 50)]));
        assert_eq!(time_of(Some(&key("a")), keys.last_minute(now)), 50 * MS);
        assert_eq!(time_of(None, keys.last_minute(now)), Duration::ZERO);
    }

    #[test]
    fn fast_calls_are_sampled_about_every_ten_milliseconds() {
        let (mut keys, now) = (HotKeys::default(), crate::time::Clock.now());
        let (hot, others) = (key("hot"), [key("1"), key("2"), key("3")]);
        let mut asked = 0;
        for call in 0..100_000_usize {
            // Nine calls of ten are of the hot key, 10 µs each: a second in all.
            let of = if call % 10 < 9 { &hot } else { &others[call % 3] };
            keys.ended(10 * MS / 1_000, now, || {
                asked += 1;
                Some(of)
            });
        }
        assert_eq!(asked, 100, "the others cost an addition");
        let charged = keys.last_minute(now).map(|(_, time)| time).sum::<Duration>();
        assert_eq!(charged + keys.uncharged, SECOND);
    }

    #[test]
    fn only_keys_that_stand_out_are_mentioned() {
        let mentioned = |seconds: &[u64]| {
            let names: Vec<_> = (0..seconds.len()).map(|index| index.to_string()).collect();
            let times = seconds.iter().map(|seconds| Duration::from_secs(*seconds));
            let keys = names.iter().map(|name| Some(name.as_bytes())).zip(times);
            outstanding(&hottest(keys, false)).count()
        };
        assert_eq!(mentioned(&[12, 11, 11, 10, 10, 10, 10, 9, 9, 9, 9, 8]), 0);
        assert_eq!(mentioned(&[60, 30, 11, 10, 10, 10, 10, 9, 9, 9, 9, 8]), 2);
        assert_eq!(mentioned(&[60]), 1);
        assert_eq!(mentioned(&[5, 1]), 0);
    }

    #[test]
    fn a_hot_key_is_found_among_more_keys_than_are_kept_and_no_other_is_blamed() {
        let (mut keys, now) = (HotKeys::default(), crate::time::Clock.now());
        let hot = key("hot");
        for call in 0..10_000_usize {
            let other = key(&call.to_string());
            let of = if call % 10 == 0 { &hot } else { &other };
            keys.ended(MS, now, || Some(of));
        }
        let found = found(&keys, now);
        assert_eq!(found[0].0, "\"hot\"");
        assert!((900..=1_100).contains(&found[0].1), "{found:?}");
        assert!(found[1..].iter().all(|(_, time)| *time <= 15), "{found:?}");
        assert!(keys.current.keys.len() <= KEPT);
    }

    #[test]
    fn a_key_that_is_never_idle_is_found_among_a_thousand_concurrent_calls() {
        let find = |concurrency| {
            let (mut keys, now) = (HotKeys::default(), crate::time::Clock.now());
            keys.note_concurrency(concurrency);
            for call in 0..20_000 {
                let key = if call % 1_000 == 0 { key("hot") } else { key(&call.to_string()) };
                keys.ended(20 * MS, now, || Some(&key));
            }
            time_of(Some(&key("hot")), keys.last_minute(now))
        };
        assert_eq!(find(1), Duration::ZERO, "a small table misses it");
        assert_eq!(find(1_000), 400 * MS);
    }

    #[test]
    fn a_key_that_becomes_hot_enters_a_table_that_has_been_full() {
        let (mut keys, now) = (HotKeys::default(), crate::time::Clock.now());
        keys.note_concurrency(100);
        for call in 0..60_000 {
            let is_hot = call >= 10_000 && call % 100 == 0;
            let key = if is_hot { key("hot") } else { key(&call.to_string()) };
            keys.ended(20 * MS, now, || Some(&key));
        }
        let time = time_of(Some(&key("hot")), keys.last_minute(now));
        assert!((9 * SECOND..=10 * SECOND).contains(&time), "{time:?}");
    }

    #[test]
    fn what_is_older_than_a_minute_fades_and_is_forgotten() {
        let (mut keys, start) = (HotKeys::default(), crate::time::Clock.now());
        let (old, new) = (key("old"), key("new"));
        keys.ended(10 * SECOND, start, || Some(&old));
        keys.ended(SECOND, start + 60 * SECOND, || Some(&new));
        assert_eq!(found(&keys, start + 60 * SECOND), expected(&[("old", 10_000), ("new", 1_000)]));
        assert_eq!(found(&keys, start + 90 * SECOND), expected(&[("old", 5_000), ("new", 1_000)]));
        assert_eq!(found(&keys, start + 120 * SECOND), expected(&[("new", 1_000)]));
        assert_eq!(found(&keys, start + 180 * SECOND), []);
        keys.ended(SECOND, start + 500 * SECOND, || None);
        assert_eq!(found(&keys, start + 500 * SECOND), [("(no key)".to_owned(), 1_000)]);
    }

    #[test]
    fn large_keys_take_little_memory_and_hidden_ones_are_not_shown() {
        let (mut keys, now) = (HotKeys::default(), crate::time::Clock.now());
        let large = Bytes::from(vec![b'x'; 1 << 20]);
        keys.ended(SECOND, now, || Some(&large));
        keys.ended(SECOND, now, || Some(&large));
        assert_eq!(keys.current.keys.keys().next().map(Bytes::len), Some(KEY_MAX));
        assert_eq!(time_of(Some(&large), keys.last_minute(now)), 2 * SECOND);
        let hidden = hottest(keys.last_minute(now), true);
        assert_eq!(hidden[0].to_string(), "key (hidden) took 2.0s of the last minute");
    }
}
