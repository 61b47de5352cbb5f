//! The position of a routing key in its message's payload, or of a lane's name in the message's key.
//!
//! A position needs no allocation, and stays valid when the message is copied or spilled.

use crate::pipeline::in_memory;

const START_BITS: u32 = 13;
const LENGTH_BITS: u32 = 7;
/// The most bytes that may follow a part for [`KeySpan::find`]. Searching further would cost more
/// than the allocation that it saves.
const SUFFIX_MAX: usize = 32;

/// 1 to 127 bytes that start in the first 8 KiB of a payload or a key, or [`NONE`](Self::NONE).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct KeySpan(u64);

impl KeySpan {
    pub(crate) const NONE: Self = Self(0);
    pub(super) const BITS: u32 = START_BITS + LENGTH_BITS;

    /// Returns the span of `part`, or `None` if it is not a slice of `whole` or exceeds the limits.
    pub(crate) fn of(part: &[u8], whole: &[u8]) -> Option<Self> {
        let start = part.as_ptr().addr().checked_sub(whole.as_ptr().addr())?;
        let fits = start < 1 << START_BITS && (1..1 << LENGTH_BITS).contains(&part.len());
        (fits && start + part.len() <= whole.len())
            .then_some(Self((start << LENGTH_BITS | part.len()) as u64))
    }

    /// Returns the span of a copy of `part` near the end of `whole`, where an encoded key has its
    /// value.
    pub(crate) fn find(part: &[u8], whole: &[u8]) -> Option<Self> {
        let mut near_end = whole.windows(part.len().max(1)).rev().take(SUFFIX_MAX + 1);
        Self::of(near_end.find(|it| it.first() == part.first() && *it == part)?, whole)
    }

    /// Decodes a span from the lowest [`BITS`](Self::BITS) bits, and ignores the others.
    pub(super) fn from_bits(bits: u64) -> Self {
        Self(bits % (1 << Self::BITS))
    }

    pub(super) fn bits(self) -> u64 {
        self.0
    }

    #[inline]
    pub(super) fn slice<'a>(self, whole: impl FnOnce() -> Option<&'a [u8]>) -> Option<&'a [u8]> {
        if self == Self::NONE {
            return None;
        }
        let start = in_memory(self.0 >> LENGTH_BITS);
        let length = in_memory(self.0 % (1 << LENGTH_BITS));
        Some(&whole()?[start..start + length])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_short_slice_has_a_span_and_a_copy_keeps_it() {
        let buffer: Vec<_> = (0..10_000_u32).map(|at| (at % 251) as u8).collect();
        let payload = &buffer[100..8_500];
        let copy = payload.to_vec();
        for key in [100..101, 200..327, 8_291..8_418].map(|range| &buffer[range]) {
            let span = KeySpan::of(key, payload).unwrap();
            assert_eq!(KeySpan::from_bits(span.bits()).slice(|| Some(&copy)), Some(key));
        }
        for range in [99..110, 200..200, 200..328, 8_292..8_300] {
            assert_eq!(KeySpan::of(&buffer[range], payload), None);
        }
        assert_eq!(KeySpan::of(&buffer[105..111], &buffer[100..110]), None);
    }

    #[test]
    fn a_part_is_found_near_the_end() {
        let key = [&b"71,72"[..], &[b'}'; SUFFIX_MAX]].concat();
        let found = |part| KeySpan::find(part, &key)?.slice(|| Some(&key));
        assert_eq!(found(b"72"), Some(&b"72"[..]));
        assert_eq!([&b"71"[..], b"73", b"", &[b'}'; 100]].map(found), [None; 4]);
    }
}
