//! The group's state, built by applying the state topic's records in order. A state machine without
//! clock or I/O.

use std::collections::{BTreeMap, BTreeSet};

use super::entries::Entries;
use super::history::History;
use super::record::{Ignored, Record, Snapshot};
use super::roster::{Roster, SILENT_MS};

/// A snapshot is due after this many records, bytes or milliseconds. This bounds how much a
/// starting member must read.
const SNAPSHOT_EVERY: (u64, u64, i64) = (2_000, 4 << 20, 10 * 60_000);
/// The maximum distance, in records and bytes, by which a reader may have to start before a
/// snapshot in order to find the latest reports.
const REACH: Place = Place { offset: 20_000, bytes: 32 << 20 };

/// A position in the topic.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Place {
    pub(crate) offset: u64,
    /// The number of bytes that this reader has read before this position.
    pub(crate) bytes: u64,
}

impl Place {
    pub(crate) fn reaches(self, earlier: Self) -> bool {
        self.offset.saturating_sub(earlier.offset) <= REACH.offset
            && self.bytes.saturating_sub(earlier.bytes) <= REACH.bytes
    }
}

/// The position, size and arrival time of a record that is applied to the view.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Arrival {
    pub(crate) offset: u64,
    pub(crate) size: usize,
    pub(crate) now_ms: i64,
    /// Whether the record was written just now, rather than read while catching up.
    pub(crate) is_fresh: bool,
}

#[derive(Debug, Default)]
pub(crate) struct View {
    pub(crate) entries: Entries,
    pub(crate) roster: Roster,
    pub(crate) history: History,
    pub(crate) ignored: BTreeMap<Ignored, u64>,
    /// Some of the other groups whose members have written to the topic.
    pub(crate) other_groups: BTreeSet<String>,
    /// The position after the last applied record.
    end: Place,
    /// The offset below which the members' pulses (heartbeats) are already counted in the history.
    history_through: u64,
    /// The position and time of the latest snapshot. `None` means that a snapshot is due.
    snapshot: Option<(Place, i64)>,
}

impl View {
    /// Creates a view from a snapshot. The caller then applies the records from the snapshot's
    /// `from` offset onwards.
    pub(crate) fn starting_at(snapshot: Snapshot, now_ms: i64) -> Self {
        let Snapshot { from, through, entries, history, .. } = snapshot;
        let mut view = Self { history: History::of(history), ..Self::default() };
        (view.end.offset, view.history_through) = (from, through);
        entries.into_iter().for_each(|entry| view.entries.merge(entry.received(now_ms, false)));
        view
    }

    /// Replaces this view with `next`, which was read from scratch. The topic may have been
    /// recreated or truncated meanwhile. So with `keeps_entries`, entries that `next` lacks are
    /// kept, and a snapshot becomes due to store them again.
    pub(crate) fn replace(&mut self, mut next: Self, keeps_entries: bool) {
        let (mut entries, read) =
            (std::mem::take(&mut self.entries), std::mem::take(&mut next.entries));
        if keeps_entries {
            entries.merge_all(read);
            (next.snapshot, next.ignored) = (None, std::mem::take(&mut self.ignored));
        } else {
            entries.replace(read);
        }
        *self = Self { entries, ..next };
    }

    pub(crate) fn apply(&mut self, record: Result<Record, Ignored>, arrival: Arrival) {
        let Arrival { offset, size, now_ms, is_fresh } = arrival;
        let place = Place { offset, bytes: self.end.bytes };
        self.end = Place { offset: offset + 1, bytes: place.bytes + size as u64 };
        // Use the local clock for a fresh record, and the writer's clock only for an old one.
        let arrived = |written_ms: i64| if is_fresh { now_ms } else { written_ms.min(now_ms) };
        match record {
            Err(why) => *self.ignored.entry(why).or_default() += 1,
            Ok(Record::Entry(entry)) => self.entries.merge(entry.received(now_ms, is_fresh)),
            Ok(Record::Snapshot(snapshot)) => {
                self.snapshot = Some((self.end, arrived(snapshot.time_ms)));
                snapshot
                    .entries
                    .into_iter()
                    .for_each(|it| self.entries.merge(it.received(now_ms, false)));
                self.entries.prune(now_ms);
                self.roster.prune(now_ms);
            }
            Ok(Record::Pulse(pulse)) => {
                if offset >= self.history_through {
                    self.history.add(&pulse, now_ms);
                }
                let seen_ms = arrived(pulse.time_ms);
                self.roster.pulse(pulse, seen_ms);
            }
            Ok(Record::Report(report)) => self.roster.report(report, place),
            Ok(
                Record::Request(_)
                | Record::Reply(_)
                | Record::Queue(_)
                | Record::Outsider {}
                | Record::Marker {},
            ) => {}
        }
    }

    /// Whether a member of this group has ever written to the topic.
    pub(crate) fn has_had_members(&self) -> bool {
        self.snapshot.is_some() || self.roster.members().next().is_some()
    }

    /// Returns a snapshot if one is due from this member. The live member with the lowest id writes
    /// snapshots; the others do so only after twice the usual interval.
    pub(crate) fn due_snapshot(&self, member: &str, now_ms: i64) -> Option<Snapshot> {
        let live = || self.roster.members().filter(|it| it.1.was_seen_since(now_ms - SILENT_MS));
        if let Some((place, time_ms)) = self.snapshot {
            let factor: u8 = if live().any(|(id, _)| **id < *member) { 2 } else { 1 };
            let (records, bytes, age_ms) = SNAPSHOT_EVERY;
            let is_due = self.end.offset.saturating_sub(place.offset)
                >= records * u64::from(factor)
                || self.end.bytes - place.bytes >= bytes * u64::from(factor)
                || now_ms.saturating_sub(time_ms) >= age_ms * i64::from(factor);
            if !is_due {
                return None;
            }
        }
        let reports = live().filter_map(|(_, member)| Some(member.report.as_ref()?.1));
        let needed = reports.filter(|it| self.end.reaches(*it));
        Some(Snapshot {
            time_ms: now_ms,
            from: needed.map(|place| place.offset).fold(self.end.offset, u64::min),
            through: self.end.offset,
            entries: self.entries.to_snapshot(now_ms),
            history: self.history.samples(),
        })
    }
}
