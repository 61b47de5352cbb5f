//! Confluent's wire format: which schema a key or a payload names, and where its data starts.
//!
//! The fuzzer compiles this file, which therefore uses nothing of its crate.

use std::fmt;
use std::hash::{Hash, Hasher};

use keylane::Message;

/// What a registry knows a schema by.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum SchemaId {
    /// Numbers repeat across a registry's contexts, and the subject selects one.
    Number(u32, Subject),
    Guid([u8; 16]),
}

/// The name under which Confluent's serializers register a schema by default.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Subject {
    topic: &'static str,
    part: Part,
}

/// Each message hashes its id several times, and few subjects share a number.
impl Hash for Subject {
    fn hash<H: Hasher>(&self, _: &mut H) {}
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.topic, if self.part == Part::Key { "key" } else { "value" })
    }
}

impl Part {
    pub(crate) const fn in_topic(self, topic: &'static str) -> Subject {
        Subject { topic, part: self }
    }
}

/// The part of a message that has a schema.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Part {
    Key,
    Payload,
}

/// A key or a payload in the wire format.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Frame<'a> {
    pub(crate) id: SchemaId,
    /// What follows the id in a header. `None`: the id is a prefix, and `rest` follows it.
    pub(crate) header_rest: Option<&'a [u8]>,
    /// The data. Protobuf's message indexes precede it, unless they are in the header.
    pub(crate) rest: &'a [u8],
}

impl<'a> Frame<'a> {
    /// Returns `None` if the part is absent, or names no schema.
    pub(crate) fn of(message: &'a Message, part: Part) -> Option<Self> {
        let (bytes, header) = match part {
            Part::Key => (message.key()?, "__key_schema_id"),
            Part::Payload => (message.payload()?, "__value_schema_id"),
        };
        let split_id = |bytes| split_id(bytes, part.in_topic(message.queue().topic()));
        match message.headers().last(header).flatten().and_then(split_id) {
            Some((id, rest)) => Some(Self { id, header_rest: Some(rest), rest: bytes }),
            None => Self::prefixed(bytes, message, part),
        }
    }

    /// Reads bytes of the message that start with their id.
    pub(crate) fn prefixed(bytes: &'a [u8], message: &Message, part: Part) -> Option<Self> {
        // Only headers have GUIDs, and binary data often starts with a 1.
        let bytes = Some(bytes).filter(|it| it.first() == Some(&0))?;
        let (id, rest) = split_id(bytes, part.in_topic(message.queue().topic()))?;
        Some(Self { id, header_rest: None, rest })
    }
}

fn split_id(bytes: &[u8], subject: Subject) -> Option<(SchemaId, &[u8])> {
    match bytes.split_first()? {
        (0, rest) => {
            let (id, rest) = rest.split_first_chunk()?;
            // A registry's ids are Java's `int`. It responds to a larger one as to a wrong URL.
            Some((SchemaId::Number(i32::from_be_bytes(*id).try_into().ok()?, subject), rest))
        }
        (1, rest) => rest.split_first_chunk().map(|(guid, rest)| (SchemaId::Guid(*guid), rest)),
        _ => None,
    }
}

/// As a registry's routes take it.
impl fmt::Display for SchemaId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Number(number, _) => number.fmt(f),
            Self::Guid(bytes) => bytes.iter().enumerate().try_for_each(|(index, byte)| {
                let dash = if matches!(index, 4 | 6 | 8 | 10) { "-" } else { "" };
                write!(f, "{dash}{byte:02x}")
            }),
        }
    }
}
