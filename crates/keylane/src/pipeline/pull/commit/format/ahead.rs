//! The list of finished messages above the watermark. It is stored as commit metadata, so that the
//! queue's next owner does not repeat them.
//!
//! The text is a prefix followed by base64 data: a CRC-32, then the fields below. Numbers are
//! varints; the salt and the hashes take eight bytes each.
//!
//! | prefix | fields |
//! | --- | --- |
//! | `keylane1:` | watermark, runs |
//! | `keylane2:` | watermark, routing, salt, distance to the frontier, number of keys, keys, runs |
//! | `keylane3:` | watermark, tenant function version, then as `keylane2:`; keys may be tenants |
//!
//! A run of offsets is encoded as its distance from the previous run, and its length. A final run
//! of length zero stores the routing version in its distance field; releases that predate routing
//! versions ignore it. Earlier runs of length zero carry a note (`note.rs`). A [key](ByKey) is
//! encoded as twice its distance from the previous key, plus one if its offset is exact, followed
//! by its hash. [Further fields](super::extension) are hidden in runs and keys.
//!
//! Metadata that is foreign, damaged or written for another watermark is ignored, so its messages
//! are redelivered.

use std::ops::Range;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use keylane_source::{Offset, Position, Watermark};

use super::by_key::{ByKey, Listed};
use super::extension::Extension;

/// The prefixes that identify the three formats.
const PREFIX: &str = "keylane1:";
const PREFIX_BY_KEY: &str = "keylane2:";
const PREFIX_BY_TENANT: &str = "keylane3:";
/// The size of a CRC-32 in bytes.
pub(super) const CRC: usize = 4;

/// The finished messages above a watermark: ascending, non-adjacent runs of offsets, and optionally
/// a description by key.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Ahead {
    runs: Vec<Range<u64>>,
    /// A cursor for `has`: the index of the first run that ends above the last queried offset.
    next: usize,
    /// Further finished messages, described by key or tenant.
    pub(crate) keys: Option<ByKey>,
    /// The option `route_version`.
    pub(crate) version: u32,
    pub(crate) extension: Extension,
}

impl Ahead {
    /// Builds a list from runs, which may overlap and be in any order.
    pub(crate) fn of(runs: impl IntoIterator<Item = Range<u64>>) -> Self {
        let mut all: Vec<_> = runs.into_iter().collect();
        all.sort_unstable_by_key(|run| run.start);
        let mut merged: Vec<Range<u64>> = Vec::new();
        for run in all.into_iter().filter(|run| !run.is_empty()) {
            match merged.last_mut().filter(|last| run.start <= last.end) {
                Some(last) => last.end = last.end.max(run.end),
                None => merged.push(run),
            }
        }
        Self { runs: merged, ..Self::default() }
    }

    /// Returns the part of the list that lies below the `end` offset.
    pub(crate) fn below(&self, end: Position) -> Self {
        let keys = self.keys.as_ref().map(|keys| keys.below(end.get()));
        Self { keys, ..self.with_runs(self.runs().map(|run| run.start..run.end.min(end.get()))) }
    }

    /// Returns a copy whose ranges of finished offsets are replaced by `runs`.
    pub(crate) fn with_runs(&self, runs: impl IntoIterator<Item = Range<u64>>) -> Self {
        let Self { version, extension, .. } = *self;
        Self { keys: self.keys.clone(), version, extension, ..Self::of(runs) }
    }

    /// Returns the ranges of finished offsets, clipped to start at or after the `from` offset.
    pub(crate) fn runs_from(&self, from: u64) -> impl Iterator<Item = Range<u64>> {
        let first = self.runs.partition_point(|run| run.end <= from);
        self.runs[first..].iter().map(move |run| run.start.max(from)..run.end)
    }

    /// Returns the offset below which the list of keys applies, or zero if there is no such list.
    pub(crate) fn frontier(&self) -> u64 {
        self.keys.as_ref().map_or(0, |keys| keys.frontier)
    }

    /// Returns the offset from which the list covers no message.
    pub(crate) fn end(&self) -> u64 {
        self.runs.last().map_or(0, |run| run.end).max(self.frontier())
    }

    /// Like [`has`](Self::has), but also consults the listed keys, given the hash of the message's
    /// key.
    pub(crate) fn covers(&mut self, offset: Offset, hash: u64) -> bool {
        self.has(offset) || self.by_key().is_some_and(|it| it.is_finished(offset.get(), hash))
    }

    /// Returns the list of unfinished keys, unless that list includes tenants.
    pub(crate) fn by_key(&self) -> Option<&ByKey> {
        self.keys.as_ref().filter(|keys| keys.tenants.is_none())
    }

    /// Returns the list of unfinished keys only if that list includes tenants.
    pub(crate) fn by_tenant(&self) -> Option<&ByKey> {
        self.keys.as_ref().filter(|keys| keys.tenants.is_some())
    }

    /// Returns how many keys usually fit into metadata whose maximum length is `most`.
    pub(crate) fn keys_within(most: usize) -> usize {
        (most.saturating_sub(PREFIX_BY_KEY.len()) / 4 * 3).saturating_sub(36) / 12
    }

    /// Returns whether this list of finished messages certainly covers every message that `other`
    /// covers.
    pub(crate) fn includes(&self, other: &Self) -> bool {
        let has_run = |run: Range<u64>| {
            self.runs_from(run.start)
                .next()
                .is_some_and(|own| own.start == run.start && own.end >= run.end)
        };
        other.runs().all(has_run) && (other.keys.is_none() || other.keys == self.keys)
    }

    pub(crate) fn runs(&self) -> impl Iterator<Item = Range<u64>> {
        self.runs.iter().cloned()
    }

    /// Returns whether a range of finished offsets contains `offset`. Must be called with ascending
    /// offsets.
    pub(crate) fn has(&mut self, offset: Offset) -> bool {
        let offset = offset.get();
        while self.runs.get(self.next).is_some_and(|run| run.end <= offset) {
            self.next += 1;
        }
        self.runs.get(self.next).is_some_and(|run| run.start <= offset)
    }

    /// Returns the start of the first finished range that ends above the last queried offset, or
    /// `u64::MAX` if there is none.
    pub(crate) fn next(&self) -> u64 {
        self.runs.get(self.next).map_or(u64::MAX, |run| run.start)
    }

    /// Encodes the list, with `most` as the maximum number of characters. If necessary, drops the
    /// highest offset ranges, but never a range in `kept`. Returns the text and the start of the
    /// first dropped range. Returns `None` if even the ranges in `kept` do not fit.
    pub(crate) fn encode(
        &self,
        watermark: Watermark,
        most: usize,
        kept: &Self,
    ) -> Option<(String, Option<u64>)> {
        let fits = |text: &String| text.len() <= most;
        let all = self.encode_all(watermark);
        if fits(&all) {
            return Some((all, None));
        }
        let with_first = |runs: usize| {
            let first = self.runs[..runs].iter().cloned();
            Some(self.with_runs(kept.runs().chain(first)).encode_all(watermark)).filter(fits)
        };
        let (mut text, mut fitting, mut too_many) = (with_first(0)?, 0, self.runs.len());
        while fitting + 1 < too_many {
            let middle = fitting.midpoint(too_many);
            match with_first(middle) {
                Some(longer) => (text, fitting) = (longer, middle),
                None => too_many = middle,
            }
        }
        Some((text, self.runs.get(fitting).map(|run| run.start)))
    }

    /// Encodes the whole list. The text is empty if nothing above the watermark is listed.
    fn encode_all(&self, watermark: Watermark) -> String {
        let mut bytes = vec![0; CRC];
        let mut end = watermark.get();
        write_number(&mut bytes, end);
        let empty = bytes.len();
        let keys = self.keys.as_ref().filter(|keys| keys.frontier > end);
        if let Some(keys) = keys {
            write_keys(&mut bytes, keys, &self.extension.words(end), end);
        }
        // A range of finished offsets can begin at the watermark if its messages have not been
        // fetched again yet.
        for run in self.runs.iter().filter(|run| run.end > watermark.get()) {
            let start = run.start.max(end);
            write_number(&mut bytes, start - end);
            write_number(&mut bytes, run.end - start);
            end = run.end;
        }
        if bytes.len() == empty {
            return String::new();
        }
        if self.version > 0 || self.extension.topic_version.is_some() {
            for distance in self.extension.runs().chain([self.version.into()]) {
                write_number(&mut bytes, distance);
                write_number(&mut bytes, 0);
            }
        }
        let prefix = |keys: &ByKey| keys.tenants.map_or(PREFIX_BY_KEY, |_| PREFIX_BY_TENANT);
        seal(keys.map_or(PREFIX, prefix), bytes)
    }

    /// Decodes the metadata that was committed with `watermark`. Returns `None` if it is foreign,
    /// damaged or written for another watermark.
    pub(crate) fn decode(text: &str, watermark: Watermark) -> Option<Self> {
        let (prefix, bytes) = unseal(text)?;
        let mut rest = &bytes[CRC..];
        let head = read_head(prefix, &mut rest).filter(|head| head.watermark == watermark.get())?;
        let Head { watermark: mut end, keys, words } = head;
        let mut empty = Vec::new();
        let (mut runs, mut version) = (Vec::new(), 0);
        while !rest.is_empty() {
            let (distance, length) = (read_number(&mut rest)?, read_number(&mut rest)?);
            version = if length == 0 { u32::try_from(distance).ok()? } else { 0 };
            empty.extend((length == 0).then_some(distance));
            let start = end.checked_add(distance)?;
            end = start.checked_add(length)?;
            runs.push(start..end);
        }
        empty.pop(); // The last one holds the version.
        let extension = Extension::read(&empty, &words, watermark.get())?;
        Some(Self { keys, version, extension, ..Self::of(runs) })
    }
}

/// Writes the CRC into the space reserved at the start of `bytes`, and returns the prefixed base64
/// text.
pub(super) fn seal(prefix: &str, mut bytes: Vec<u8>) -> String {
    let crc = crc32fast::hash(&bytes[CRC..]);
    bytes[..CRC].copy_from_slice(&crc.to_le_bytes());
    let mut text = prefix.to_owned();
    BASE64.encode_string(&bytes, &mut text);
    text
}

/// Decodes the text into its prefix and its bytes. Returns `None` if it is foreign or its CRC is
/// wrong.
pub(super) fn unseal(text: &str) -> Option<(&'static str, Vec<u8>)> {
    let prefix =
        [PREFIX, PREFIX_BY_KEY, PREFIX_BY_TENANT].into_iter().find(|it| text.starts_with(it))?;
    let bytes = BASE64.decode(&text[prefix.len()..]).ok()?;
    let (crc, rest) = bytes.split_first_chunk::<CRC>()?;
    (*crc == crc32fast::hash(rest).to_le_bytes()).then_some((prefix, bytes))
}

/// The fields before the runs.
pub(super) struct Head {
    watermark: u64,
    keys: Option<ByKey>,
    /// The hashes of the entries that hold an [`Extension`].
    words: Vec<u64>,
}

pub(super) fn read_head(prefix: &str, bytes: &mut &[u8]) -> Option<Head> {
    let watermark = read_number(bytes)?;
    if prefix == PREFIX {
        return Some(Head { watermark, keys: None, words: Vec::new() });
    }
    let tenants = if prefix == PREFIX_BY_TENANT { Some(read_number(bytes)?) } else { None };
    let (mut keys, words) = read_keys(bytes, watermark)?;
    keys.tenants = tenants;
    Some(Head { watermark, keys: Some(keys), words })
}

fn write_keys(bytes: &mut Vec<u8>, keys: &ByKey, words: &[u64], watermark: u64) {
    let mut listed = keys.listed();
    for key in listed.iter_mut().filter(|key| key.offset < watermark) {
        (key.offset, key.is_exact) = (watermark, false);
    }
    listed.sort_unstable();
    listed.extend(words.iter().map(|&hash| Listed {
        offset: keys.frontier,
        hash,
        is_exact: false,
    }));
    keys.tenants.into_iter().for_each(|version| write_number(bytes, version));
    write_number(bytes, keys.routing);
    bytes.extend(keys.salt.to_le_bytes());
    write_number(bytes, keys.frontier - watermark);
    write_number(bytes, listed.len() as u64);
    let mut previous = watermark;
    for Listed { offset, hash, is_exact } in listed {
        write_number(bytes, (offset - previous) << 1 | u64::from(is_exact));
        bytes.extend(hash.to_le_bytes());
        previous = offset;
    }
}

fn read_keys(bytes: &mut &[u8], watermark: u64) -> Option<(ByKey, Vec<u64>)> {
    let keys = ByKey::new(read_number(bytes)?, read_word(bytes)?);
    let distance = read_number(bytes).filter(|distance| *distance > 0)?;
    let frontier = Position::new(watermark.checked_add(distance)?)?.get();
    let (mut listed, mut offset) = (Vec::new(), watermark);
    for _ in 0..read_number(bytes)? {
        let number = read_number(bytes)?;
        offset = offset.checked_add(number >> 1)?;
        listed.push(Listed { offset, hash: read_word(bytes)?, is_exact: number & 1 == 1 });
    }
    let words = listed.iter().filter(|entry| entry.offset == frontier).map(|entry| entry.hash);
    let words = words.collect();
    Some((keys.with(frontier, listed), words))
}

fn read_word(bytes: &mut &[u8]) -> Option<u64> {
    let (word, rest) = bytes.split_first_chunk()?;
    *bytes = rest;
    Some(u64::from_le_bytes(*word))
}

/// Writes a varint: seven bits per byte, least significant first.
pub(super) fn write_number(bytes: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        bytes.push(number.to_le_bytes()[0] | 0x80);
        number >>= 7;
    }
    bytes.push(number.to_le_bytes()[0]);
}

pub(super) fn read_number(bytes: &mut &[u8]) -> Option<u64> {
    let mut number = 0;
    for shift in (0..64).step_by(7) {
        let (&byte, rest) = bytes.split_first()?;
        *bytes = rest;
        number |= u64::from(byte & 0x7F) << shift;
        if byte < 0x80 {
            return Some(number);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn mark(watermark: u64) -> Watermark {
        Watermark::new(watermark).expect("it is small")
    }

    fn has(ahead: &mut Ahead, offsets: Range<u64>) -> Vec<u64> {
        offsets.filter(|&at| ahead.has(Offset::new(at).expect("it is small"))).collect()
    }

    #[test]
    fn runs_that_touch_or_overlap_become_one() {
        let ahead = Ahead::of([20..25, 3..5, 5..8, 24..30, 9..9]);
        assert_eq!(ahead.runs().collect::<Vec<_>>(), [3..8, 20..30]);
    }

    #[test]
    fn what_was_written_is_read_for_the_same_watermark_only() {
        let ahead = Ahead::of([103..110, 5_000_000_000..5_000_000_001]);
        let text = ahead.encode_all(mark(100));
        assert_eq!(text, "keylane1:RFuZMWQDB5Ljl9ASAQ");
        let mut read = Ahead::decode(&text, mark(100)).expect("it is ours");
        assert_eq!(read, ahead);
        assert_eq!(has(&mut read, 100..112), [103, 104, 105, 106, 107, 108, 109]);
        assert_eq!(Ahead::decode(&text, mark(101)), None);
        assert_eq!(Ahead::default().encode_all(mark(100)), "");
    }

    #[test]
    fn a_run_at_the_watermark_is_written_from_there_on() {
        let text = Ahead::of([95..98, 100..101]).encode_all(mark(96));
        let read = Ahead::decode(&text, mark(96)).expect("it is ours");
        assert_eq!(read.runs().collect::<Vec<_>>(), [96..98, 100..101]);
    }

    #[test]
    fn a_text_that_would_be_too_long_loses_its_far_end() {
        let ahead = Ahead::of((0..10_000).map(|n| 3 * n + 1..3 * n + 2));
        let runs = |most| {
            let (text, _) = ahead.encode(mark(0), most, &Ahead::default()).expect("it fits");
            assert!(text.len() <= most, "{} characters of {most}", text.len());
            let read = Ahead::decode(&text, mark(0)).unwrap_or_default();
            assert!(ahead.runs().zip(read.runs()).all(|(one, other)| one == other));
            read.runs().count()
        };
        assert_eq!([0, 8, 60, 500, 4_096].map(runs), [0, 0, 16, 181, 1_530]);
    }

    #[test]
    fn what_was_committed_once_is_not_left_out_for_something_new() {
        let kept = Ahead::of(std::iter::once(90_000..90_001));
        let ahead = Ahead::of((0..1_000).map(|n| 3 * n + 1..3 * n + 2).chain(kept.runs()));
        let (text, _) = ahead.encode(mark(0), 60, &kept).expect("it fits");
        let read = Ahead::decode(&text, mark(0)).expect("it is ours");
        assert_eq!(read.runs().last(), Some(90_000..90_001));
        assert_eq!(read.runs().count(), 15);
        assert_eq!(ahead.encode(mark(0), 20, &kept), None);
    }

    #[test]
    fn keys_and_version_round_trip_in_a_fixed_format() {
        let key = |offset, hash, is_exact| Listed { offset, hash, is_exact };
        let keys = ByKey::new(4, 9).with(500, [key(100, 1, true), key(130, 2, false)]);
        let ahead = Ahead { keys: Some(keys), version: 7, ..Ahead::of([505..510, 520..521]) };
        let text = ahead.encode_all(mark(100));
        assert_eq!(text, "keylane2:riFRLGQECQAAAAAAAACQAwIBAQAAAAAAAAA8AgAAAAAAAACVAwUKAQcA");
        assert_eq!(Ahead::decode(&text, mark(100)), Some(ahead.clone()));
        assert!(ahead.encode_all(mark(500)).starts_with(PREFIX), "the frontier is passed");
        let mut clipped = ahead.below(Position::new(200).unwrap());
        let mut covers = |at, hash| clipped.covers(Offset::new(at).unwrap(), hash);
        let covered =
            [(100, 1), (129, 2), (130, 2), (199, 3), (200, 3)].map(|it| covers(it.0, it.1));
        assert_eq!(covered, [false, true, false, true, false]);
    }

    proptest! {
        #[test]
        fn no_text_is_read_wrong(
            runs in prop::collection::vec((1_u64..500, 1_u64..500), 0..50),
            watermark in 0_u64..1_000,
            damage in any::<prop::sample::Index>(),
            byte in 0x20_u8..0x7F,
        ) {
            let mut end = watermark;
            let runs = runs.into_iter().map(|(gap, len)| {
                let start = end + gap;
                end = start + len;
                start..end
            });
            let ahead = Ahead::of(runs.collect::<Vec<_>>());
            let text = ahead.encode_all(mark(watermark));
            if text.is_empty() {
                return Ok(());
            }
            prop_assert_eq!(Ahead::decode(&text, mark(watermark)), Some(ahead.clone()));
            let mut bytes = text.clone().into_bytes();
            bytes[damage.index(text.len())] = byte;
            let damaged = String::from_utf8(bytes).expect("it is text");
            if damaged != text {
                prop_assert_eq!(Ahead::decode(&damaged, mark(watermark)), None);
            }
        }
    }
}
