//! Detects a condition that used to match, and no longer does because the producer has changed.
//!
//! A long run of skipped messages alone is normal, for example at night or during an import. So only
//! the skipped messages of a *new kind* count: those with a value, or without the field and with a
//! set of names, that did not occur while messages still matched.
//!
//! Calls run in any order, so "before" and "after" refer to the messages' timestamps and offsets.

use std::collections::HashMap;
use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use keylane_service::Message;
use parking_lot::Mutex;
use xxhash_rust::xxh3::xxh3_64;

/// The number of messages of new kinds, since the latest match, that is reported. New values are
/// more common than new names, so they take more.
const ABSENT_MIN: u64 = 100;
const OTHER_VALUES_MIN: u64 = 1_000;
/// Further kinds count as one, so that a field with ever new values, such as an id, has no new kinds.
/// With more usual kinds than this, a rename therefore goes unnoticed.
const KINDS_MAX: usize = 32;
/// Listing a message's names takes a full parse. After `LISTED_FIRST` messages without the field, it
/// is done for one in `STRIDE`.
const LISTED_FIRST: u64 = 1_000;
const STRIDE: u64 = 8;
const OFFSET_BITS: u32 = 20;
/// How long a rolling deployment of the producer may send the old and the new kind side by side.
const OVERLAP_MAX: Moment = (3_600 * 1_000) << OFFSET_BITS;

/// A message's timestamp in milliseconds, followed by the low bits of its offset.
type Moment = u64;

fn moment(message: &Message) -> Moment {
    // A timestamp in the future would hide every later message.
    let now = jiff::Timestamp::now().as_millisecond();
    let time = message.timestamp_ms().map_or(now, |time| time.clamp(1, now.max(1)));
    time.unsigned_abs() << OFFSET_BITS | (message.offset().get() % (1 << OFFSET_BITS))
}

/// What has replaced the messages that matched, with the number of skipped messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Change {
    Absent(u64),
    OtherValues(u64),
}

/// Describes the skipped messages. The name of the header or field must follow.
impl fmt::Display for Change {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Absent(count) => write!(f, "about {count} messages that lack"),
            Self::OtherValues(count) => write!(f, "about {count} messages that have new values in"),
        }
    }
}

/// The history of one condition in one topic.
pub(super) struct Drift {
    oldest_match: AtomicU64,
    /// Zero until a message has matched.
    newest_match: AtomicU64,
    absences: AtomicU64,
    skipped: Mutex<Skipped>,
}

#[derive(Default)]
struct Skipped {
    by_names: Kinds,
    by_value: Kinds,
    latest_change: Option<Change>,
}

/// The kinds by their hashes. `None` stands for all beyond [`KINDS_MAX`].
#[derive(Default)]
struct Kinds(HashMap<Option<u64>, Kind>);

struct Kind {
    first: Moment,
    /// The start and length of the run of this kind that no match had interrupted when it last grew.
    run_start: Moment,
    run: u64,
}

impl Default for Drift {
    fn default() -> Self {
        Self {
            oldest_match: AtomicU64::new(Moment::MAX),
            newest_match: AtomicU64::new(0),
            absences: AtomicU64::new(0),
            skipped: Mutex::default(),
        }
    }
}

impl Drift {
    pub(super) fn record_match(&self, message: &Message) {
        let moment = moment(message);
        self.oldest_match.fetch_min(moment, Relaxed);
        // The skipped messages may all have overtaken the first match.
        if self.newest_match.fetch_max(moment, Relaxed) == 0 {
            self.remember_change(&mut self.skipped.lock());
        }
    }

    pub(super) fn record_other_value(&self, message: &Message, value: &[u8]) {
        let hash = xxh3_64(value);
        let moment = moment(message);
        let mut skipped = self.skipped.lock();
        skipped.by_value.add(hash, moment, 1, self.newest_match.load(Relaxed));
        self.remember_change(&mut skipped);
    }

    pub(super) fn record_absence(&self, message: &Message, names: impl FnOnce() -> Vec<Vec<u8>>) {
        let weight = if self.absences.fetch_add(1, Relaxed) < LISTED_FIRST { 1 } else { STRIDE };
        // Choose at random, because kinds may alternate with any period.
        if fastrand::u64(..weight) != 0 {
            return;
        }
        let hash = xxh3_64(&names().join(&0));
        let moment = moment(message);
        let mut skipped = self.skipped.lock();
        skipped.by_names.add(hash, moment, weight, self.newest_match.load(Relaxed));
        self.remember_change(&mut skipped);
    }

    pub(super) fn change(&self) -> Option<Change> {
        self.judge(&self.skipped.lock())
    }

    /// Returns a change that a later match has ended, once.
    pub(super) fn take_ended_change(&self) -> Option<Change> {
        let mut skipped = self.skipped.lock();
        if self.judge(&skipped).is_some() { None } else { skipped.latest_change.take() }
    }

    fn remember_change(&self, skipped: &mut Skipped) {
        skipped.latest_change = self.judge(skipped).or(skipped.latest_change);
    }

    fn judge(&self, skipped: &Skipped) -> Option<Change> {
        let newest_match = self.newest_match.load(Relaxed);
        let span = newest_match.checked_sub(self.oldest_match.load(Relaxed))?;
        let new_after = newest_match - OVERLAP_MAX.min(span / 2);
        let count = |kinds: &Kinds| {
            let is_new_run = |kind: &&Kind| kind.first > new_after && kind.run_start > newest_match;
            kinds.0.values().filter(is_new_run).map(|kind| kind.run).sum()
        };
        match (count(&skipped.by_names), count(&skipped.by_value)) {
            (absent @ ABSENT_MIN.., _) => Some(Change::Absent(absent)),
            (_, other @ OTHER_VALUES_MIN..) => Some(Change::OtherValues(other)),
            _ => None,
        }
    }
}

impl Kinds {
    fn add(&mut self, hash: u64, moment: Moment, weight: u64, newest_match: Moment) {
        let has_room = self.0.len() < KINDS_MAX || self.0.contains_key(&Some(hash));
        let new = Kind { first: moment, run_start: 0, run: 0 };
        let kind = self.0.entry(has_room.then_some(hash)).or_insert(new);
        kind.first = kind.first.min(moment);
        if moment <= newest_match {
            return;
        }
        if kind.run_start <= newest_match {
            kind.run_start = moment;
            kind.run = 0;
        }
        kind.run += weight;
    }
}

#[cfg(test)]
mod tests {
    use keylane_source::{Offset, QueueId};

    use super::*;

    fn at(minute: i64) -> Message {
        Message::new(QueueId::new("t", 0), Offset::ZERO).with_timestamp_ms(minute * 60_000)
    }

    /// Records 100 messages without the field. Returns the change that is then detected.
    fn lack_field(drift: &Drift, minute: i64) -> Option<Change> {
        for _ in 0..100 {
            drift.record_absence(&at(minute), Vec::new);
        }
        drift.change()
    }

    #[test]
    fn a_rename_is_reported_after_a_rolling_deployment_and_despite_an_old_retry() {
        let drift = Drift::default();
        drift.record_match(&at(1));
        drift.record_absence(&at(600), Vec::new);
        drift.record_match(&at(610));
        let changes = [611, 612].map(|minute| lack_field(&drift, minute));
        assert_eq!(changes, [Some(Change::Absent(100)), Some(Change::Absent(200))]);
        drift.record_match(&at(500));
        assert!(matches!(drift.change(), Some(Change::Absent(200))));
        drift.record_match(&at(613));
        assert!(drift.change().is_none());
    }

    #[test]
    fn a_change_that_has_ended_is_returned_once() {
        let drift = Drift::default();
        drift.record_match(&at(1));
        lack_field(&drift, 2);
        assert_eq!(drift.take_ended_change(), None);
        drift.record_match(&at(3));
        drift.record_absence(&at(4), Vec::new);
        assert_eq!(drift.take_ended_change(), Some(Change::Absent(100)));
        assert_eq!(drift.take_ended_change(), None);
    }

    #[test]
    fn a_kind_becomes_usual_after_an_hour_beside_matches() {
        let drift = Drift::default();
        drift.record_match(&at(1));
        drift.record_absence(&at(600), Vec::new);
        drift.record_match(&at(660));
        assert_eq!(lack_field(&drift, 661), None);
    }

    #[test]
    fn a_rename_is_reported_beside_at_most_32_usual_shapes() {
        let reports = |shapes: u8| {
            let drift = Drift::default();
            drift.record_match(&at(1));
            for shape in 1..=shapes {
                drift.record_absence(&at(2), || vec![vec![shape]]);
            }
            drift.record_match(&at(10));
            lack_field(&drift, 11)
        };
        assert_eq!([32, 33].map(reports), [Some(Change::Absent(100)), None]);
    }

    #[test]
    fn ever_new_values_are_usual() {
        let drift = Drift::default();
        let skip = |minute, id: u32| drift.record_other_value(&at(minute), &id.to_be_bytes());
        drift.record_match(&at(1));
        (0..50).for_each(|id| skip(2, id));
        drift.record_match(&at(10));
        (50..5_000).for_each(|id| skip(11, id));
        assert_eq!((drift.change(), drift.take_ended_change()), (None, None));
    }
}
