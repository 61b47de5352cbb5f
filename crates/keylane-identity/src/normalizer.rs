//! Reduces a key's text or fields to its identity.

use std::borrow::Cow;

use crate::frame::Frame;
use crate::{Leaf, Record};

/// Separates the parts of a composite key.
pub const SEPARATOR: u8 = b':';

/// The version of the identity algorithm, which is part of the stored fingerprint. Add a version
/// whenever a change can give a message a different identity.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum IdentityVersion {
    /// Sorts a key's values, and rounds numbers to 64 bits. This version is used only to read
    /// commit metadata that earlier releases wrote.
    V1 = 1,
    /// Keeps the order of the fields, and every digit.
    #[default]
    V2 = 2,
}

/// Separates the values in an identity. Values are UTF-8, which never contains this byte.
const BETWEEN_VALUES: u8 = 0xff;

/// Longer keys are not parsed, because that would delay the source thread.
const RECORD_BYTES_MAX: usize = 16 << 10;

/// Decodes a value that a schema change from `string` to `bytes` may have encoded.
type AsString = fn(&[u8]) -> Option<Vec<u8>>;

/// The settings that determine a key's identity.
#[derive(Debug, Clone, Copy, Default)]
pub struct Normalizer {
    /// The version of the algorithm.
    pub version: IdentityVersion,
    /// Set if a schema registry has decoded the keys. The result must be shorter than the argument.
    pub as_string: Option<AsString>,
}

impl Normalizer {
    /// Returns the identity of `key`, given its frame if it has a schema id that was not decoded,
    /// and its fields if it has any.
    pub fn identity<'a>(
        &self,
        key: &'a [u8],
        frame: Option<Frame<'a>>,
        record: Option<&Record>,
    ) -> Cow<'a, [u8]> {
        match (record, frame) {
            (Some(record), _) => self.reduce(record).into(),
            (None, Some(frame)) => frame.rest.into(),
            (None, None) => self.canonical(key),
        }
    }

    /// Returns the fields of a key that is a JSON object or string.
    pub fn parse(&self, key: &[u8]) -> Option<Record> {
        is_record(key).then(|| Record::parse(key, &[], self.version))?
    }

    /// Returns a field's normalized value, or `None` if it is equivalent to an absent field.
    pub fn significant<'a>(&self, leaf: &'a Leaf) -> Option<Cow<'a, [u8]>> {
        let value = self.canonical(leaf.value.as_ref()?.as_bytes());
        let default = leaf.field.default.as_ref().map(|it| self.canonical(it.as_bytes()));
        (*value != *b"0" && default.as_ref() != Some(&value)).then_some(value)
    }

    /// Joins a record's values into an identity, leaving out values that are equivalent to an
    /// absent field. If only one value is left, the identity equals that of a key which is just
    /// this value.
    fn reduce(&self, record: &Record) -> Vec<u8> {
        let leaves = record.leaves().iter();
        let mut values: Vec<_> = leaves.filter_map(|leaf| self.significant(leaf)).collect();
        match self.version {
            _ if values.is_empty() => b"0".to_vec(),
            IdentityVersion::V1 => {
                values.sort_unstable();
                values.join(&0)
            }
            IdentityVersion::V2 => values.join(&BETWEEN_VALUES),
        }
    }

    /// Normalizes each part of a composite key, undoing type promotions that change a value's text.
    fn canonical<'a>(&self, text: &'a [u8]) -> Cow<'a, [u8]> {
        let as_string = |part| self.as_string?(part);
        let shortened = |part| shortened(part, self.version);
        let parts = || text.split(|byte| *byte == SEPARATOR);
        if parts().all(|part| shortened(part).is_none() && as_string(part).is_none()) {
            return text.into();
        }
        // The recursion terminates because decoding Base64 shortens the text.
        let convert = |part| match as_string(part) {
            Some(string) => self.canonical(&string).into_owned(),
            None => shortened(part).unwrap_or(part).to_vec(),
        };
        parts().map(convert).collect::<Vec<_>>().join(&SEPARATOR).into()
    }
}

/// Returns whether a key is certainly its own identity without a registry: it has no schema id, is
/// not JSON, and has no decimal number.
pub(crate) fn is_plain(key: &[u8]) -> bool {
    !matches!(key, [0 | b'{' | b'"', ..]) && !key.contains(&b'.')
}

fn is_record(key: &[u8]) -> bool {
    matches!(key, [b'{' | b'"', ..]) && key.len() <= RECORD_BYTES_MAX
}

/// Strips a decimal's trailing zeros: `7` for `7.0`, and `19.9` for `19.900`.
fn shortened(text: &[u8], version: IdentityVersion) -> Option<&[u8]> {
    let number = &text[..=text.strip_suffix(b"0")?.iter().rposition(|byte| *byte != b'0')?];
    let unsigned = number.strip_prefix(b"-").unwrap_or(number);
    let others = unsigned.iter().filter(|byte| !byte.is_ascii_digit());
    let is_decimal = match version {
        IdentityVersion::V1 => others.filter(|byte| **byte != b'-').eq(b"."),
        IdentityVersion::V2 => unsigned.first()?.is_ascii_digit() && others.eq(b"."),
    };
    is_decimal.then(|| number.strip_suffix(b".").unwrap_or(number))
}
