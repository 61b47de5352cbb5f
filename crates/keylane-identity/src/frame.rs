//! Parses Confluent's wire format: the schema id of a key or payload, and the start of its data.

use std::fmt;
use std::hash::{Hash, Hasher};

use keylane_source::Message;

/// The identifier of a schema in a registry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum SchemaId {
    /// A numeric id. It is unique only within a registry context, which the subject selects.
    Number(u32, Subject),
    /// An id that is unique in all contexts.
    Guid([u8; 16]),
}

/// The name under which Confluent's serializers register a schema by default.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Subject {
    topic: &'static str,
    part: Part,
}

/// Leaves the subject out of a schema id's hash, for speed. An id is hashed several times per
/// message, and collisions are rare because few subjects share a numeric id.
impl Hash for Subject {
    fn hash<H: Hasher>(&self, _: &mut H) {}
}

impl fmt::Display for Subject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.topic, if self.part == Part::Key { "key" } else { "value" })
    }
}

impl Part {
    /// Returns the subject of this part of a topic's messages.
    pub const fn in_topic(self, topic: &'static str) -> Subject {
        Subject { topic, part: self }
    }
}

/// The part of a message that has a schema.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Part {
    /// The message's key.
    Key,
    /// The message's payload.
    Payload,
}

/// A key or a payload in the wire format.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Frame<'a> {
    /// The schema of the data.
    pub id: SchemaId,
    /// If the id is in a header, the header's remaining bytes. `None` if the id is a prefix of the
    /// data.
    pub header_rest: Option<&'a [u8]>,
    /// The data. Protobuf's message indexes precede it, unless they are in the header.
    pub rest: &'a [u8],
}

impl<'a> Frame<'a> {
    /// Parses the message's key or payload. Returns `None` if it is absent or has no schema id.
    pub fn of(message: &'a Message, part: Part) -> Option<Self> {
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

    /// Parses the message's key, if it [plausibly](Self::is_plausible_key) has a schema id.
    pub fn of_key(message: &'a Message) -> Option<Self> {
        Self::of(message, Part::Key).filter(Self::is_plausible_key)
    }

    /// Returns whether a key plausibly starts with a schema id. The id 0 is rejected: no registry
    /// assigns it, and every small big-endian integer would appear to have it.
    pub fn is_plausible_key(&self) -> bool {
        !matches!(self.id, SchemaId::Number(0, _)) && !self.rest.is_empty()
    }

    /// Parses bytes that are prefixed with a schema id.
    pub fn prefixed(bytes: &'a [u8], message: &Message, part: Part) -> Option<Self> {
        // Accept only the magic byte 0. GUIDs (magic byte 1) occur only in headers, and binary data
        // often starts with a 1.
        let bytes = Some(bytes).filter(|it| it.first() == Some(&0))?;
        let (id, rest) = split_id(bytes, part.in_topic(message.queue().topic()))?;
        Some(Self { id, header_rest: None, rest })
    }
}

fn split_id(bytes: &[u8], subject: Subject) -> Option<(SchemaId, &[u8])> {
    match bytes.split_first()? {
        (0, rest) => {
            let (id, rest) = rest.split_first_chunk()?;
            // Reject ids beyond Java's `int`, because a registry's response to such an id is
            // indistinguishable from its response to a wrong URL.
            Some((SchemaId::Number(i32::from_be_bytes(*id).try_into().ok()?, subject), rest))
        }
        (1, rest) => rest.split_first_chunk().map(|(guid, rest)| (SchemaId::Guid(*guid), rest)),
        _ => None,
    }
}

/// Formats the id as it appears in a registry's URLs.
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
