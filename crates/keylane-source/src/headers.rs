//! A message's headers, packed into one allocation.
//!
//! ```text
//! 8 bytes  the number of headers
//! 8 bytes  the total size of their names and values
//! each     varint: the name's length; varint: 0 without a value, else its length plus 1; both
//! ```
//!
//! The layout exists only in memory. Equal headers have equal bytes.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;

const WORD: usize = size_of::<u64>();
const PREFIX: usize = 2 * WORD;
/// A builder's initial capacity, so that typical headers need no reallocation.
const TYPICAL_BYTES: usize = 256;

/// A message's headers. A name may repeat, and a value may be absent.
///
/// ```
/// use keylane_source::Headers;
///
/// let headers: Headers = [("trace", Some("4f"))].into_iter().collect();
/// assert_eq!(headers.get("trace"), Some(Some(&b"4f"[..])));
/// assert_eq!(headers.get("span"), None);
/// ```
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Headers(Option<Arc<[u8]>>);

impl Headers {
    /// Returns the value of the header with this name: `None` if there is no such header, and
    /// `Some(None)` if it has no value. If the name repeats, the [last](Self::last) value counts, as
    /// with Java's `lastHeader`.
    ///
    /// ```
    /// use keylane_source::Headers;
    ///
    /// let headers = [("type", Some("placed")), ("type", Some("paid"))];
    /// let headers: Headers = headers.into_iter().collect();
    /// assert_eq!(headers.get("type"), Some(Some(&b"paid"[..])));
    /// assert_eq!(headers.first("type"), Some(Some(&b"placed"[..])));
    /// ```
    pub fn get(&self, name: &str) -> Option<Option<&[u8]>> {
        self.last(name)
    }

    /// Returns the value of the first header with this name. A message that was dead-lettered more
    /// than once has its original position first.
    pub fn first(&self, name: &str) -> Option<Option<&[u8]>> {
        self.iter().find(|(known, _)| *known == name.as_bytes()).map(|(_, value)| value)
    }

    /// Returns the value of the last header with this name. A message that was dead-lettered more
    /// than once has its latest failure last.
    pub fn last(&self, name: &str) -> Option<Option<&[u8]>> {
        self.iter().filter(|(known, _)| *known == name.as_bytes()).last().map(|(_, value)| value)
    }

    /// Returns the value of the last header with this name as text. Returns `None` if there is no
    /// such header, or if its value is absent or not UTF-8.
    ///
    /// ```
    /// use keylane_source::Headers;
    ///
    /// let headers = [("type", Some(&b"paid"[..])), ("id", Some(b"\xff")), ("flag", None)];
    /// let headers: Headers = headers.into_iter().collect();
    /// assert_eq!(headers.text("type"), Some("paid"));
    /// assert_eq!(["id", "flag", "other"].map(|name| headers.text(name)), [None; 3]);
    /// ```
    #[doc(alias("get_str", "header_str", "getUserProperty"))]
    pub fn text(&self, name: &str) -> Option<&str> {
        str::from_utf8(self.get(name)??).ok()
    }

    /// All headers, in order.
    pub fn iter(&self) -> HeadersIter<'_> {
        let packed = self.0.as_deref().map_or(&[][..], |packed| &packed[PREFIX..]);
        HeadersIter { packed, left: self.len() }
    }

    /// The number of headers.
    #[inline]
    pub fn len(&self) -> usize {
        self.0.as_deref().map_or(0, word)
    }

    /// Returns whether there are no headers.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    #[inline]
    pub(crate) fn size(&self) -> usize {
        self.0.as_deref().map_or(0, |packed| word(&packed[WORD..]))
    }
}

/// The iterator of [`Headers::iter`].
#[derive(Clone)]
pub struct HeadersIter<'a> {
    packed: &'a [u8],
    left: usize,
}

impl fmt::Debug for HeadersIter<'_> {
    /// Prints only the number of remaining headers, because header values must never be logged.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "HeadersIter({} left)", self.left)
    }
}

impl<'a> Iterator for HeadersIter<'a> {
    type Item = (&'a [u8], Option<&'a [u8]>);

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        self.left = self.left.checked_sub(1)?;
        let name_length = take_varint(&mut self.packed)?;
        let value_length = take_varint(&mut self.packed)?.checked_sub(1);
        let name = self.packed.split_off(..name_length)?;
        let value = value_length.and_then(|length| self.packed.split_off(..length));
        Some((name, value))
    }

    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.left, Some(self.left))
    }
}

impl<'a> IntoIterator for &'a Headers {
    type Item = (&'a [u8], Option<&'a [u8]>);
    type IntoIter = HeadersIter<'a>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

impl<N: Into<Bytes>, V: Into<Bytes>> FromIterator<(N, Option<V>)> for Headers {
    fn from_iter<I: IntoIterator<Item = (N, Option<V>)>>(headers: I) -> Self {
        let mut builder = HeadersBuilder::default();
        for (name, value) in headers {
            builder.push(&name.into(), value.map(Into::into).as_deref());
        }
        builder.finish()
    }
}

impl fmt::Debug for Headers {
    /// Prints only the names, because header values are as sensitive as payloads.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = |(name, _)| String::from_utf8_lossy(name).into_owned();
        f.debug_list().entries(self.iter().map(name)).finish()
    }
}

/// Packs borrowed headers. A source reuses one builder, so each message needs one allocation.
#[doc(hidden)]
#[derive(Default)]
pub struct HeadersBuilder {
    packed: Vec<u8>,
    count: u64,
    size: u64,
}

impl HeadersBuilder {
    /// Appends a header.
    #[inline]
    pub fn push(&mut self, name: &[u8], value: Option<&[u8]>) {
        if self.count == 0 {
            self.packed.clear();
            self.packed.reserve(TYPICAL_BYTES);
            self.packed.extend_from_slice(&[0; PREFIX]);
        }
        put_varint(&mut self.packed, name.len());
        put_varint(&mut self.packed, value.map_or(0, |value| value.len() + 1));
        let value = value.unwrap_or_default();
        self.packed.extend_from_slice(name);
        self.packed.extend_from_slice(value);
        self.count += 1;
        self.size += (name.len() + value.len()) as u64;
    }

    /// Drops the headers that were appended since the last [`finish`](Self::finish).
    #[inline]
    pub fn clear(&mut self) {
        self.count = 0;
        self.size = 0;
    }

    /// Returns the appended headers, and starts anew.
    #[inline]
    pub fn finish(&mut self) -> Headers {
        if self.count == 0 {
            return Headers(None);
        }
        self.packed[..WORD].copy_from_slice(&self.count.to_ne_bytes());
        self.packed[WORD..PREFIX].copy_from_slice(&self.size.to_ne_bytes());
        self.clear();
        Headers(Some(self.packed[..].into()))
    }
}

impl fmt::Debug for HeadersBuilder {
    /// Prints only the number of headers, because header values must never be logged.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "HeadersBuilder({} headers)", self.count)
    }
}

/// Reads a word of the prefix.
#[inline]
#[expect(clippy::cast_possible_truncation, reason = "it counts what is in memory")]
fn word(packed: &[u8]) -> usize {
    packed.first_chunk().map_or(0, |word| u64::from_ne_bytes(*word) as usize)
}

#[inline]
#[expect(clippy::cast_possible_truncation, reason = "it writes the low seven bits")]
fn put_varint(packed: &mut Vec<u8>, mut number: usize) {
    while number >= 0x80 {
        packed.push(number as u8 | 0x80);
        number >>= 7;
    }
    packed.push(number as u8);
}

#[inline]
fn take_varint(packed: &mut &[u8]) -> Option<usize> {
    let mut number = 0;
    let mut shift = 0;
    loop {
        let byte = *packed.split_off_first()?;
        number |= usize::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(number);
        }
        shift += 7;
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    /// Mostly short, so that names repeat, and sometimes around the limits of a varint's bytes.
    fn bytes() -> impl Strategy<Value = Vec<u8>> {
        let long = prop_oneof![125..131usize, 16_381..16_387usize];
        prop_oneof![8 => vec(126..130u8, 0..3), 1 => long.prop_map(|length| vec![0xff; length])]
    }

    #[test]
    fn the_last_value_of_a_repeated_header_counts() {
        let all = [("a", Some("1")), ("b", Some("2")), ("a", Some("3")), ("b", None)];
        let headers: Headers = all.into_iter().collect();
        assert_eq!((headers.text("a"), headers.get("a")), (Some("3"), Some(Some(&b"3"[..]))));
        assert_eq!((headers.text("b"), headers.get("b")), (None, Some(None)));
    }

    #[test]
    fn the_origin_id_of_a_message_that_was_dead_lettered_twice_is_the_originals() {
        use crate::{DeadLetter, Message, Offset, QueueId};

        let origin = |topic| {
            [
                (DeadLetter::ORIGIN_TOPIC, Some(topic)),
                (DeadLetter::ORIGIN_PARTITION, Some("0")),
                (DeadLetter::ORIGIN_OFFSET, Some("0")),
                (DeadLetter::ORIGIN_TIMESTAMP, Some("-1")),
            ]
        };
        let message = |topic| Message::new(QueueId::new(topic, 0), Offset::ZERO);
        let headers = origin("orders").into_iter().chain(origin("dead")).collect();
        assert_eq!(
            message("last").with_headers(headers).origin_id(),
            message("orders").origin_id()
        );
    }

    proptest! {
        #[test]
        fn packed_headers_equal_their_list(
            lists in vec(vec((bytes(), proptest::option::of(bytes())), 0..8), 1..4),
        ) {
            let mut builder = HeadersBuilder::default();
            for list in lists {
                builder.push(b"dropped", None);
                builder.clear();
                let expected: Vec<_> =
                    list.iter().map(|(name, value)| (&name[..], value.as_deref())).collect();
                for (name, value) in &expected {
                    builder.push(name, *value);
                }
                let headers = builder.finish();
                prop_assert_eq!(headers.iter().collect::<Vec<_>>(), &expected[..]);
                prop_assert_eq!(headers.iter().size_hint(), (list.len(), Some(list.len())));
                let size =
                    expected.iter().map(|(name, value)| name.len() + value.map_or(0, <[u8]>::len));
                prop_assert_eq!((headers.len(), headers.size()), (list.len(), size.sum()));
                prop_assert_eq!(headers, list.into_iter().collect());
            }
        }
    }
}
