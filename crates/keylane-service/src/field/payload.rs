//! Looks up the fields of a payload. Nothing else in routing knows its format.

use keylane::Message;

use super::scanner::{self, Found};
use super::without_byte_order_mark;

/// A payload whose fields can be looked up by the segments of a pointer.
#[derive(Clone, Copy)]
pub(super) struct Payload<'a>(&'a [u8]);

impl<'a> Payload<'a> {
    /// `None` for a tombstone.
    pub(super) fn of(message: &'a Message) -> Option<Self> {
        message.payload().map(without_byte_order_mark).map(Self)
    }

    pub(super) fn find(self, path: &[String]) -> Found<'a> {
        scanner::find(self.0, path)
    }

    /// Like [`find`](Self::find) for each path, but reads the payload once.
    pub(super) fn find_both(self, paths: [&[String]; 2]) -> [Found<'a>; 2] {
        scanner::find_both(self.0, paths)
    }
}
