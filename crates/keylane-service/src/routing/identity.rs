//! Finds the [identity](keylane_identity) of a routing key, with the service's key settings and its
//! schema registry.

use std::borrow::Cow;

use keylane::{Bytes, Message, Offset, QueueId};
use keylane_identity::{Normalizer, SEPARATOR, without_envelope};

use super::{Record, Routing};
use crate::field::{Field, Path, scanner};
use crate::schema::{Frame, Part, SchemaRegistry};

impl Routing {
    /// Returns the identity of `key`, which is the result of [`find_key`](Self::find_key).
    pub(crate) fn identity<'a>(&self, message: &'a Message, key: &'a [u8]) -> Cow<'a, [u8]> {
        if self.has_exact_keys {
            return key.into();
        }
        if self.lacks_fields(message) {
            return self.identity_by_own_key(message).map_or(key.into(), Cow::Owned);
        }
        match self.record_by_schema(message) {
            Some(record) => self.normalizer().of_record(&record).into(),
            None => self.normalizer().identity(key, self.undecoded_key(message)),
        }
    }

    /// Returns the identity of a key that an operator has entered. There is no message to take a
    /// schema from, so the schema's default values are not considered.
    pub(crate) fn identity_of_shown(&self, queue: QueueId, key: &[u8]) -> Vec<u8> {
        let bytes = Bytes::copy_from_slice(key);
        let header = match &self.key {
            Some(Field::Header(name)) => Some((name.clone(), Some(bytes.clone()))),
            _ => None,
        };
        let message = Message::new(queue, Offset::ZERO).with_key(bytes).with_payload("");
        self.identity(&message.with_headers(header.into_iter().collect()), key).into_owned()
    }

    /// Returns whether the message is a tombstone while the routing key is a field of the payload.
    pub(crate) fn lacks_fields(&self, message: &Message) -> bool {
        message.payload().is_none() && self.places_tombstones()
    }

    /// Returns whether the message's identity may differ from its key. This does not parse the
    /// payload.
    pub(crate) fn may_be_merged(&self, message: &Message) -> bool {
        match self.key {
            Some(Field::Json(_)) => self.lacks_fields(message),
            _ => self.key(message).is_some_and(|key| self.identity(message, &key) != key),
        }
    }

    pub(crate) fn places_tombstones(&self) -> bool {
        matches!(self.key, Some(Field::Json(_))) && !self.has_exact_keys
    }

    /// Returns the routing key's frame if the key has a schema id but is not decoded.
    pub(crate) fn undecoded_key<'a>(&self, message: &'a Message) -> Option<Frame<'a>> {
        match &self.key {
            None => Frame::of_key(message),
            Some(Field::Header(name)) => {
                Frame::prefixed(message.headers().get(name)??, message, Part::Key)
                    .filter(Frame::is_plausible_key)
            }
            Some(Field::Key | Field::Json(_)) => None,
        }
    }

    /// Returns the fields of a routing key that is JSON or has a schema.
    pub(crate) fn record(&self, message: &Message, key: &[u8]) -> Option<Record> {
        let key = self.undecoded_key(message).map_or(key, |frame| frame.rest);
        self.record_by_schema(message).or_else(|| self.normalizer().parse(key))
    }

    fn record_by_schema(&self, message: &Message) -> Option<Record> {
        let registry = self.registry.as_ref().filter(|_| self.key == Some(Field::Key))?;
        registry.key_record(message, self.identity_version)
    }

    /// Returns the identity that results from looking up `key_field` in the message's own key, as
    /// is done for a tombstone. Returns `None` if the key does not contain the field.
    pub(crate) fn identity_by_own_key(&self, message: &Message) -> Option<Vec<u8>> {
        let value = self.field_in_own_key(message)?;
        Some(self.normalizer().identity(&value, None).into_owned())
    }

    /// Looks up `key_field` in the message's own key.
    pub(crate) fn field_in_own_key(&self, message: &Message) -> Option<Vec<u8>> {
        let Some(Field::Json(alternatives)) = &self.key else { return None };
        let key = match Frame::of_key(message).filter(|_| !self.decodes_keys()) {
            Some(frame) => Some(frame.rest).filter(|it| it.starts_with(b"{"))?.into(),
            None => self.find(&Field::Key, message).ok()??,
        };
        match without_envelope(&key) {
            json @ [b'{', ..] => alternatives.iter().find_map(|it| composite(json, it)),
            json @ [b'"', ..] => scanner::find(json, &[]).ok()?.map(Cow::into_owned),
            text => str::from_utf8(text).ok().filter(|it| !it.contains('\0')).map(Vec::from),
        }
    }

    pub(crate) fn normalizer(&self) -> Normalizer {
        let as_string = self.registry.as_ref().map(|_| SchemaRegistry::as_string as _);
        Normalizer { version: self.identity_version, as_string }
    }
}

/// Looks up payload paths in a message key, where fields are nested less deeply. For example,
/// `/after/id` also matches the key's `/id`.
fn composite(key: &[u8], parts: &[Path]) -> Option<Vec<u8>> {
    let find = |path: &Path| (0..path.len()).find_map(|at| scanner::find(key, &path[at..]).ok()?);
    Some(parts.iter().map(find).collect::<Option<Vec<_>>>()?.join(&SEPARATOR))
}
