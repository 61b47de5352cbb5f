//! The fields that release 0.3.0 has added to commit metadata. They lie where earlier releases
//! ignore them, because a member that cannot read a list repeats its messages and their outputs.
//!
//! - The topic's version is in eight runs of length zero, before those of a [note](super::note).
//!   Bits 28 to 31 of each distance hold four bits of it, the lowest first. Earlier releases reject
//!   higher bits, and read the lower ones as the note's characters.
//! - The other fields follow a list's keys, as entries whose offset is the frontier, which every
//!   release drops. Their hashes form a string of bytes, padded with zeros. Each field in it is a
//!   tag and its values; a reader stops at a tag that it does not know.
//!
//! | tag | values |
//! | --- | --- |
//! | 1 | the topic's routing code |
//! | 2 | a [`Check`]: distance below the watermark, length, number of messages, four bytes of sum |

use keylane_source::Position;

use super::ahead::{read_number, write_number};

const TOPIC_ROUTING: u8 = 1;
const CHECK: u8 = 2;

/// The number of runs that hold the topic's version.
const VERSION_RUNS: usize = 8;
/// The position of the version's bits in the distance of each such run.
const VERSION_SHIFT: u32 = 28;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Extension {
    /// The `route_version` of the queue's topic, if it differs from the consumer's.
    pub(crate) topic_version: Option<u32>,
    /// The same for the routing code of a list of keys.
    pub(crate) topic_routing: Option<u64>,
    pub(crate) check: Option<Check>,
}

/// How the writer of a list of keys has routed the messages from offset `from` to before `to`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Check {
    pub(crate) from: Position,
    pub(crate) to: Position,
    pub(crate) digest: Digest,
}

/// The number of routed messages, and the sum of their hashes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Digest {
    pub(crate) messages: u64,
    pub(crate) sum: u32,
}

/// Returns whether an empty run with this distance, unless it is the last run, is part of the
/// topic's version.
pub(super) fn is_version_run(distance: u64) -> bool {
    distance.trailing_zeros() >= VERSION_SHIFT
}

impl Extension {
    /// Returns the distances of the empty runs that precede the consumer's version.
    pub(super) fn runs(&self) -> impl Iterator<Item = u64> {
        self.topic_version.into_iter().flat_map(|version| {
            (0..VERSION_RUNS).map(move |nth| u64::from(version >> (4 * nth) & 0xF) << VERSION_SHIFT)
        })
    }

    /// Returns the hashes of the entries that follow the keys.
    pub(super) fn words(&self, watermark: u64) -> Vec<u64> {
        let mut bytes = Vec::new();
        if let Some(routing) = self.topic_routing {
            bytes.push(TOPIC_ROUTING);
            write_number(&mut bytes, routing);
        }
        if let Some(Check { from, to, digest }) = self.check {
            bytes.push(CHECK);
            write_number(&mut bytes, watermark - from.get());
            write_number(&mut bytes, to.get() - from.get());
            write_number(&mut bytes, digest.messages);
            bytes.extend(digest.sum.to_le_bytes());
        }
        bytes.resize(bytes.len().next_multiple_of(8), 0);
        bytes.as_chunks().0.iter().map(|word| u64::from_le_bytes(*word)).collect()
    }

    /// The reverse of [`runs`](Self::runs) and [`words`](Self::words). `runs` may go on with those
    /// of a note. Returns `None` if a field is damaged.
    pub(super) fn read(runs: &[u64], words: &[u64], watermark: u64) -> Option<Self> {
        let mut extension = Self::default();
        if let Some(runs) = runs.first_chunk::<VERSION_RUNS>()
            && runs.iter().copied().all(is_version_run)
        {
            let version = runs.iter().rev().fold(0, |high, run| high << 4 | run >> VERSION_SHIFT);
            extension.topic_version = Some(u32::try_from(version).ok()?);
        }
        let bytes: Vec<u8> = words.iter().flat_map(|word| word.to_le_bytes()).collect();
        let mut rest = &bytes[..];
        while let Some(&tag) = rest.split_off_first() {
            match tag {
                TOPIC_ROUTING => extension.topic_routing = Some(read_number(&mut rest)?),
                CHECK => extension.check = Some(read_check(&mut rest, watermark)?),
                _ => break,
            }
        }
        Some(extension)
    }
}

fn read_check(bytes: &mut &[u8], watermark: u64) -> Option<Check> {
    let from = Position::new(watermark.checked_sub(read_number(bytes)?)?)?;
    let to = Position::new(from.get().checked_add(read_number(bytes)?)?)?;
    let messages = read_number(bytes)?;
    let (sum, rest) = bytes.split_first_chunk()?;
    *bytes = rest;
    Some(Check { from, to, digest: Digest { messages, sum: u32::from_le_bytes(*sum) } })
}

#[cfg(test)]
mod tests {
    use keylane_source::Watermark;
    use proptest::prelude::*;

    use super::super::ahead::Ahead;
    use super::super::by_key::{ByKey, Listed};
    use super::super::note;
    use super::*;

    fn list(version: u32, extension: Extension) -> Ahead {
        let mut list = Ahead::of([505..510, 520..521]);
        let key = Listed { offset: 100, hash: 1, is_exact: true };
        list.keys = Some(ByKey::new(4, 9).with(500, [key]));
        list.version = version;
        list.extension = extension;
        list
    }

    fn check(from: u64, to: u64, messages: u64, sum: u32) -> Check {
        let [from, to] = [from, to].map(|offset| Position::new(offset).unwrap());
        Check { from, to, digest: Digest { messages, sum } }
    }

    fn watermark() -> Watermark {
        Watermark::new(100).unwrap()
    }

    fn encode(list: &Ahead) -> String {
        list.encode(watermark(), usize::MAX, &Ahead::default()).unwrap().0
    }

    #[test]
    fn the_fields_have_a_fixed_format() {
        let extension = Extension {
            topic_version: Some(0x1234_00AB),
            topic_routing: Some(300),
            check: Some(check(90, 512, 400, 0xDEAD_BEEF)),
        };
        let text = "keylane2:WTrjt2QECQAAAAAAAACQAwMBAQAAAAAAAACgBgGsAgIKpgOQAAPvvq3eAAAAlQMFCgGAgICAC\
                    wCAgICACgAAAAAAgICAgAQAgICAgAMAgICAgAIAgICAgAEABwA";
        assert_eq!(encode(&list(7, extension)), text);
        assert_eq!(Ahead::decode(text, watermark()), Some(list(7, extension)));
    }

    proptest! {
        #[test]
        fn the_fields_survive_a_note(
            version in prop_oneof![Just(0), any::<u32>()],
            topic_version in prop_oneof![Just(Some(0)), any::<Option<u32>>()],
            topic_routing in any::<Option<u64>>(),
            numbers in prop::option::of(
                (0..=100_u64, 100..1_u64 << 40, any::<u64>(), any::<u32>())
            ),
            text in "[ -~]{1,80}",
        ) {
            let check = numbers.map(|(from, to, messages, sum)| check(from, to, messages, sum));
            let list = list(version, Extension { topic_version, topic_routing, check });
            let plain = encode(&list);
            prop_assert_eq!(Ahead::decode(&plain, watermark()), Some(list.clone()));
            prop_assert_eq!(note::detach(&plain), None);
            let noted = note::attach(&plain, &text).unwrap();
            prop_assert_eq!(Ahead::decode(&noted, watermark()), Some(list));
            prop_assert_eq!(note::detach(&noted), Some((plain, text)));
        }
    }
}
