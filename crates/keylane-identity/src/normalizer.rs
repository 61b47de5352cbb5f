//! Reduces a key's text or fields to its identity.

use std::borrow::Cow;

use crate::declared::Declared;
use crate::envelope::read_payload;
use crate::frame::Frame;
use crate::{Leaf, Record, leaves};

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
    /// Returns the identity of `key`, given its frame if it has a schema id that was not decoded.
    pub fn identity<'a>(&self, key: &'a [u8], frame: Option<Frame<'a>>) -> Cow<'a, [u8]> {
        match frame {
            Some(Frame { rest, .. }) => self.of_json(rest).unwrap_or(rest.into()),
            None => self.of_json(key).unwrap_or_else(|| self.canonical(key.into())),
        }
    }

    /// Returns the identity of a key that is a JSON object or string, without listing its fields.
    fn of_json<'a>(&self, key: &'a [u8]) -> Option<Cow<'a, [u8]>> {
        if self.version == IdentityVersion::V1 {
            return Some(self.of_record(&self.parse(key)?).into());
        }
        read_payload(is_record(key).then_some(key)?, &[], |json, declared| {
            let mut joined = Joined::new(BETWEEN_VALUES);
            leaves::visit(json, declared, |_, field, value| {
                joined.extend(value.and_then(|value| self.unless_default(value, field)));
            })?;
            Some(joined.into_identity())
        })
    }

    /// Returns the fields of a key that is a JSON object or string.
    pub fn parse(&self, key: &[u8]) -> Option<Record> {
        is_record(key).then(|| Record::parse(key, &[], self.version))?
    }

    /// Returns a field's normalized value, or `None` if it is equivalent to an absent field.
    pub fn significant<'a>(&self, leaf: &'a Leaf) -> Option<Cow<'a, [u8]>> {
        self.unless_default(leaf.value.as_deref()?.into(), Some(&leaf.field))
    }

    fn unless_default<'a>(
        &self,
        value: Cow<'a, str>,
        field: Option<&Declared>,
    ) -> Option<Cow<'a, [u8]>> {
        let value = self.canonical(match value {
            Cow::Borrowed(text) => text.as_bytes().into(),
            Cow::Owned(text) => text.into_bytes().into(),
        });
        let default = field.and_then(|field| field.default.as_deref());
        let is_default = default.is_some_and(|it| self.canonical(it.as_bytes().into()) == value);
        (*value != *b"0" && !is_default).then_some(value)
    }

    /// Returns the identity of a key with these fields.
    pub fn of_record(&self, record: &Record) -> Vec<u8> {
        let leaves = record.leaves().iter();
        let mut values: Vec<_> = leaves.filter_map(|leaf| self.significant(leaf)).collect();
        let mut joined = Joined::new(match self.version {
            IdentityVersion::V1 => {
                values.sort_unstable();
                0
            }
            IdentityVersion::V2 => BETWEEN_VALUES,
        });
        joined.extend(values);
        joined.into_identity().into_owned()
    }

    /// Normalizes each part of a composite key, undoing type promotions that change a value's text.
    fn canonical<'a>(&self, text: Cow<'a, [u8]>) -> Cow<'a, [u8]> {
        let as_string = |part| self.as_string?(part);
        let shortened = |part| shortened(part, self.version);
        let parts = || text.split(|byte| *byte == SEPARATOR);
        if parts().all(|part| shortened(part).is_none() && as_string(part).is_none()) {
            return text;
        }
        // The recursion terminates because decoding Base64 shortens the text.
        let convert = |part| match as_string(part) {
            Some(string) => self.canonical(string.into()).into_owned(),
            None => shortened(part).unwrap_or(part).to_vec(),
        };
        parts().map(convert).collect::<Vec<_>>().join(&SEPARATOR).into()
    }
}

/// Joins the significant values of a key. If there is only one, the identity equals that of a key
/// which is just this value.
struct Joined<'a> {
    between: u8,
    values: Option<Cow<'a, [u8]>>,
}

impl<'a> Joined<'a> {
    fn new(between: u8) -> Self {
        Self { between, values: None }
    }

    fn extend(&mut self, values: impl IntoIterator<Item = Cow<'a, [u8]>>) {
        for value in values {
            match &mut self.values {
                Some(joined) => joined.to_mut().extend([self.between].iter().chain(&*value)),
                none => *none = Some(value),
            }
        }
    }

    fn into_identity(self) -> Cow<'a, [u8]> {
        self.values.unwrap_or(Cow::Borrowed(b"0"))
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

#[cfg(test)]
mod tests;
