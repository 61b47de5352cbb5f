//! Finds a message's key or tenant in a header or a JSON field.
//!
//! The source thread runs this for every message, so the scan ends at the field and does not validate
//! the rest of the payload.

use std::borrow::Cow;

use keylane::{Bytes, Message};
use serde::de::IgnoredAny;

/// Where a message has its key or its tenant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Field {
    Header(String),
    /// The segments of a JSON pointer.
    Json(Vec<String>),
}

/// The payload is not JSON, up to the field.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct NotJson;

type Found<'a> = Result<Option<Cow<'a, [u8]>>, NotJson>;

impl Field {
    /// Takes a JSON pointer (RFC 6901), or the name of a top-level member.
    pub(crate) fn json(pointer: &str) -> Self {
        let unescape = |segment: &str| segment.replace("~1", "/").replace("~0", "~");
        Self::Json(match pointer.strip_prefix('/') {
            Some(rest) => rest.split('/').map(unescape).collect(),
            None => vec![pointer.to_owned()],
        })
    }

    /// Identifies the field in commit metadata, which is void once the field changes. The value is
    /// stored, so it must stay the same in every release.
    pub(crate) fn version(&self) -> u32 {
        let text = match self {
            Self::Header(name) => format!("header\0{name}"),
            Self::Json(path) => format!("json\0{}", path.join("\0")),
        };
        ((xxhash_rust::xxh3::xxh3_64(text.as_bytes()) >> 32) as u32).max(1)
    }

    /// Returns a string's content, or the text of any other value except `null`.
    fn find<'a>(&self, message: &'a Message) -> Found<'a> {
        match (self, message.payload()) {
            (Self::Header(name), _) => Ok(message.headers().last(name).flatten().map(Cow::from)),
            (Self::Json(path), Some(payload)) => Scanner(payload).find(path),
            (Self::Json(_), None) => Ok(None),
        }
    }
}

/// How a service derives routing keys and tenants.
#[derive(Debug, Default)]
pub(crate) struct Routing {
    /// `None`: the message's own key.
    pub(crate) key: Option<Field>,
    pub(crate) tenant: Option<Field>,
    pub(crate) topics_are_tenants: bool,
}

impl Routing {
    /// A tombstone has no fields, so it is routed by its own key. A malformed message has no key.
    pub(crate) fn key<'a>(&self, message: &'a Message) -> Option<Cow<'a, [u8]>> {
        match &self.key {
            Some(Field::Json(_)) if message.payload().is_none() => message.key().map(Cow::from),
            Some(field) => field.find(message).ok()?,
            None => message.key().map(Cow::from),
        }
    }

    pub(crate) fn tenant<'a>(&self, message: &'a Message) -> Option<Cow<'a, [u8]>> {
        match &self.tenant {
            Some(field) => field.find(message).ok()?,
            None => self.topics_are_tenants.then(|| message.queue().topic().as_bytes().into()),
        }
    }

    pub(crate) fn check(&self, message: &Message) -> Result<(), NotJson> {
        self.key.iter().chain(&self.tenant).try_for_each(|field| field.find(message).map(drop))
    }
}

/// Copies a key, because a slice would keep the whole fetch buffer in memory while the key waits.
pub(crate) fn owned(found: Cow<'_, [u8]>) -> Bytes {
    found.into_owned().into()
}

/// The unread part of a JSON text.
struct Scanner<'a>(&'a [u8]);

impl<'a> Scanner<'a> {
    fn find(mut self, path: &[String]) -> Found<'a> {
        for segment in path {
            let is_found = if self.eat(b'{') {
                self.seek(b'}', |scanner, _| {
                    let name = scanner.string()?;
                    scanner.eat(b':').then(|| *name == *segment.as_bytes()).ok_or(NotJson)
                })?
            } else if self.eat(b'[') {
                let wanted = segment.parse().ok();
                self.seek(b']', |_, index| Ok(Some(index) == wanted))?
            } else {
                self.value().map(|_| false)?
            };
            if !is_found {
                return Ok(None);
            }
        }
        if self.0.trim_ascii_start().starts_with(b"\"") {
            return self.string().map(Some);
        }
        Ok(Some(self.value()?).filter(|text| *text != b"null").map(Cow::from))
    }

    /// Moves to the first value of an object or array that `is_wanted` accepts.
    fn seek(
        &mut self,
        close: u8,
        mut is_wanted: impl FnMut(&mut Self, usize) -> Result<bool, NotJson>,
    ) -> Result<bool, NotJson> {
        let mut index = 0;
        while !self.eat(close) {
            if index > 0 && !self.eat(b',') {
                return Err(NotJson);
            }
            if is_wanted(self, index)? {
                return Ok(true);
            }
            self.value()?;
            index += 1;
        }
        Ok(false)
    }

    fn eat(&mut self, byte: u8) -> bool {
        self.0 = self.0.trim_ascii_start();
        self.0.strip_prefix(&[byte]).map(|rest| self.0 = rest).is_some()
    }

    fn string(&mut self) -> Result<Cow<'a, [u8]>, NotJson> {
        let rest = self.0.trim_ascii_start().strip_prefix(b"\"").ok_or(NotJson)?;
        let end = rest.iter().position(|byte| matches!(byte, b'"' | b'\\')).ok_or(NotJson)?;
        if rest[end] == b'"' {
            self.0 = &rest[end + 1..];
            return Ok(Cow::Borrowed(&rest[..end]));
        }
        let text: String = serde_json::from_slice(self.value()?).map_err(|_| NotJson)?;
        Ok(Cow::Owned(text.into_bytes()))
    }

    /// Skips a value and returns its text.
    fn value(&mut self) -> Result<&'a [u8], NotJson> {
        let text = self.0.trim_ascii_start();
        let mut values = serde_json::Deserializer::from_slice(text).into_iter::<IgnoredAny>();
        values.next().and_then(Result::ok).ok_or(NotJson)?;
        let (value, rest) = text.split_at(values.byte_offset());
        self.0 = rest;
        Ok(value)
    }
}

#[cfg(test)]
mod tests;
