//! The error for a key or payload that is not text.

use std::fmt;

/// A message's key or payload is absent, or is not UTF-8.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TextError {
    part: Part,
    /// The index of the first invalid byte, or `None` if the part is absent.
    invalid_at: Option<usize>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Part {
    Key,
    Payload,
}

impl Part {
    pub(crate) fn text(self, bytes: Option<&[u8]>) -> Result<&str, TextError> {
        let error = |invalid_at| TextError { part: self, invalid_at };
        str::from_utf8(bytes.ok_or(error(None))?).map_err(|cause| error(Some(cause.valid_up_to())))
    }
}

impl fmt::Display for TextError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.part, self.invalid_at) {
            (Part::Key, None) => f.write_str("the message has no key"),
            (Part::Payload, None) => f.write_str("the message has no payload: it is a tombstone"),
            (Part::Key, Some(index)) => write!(f, "the key is not UTF-8 at byte {index}"),
            (Part::Payload, Some(index)) => write!(f, "the payload is not UTF-8 at byte {index}"),
        }
    }
}

impl std::error::Error for TextError {}
