//! A segment's file: its name, its head, its frames. Beside it the file that keeps room on a full disk.
//!
//! ```text
//!  0  head      "KLS2"; u32 CRC of the rest; u64 number; u128 identity of the log
//! 32  again     the same
//! 64  frames    (`frame.rs`); the first one has the whole state
//! ```

use std::io;
use std::ops::Range;

use super::frame::{Frame, Scanner, Segment};
use super::tables::Change;
use crate::disk::{self, Disk, DiskFile};

/// A segment in the making, which gets its name once it is on the disk.
pub(super) const NEW: &str = "segment.new";
pub(super) const RESERVE: &str = "reserve";
/// A copy of a sealed segment in the making.
pub(super) const REWRITTEN: &str = "segment.rewritten";
/// The free space beside the reserve below which the disk counts as full.
const HEADROOM_BYTES: u32 = 64 << 10;
const FILE_MAGIC: &[u8; 4] = b"KLS2";
const FILE_HEAD: usize = 32;
/// Where the first frame begins.
pub(super) const FRAMES_AT: u64 = 2 * FILE_HEAD as u64;

pub(super) fn segment_name(number: u64) -> String {
    format!("segment-{number:08}")
}

pub(super) fn index_name(number: u64) -> String {
    format!("index-{number:08}")
}

/// The marker of an unfinished in-place compaction.
pub(super) fn compacting_name(number: u64) -> String {
    format!("compacting-{number:08}")
}

/// The inverse of [`segment_name`], for the numbers that a log can reach.
pub(super) fn segment_number(name: &str) -> Option<u64> {
    let number = name.strip_prefix("segment-")?.parse().ok()?;
    ((1..1 << 63).contains(&number) && segment_name(number) == name).then_some(number)
}

/// 128 bits from the keys that the standard library draws for its hash maps.
pub(super) fn new_identity() -> u128 {
    use std::hash::{BuildHasher, RandomState};
    let half = |n: u8| u128::from(RandomState::new().hash_one(n));
    half(0) << 64 | half(1)
}

/// What a segment begins with: its head, and the state.
pub(super) fn first_bytes(segment: Segment, state: &Change) -> Vec<u8> {
    let mut head = [&segment.number.to_le_bytes()[..], &segment.identity.to_le_bytes()].concat();
    let crc = crc32fast::hash(&head).to_le_bytes();
    head.splice(..0, [*FILE_MAGIC, crc].concat());
    [&head[..], &head, &segment.encode(FRAMES_AT, state.bytes(), &[])].concat()
}

/// Writes the [`first_bytes`], and returns their length.
pub(super) fn begin(file: &dyn DiskFile, segment: Segment, state: &Change) -> io::Result<u64> {
    let bytes = first_bytes(segment, state);
    file.write_at(&bytes, 0)?;
    Ok(bytes.len() as u64)
}

/// Which segment a file is, as its head says; `None`: it is none.
pub(super) fn segment_of(file: &dyn DiskFile) -> io::Result<Option<Segment>> {
    let mut heads = [0; 2 * FILE_HEAD];
    if file.length()? < FRAMES_AT {
        return Ok(None);
    }
    file.read_at(&mut heads, 0)?;
    Ok(heads.chunks(FILE_HEAD).find_map(|head| {
        let (magic, rest) = head.split_at(4);
        let (crc, fields) = rest.split_at(4);
        let is_whole = magic == FILE_MAGIC && crc == crc32fast::hash(fields).to_le_bytes();
        let number = u64::from_le_bytes(*fields.first_chunk()?);
        let identity = u128::from_le_bytes(*fields.last_chunk()?);
        is_whole.then_some(Segment { identity, number })
    }))
}

/// Visits every frame whose front or back is readable. Returns the ranges that are in no such frame.
pub(super) fn frames(
    file: &dyn DiskFile,
    segment: Segment,
    mut each: impl FnMut(Frame),
) -> io::Result<Vec<Range<u64>>> {
    let mut scanner = Scanner::new(file, segment)?;
    let (mut at, mut unframed) = (FRAMES_AT, Vec::new());
    while let Some(frame) = scanner.next_frame(at)? {
        unframed.extend((at < frame.start).then_some(at..frame.start));
        at = frame.end;
        each(frame);
    }
    unframed.extend((at < scanner.length).then_some(at..scanner.length));
    Ok(unframed)
}

/// Takes the room that commits and removals will have on a full disk, and checks that some is left
/// for appends.
pub(crate) fn reserve(disk: &dyn Disk, bytes: u32) -> io::Result<()> {
    let file = disk::open(disk, RESERVE)?.map_or_else(|| disk.create(RESERVE), Ok)?;
    let taken = u32::try_from(file.length()?).unwrap_or(bytes).min(bytes);
    let content = vec![0x5a; (bytes - taken + HEADROOM_BYTES.min(bytes)) as usize];
    let written = file.write_at(&content, taken.into()).and_then(|()| file.cut(bytes.into()));
    written.inspect_err(|_| drop(disk.remove(RESERVE)))
}
