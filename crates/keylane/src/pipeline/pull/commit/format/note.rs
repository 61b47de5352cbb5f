//! Embeds a short ASCII note in commit metadata, in a form that older releases ignore.
//!
//! Older releases must still be able to read the metadata. Otherwise they would replay the messages
//! that it covers, and duplicate their outputs. If such a release then crashed before its first
//! commit, the next owner would skip the newer messages of those keys.
//!
//! The note is stored in runs of length zero. The distance of each holds up to four characters of
//! seven bits, the first one in the lowest bits. The final run carries the routing version instead,
//! which may then be zero. Runs without characters belong to an [extension](super::extension).

use super::ahead::{CRC, read_head, read_number, seal, unseal, write_number};
use super::extension::is_version_run;

const CHARACTERS_PER_RUN: usize = 4;

/// Returns the maximum number of characters that a note of this length adds to the metadata.
pub(crate) const fn room_for(length: usize) -> usize {
    let bytes = length.div_ceil(CHARACTERS_PER_RUN) * (CHARACTERS_PER_RUN + 1) + 2;
    bytes.div_ceil(3) * 4
}

/// Commit metadata, split into the list of finished messages, the note and the routing version.
struct Parts {
    prefix: &'static str,
    bytes: Vec<u8>,
    /// The distances of the runs that hold the topic's version.
    extension: Vec<u64>,
    note: String,
    version: u64,
}

impl Parts {
    fn of(text: &str) -> Option<Self> {
        let (prefix, mut bytes) = unseal(text)?;
        let mut rest = &bytes[CRC..];
        read_head(prefix, &mut rest)?;
        let (mut after_runs, mut empty) = (rest.len(), Vec::new());
        while !rest.is_empty() {
            match (read_number(&mut rest)?, read_number(&mut rest)?) {
                (distance, 0) => empty.push(distance),
                _ if empty.is_empty() => after_runs = rest.len(),
                _ => return None,
            }
        }
        bytes.truncate(bytes.len() - after_runs);
        let version = empty.pop().unwrap_or(0);
        let extension = empty.extract_if(.., |distance| is_version_run(*distance)).collect();
        let characters = empty.into_iter().flat_map(|distance| {
            (0..CHARACTERS_PER_RUN).map(move |nth| (distance >> (7 * nth)).to_le_bytes()[0] & 0x7F)
        });
        let note = characters.filter(|it| *it != 0).map(char::from).collect();
        Some(Self { prefix, bytes, extension, note, version })
    }

    fn with_note(mut self, note: &str) -> String {
        let distances = note.as_bytes().chunks(CHARACTERS_PER_RUN).map(|characters| {
            characters.iter().rev().fold(0, |distance, it| distance << 7 | u64::from(*it))
        });
        let has_version = self.version > 0 || !note.is_empty() || !self.extension.is_empty();
        let version = has_version.then_some(self.version);
        for distance in self.extension.into_iter().chain(distances).chain(version) {
            write_number(&mut self.bytes, distance);
            write_number(&mut self.bytes, 0);
        }
        seal(self.prefix, self.bytes)
    }
}

/// Returns the metadata with the note embedded, or `None` if the metadata is empty or foreign.
pub(crate) fn attach(metadata: &str, note: &str) -> Option<String> {
    debug_assert!(note.is_ascii());
    Some(Parts::of(metadata)?.with_note(note))
}

/// Returns the metadata as it was before [`attach`], and the note, or `None` if there is no note.
pub(crate) fn detach(metadata: &str) -> Option<(String, String)> {
    let mut parts = Parts::of(metadata).filter(|parts| !parts.note.is_empty())?;
    let note = std::mem::take(&mut parts.note);
    Some((parts.with_note(""), note))
}

#[cfg(test)]
mod tests {
    use keylane_source::Watermark;
    use proptest::prelude::*;

    use super::super::ahead::Ahead;
    use super::super::by_key::{ByKey, Listed};
    use super::*;

    proptest! {
        #[test]
        fn a_note_is_kept_within_its_room_and_changes_nothing_else(
            runs in prop::collection::vec((100..10_000_u64, 1..300_u64), 1..20),
            hash in any::<Option<u64>>(),
            tenants in any::<Option<u64>>(),
            version in prop_oneof![Just(0), any::<u32>()],
            note in "[ -~]{1,512}",
        ) {
            let watermark = Watermark::new(50).unwrap();
            let mut ahead = Ahead::of(runs.into_iter().map(|(at, length)| at..at + length));
            ahead.version = version;
            ahead.keys = hash.map(|hash| {
                let mut keys = ByKey::new(1, 2);
                keys.tenants = tenants;
                keys.with(90, [Listed { offset: 60, hash, is_exact: true }])
            });
            let (plain, _) = ahead.encode(watermark, usize::MAX, &Ahead::default()).unwrap();
            let noted = attach(&plain, &note).unwrap();
            prop_assert!(noted.len() <= plain.len() + room_for(note.len()));
            prop_assert_eq!(Ahead::decode(&noted, watermark), Some(ahead));
            prop_assert_eq!(detach(&plain), None);
            prop_assert_eq!(detach(&noted), Some((plain, note)));
        }
    }
}
