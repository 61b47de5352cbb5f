//! The handle of a schema registry, which decodes messages with its cached schemas.

use std::borrow::Cow;
use std::collections::HashMap;
use std::fmt;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use keylane::source::Source;
use keylane::{BoxError, Message};
use keylane_identity::{IdentityVersion, Record};
use parking_lot::Mutex;

use super::Payload;
use super::codec::{Codec, Located, Style};
use super::frame::{Frame, Part, SchemaId};
use super::gate::Gate;
use crate::field::{self, Found, NotJson};
use crate::{Error, Settings};
pub(super) use cache::Cache;
pub(super) use client::{Client, Compiled, Failure};

mod cache;
mod client;
mod properties;
mod table;
mod tls;

/// [`SchemaRegistry::fetch`] stops looking up ids after this many were not found.
const UNKNOWN_MAX: usize = 100;

/// A schema registry with Confluent's API, for Avro, Protobuf and JSON Schema. Clones share one
/// cache.
///
/// A [`Service`](crate::Service) creates its own from the setting `schema_registry`, and then
/// decodes with [`json`](crate::Service::json). Use this type to get the JSON itself:
///
/// ```no_run
/// use keylane_service::{BoxError, Outcome, SchemaRegistry, Service, Settings};
///
/// # async fn run() -> Result<(), BoxError> {
/// let mut settings = Settings::from_env("ORDERS")?;
/// let registry = SchemaRegistry::from_settings(&mut settings)?.ok_or("no registry is set")?;
/// Service::new(settings)
///     .schema_registry(registry.clone())
///     .decode_message(move |message| Ok::<_, BoxError>(registry.json(message)?.map(Vec::from)))
///     .run((), async |json, _| {
///         println!("{:?}", json.as_deref().map(String::from_utf8_lossy));
///         Outcome::Done
///     })
///     .await?;
/// # Ok(())
/// # }
/// ```
///
/// Only [`fetch`](Self::fetch) blocks. The other methods use cached schemas; a service caches each
/// message's schemas before routing it.
#[derive(Clone)]
pub struct SchemaRegistry(Arc<Shared>);

struct Shared {
    client: Client,
    cache: Cache,
    decodes_keys: bool,
    /// The ids that `fetch` has found unusable, with the reason.
    unknown: Mutex<HashMap<SchemaId, String>>,
}

impl SchemaRegistry {
    /// Takes the table `schema_registry` from the settings, and reads the registry's lines in
    /// `kafka.properties_file`. Returns `None` if neither names a registry. It does not connect.
    ///
    /// # Errors
    ///
    /// A setting is invalid, or a file that it names is unreadable.
    pub fn from_settings(settings: &mut Settings) -> Result<Option<Self>, Error> {
        let Some((client, decodes_keys)) = table::read(settings)? else { return Ok(None) };
        let (cache, unknown) = (Cache::default(), Mutex::default());
        Ok(Some(Self(Arc::new(Shared { client, cache, decodes_keys, unknown }))))
    }

    /// Fetches and caches the message's schemas, blocking until they arrive. Use it in programs
    /// that read messages without a service.
    ///
    /// # Errors
    ///
    /// The registry is unavailable or rejects the login, or 100 ids were already not found. A
    /// single id that is not found causes an error only when the message is decoded.
    pub fn fetch(&self, message: &Message) -> Result<(), BoxError> {
        let Shared { client, cache, unknown, .. } = &*self.0;
        for id in self.ids(message).filter(|id| cache.get(*id).is_none()) {
            let unknown_ids = match unknown.lock() {
                unknown if unknown.contains_key(&id) => continue,
                unknown => unknown.len(),
            };
            if unknown_ids >= UNKNOWN_MAX {
                return Err(format!("{client} lacks the schemas of {UNKNOWN_MAX} ids").into());
            }
            match client.fetch(id) {
                Ok(compiled) => _ = cache.insert(id, compiled, Vec::new()),
                Err(Failure::Unusable(reason)) => _ = unknown.lock().insert(id, reason),
                Err(Failure::Unavailable(reason)) => return Err(reason.into()),
            }
        }
        Ok(())
    }

    /// Returns the payload as JSON for any language, or `None` if it names no schema.
    ///
    /// Avro's unions are unwrapped, and its decimals, dates and bytes are strings, as are integers
    /// that JavaScript would round. In a union of several records, the member `@type` has the
    /// record's full name. Protobuf follows its canonical JSON mapping.
    ///
    /// # Errors
    ///
    /// The message is malformed: its schema is unknown, or its data does not fit the schema.
    pub fn json<'a>(&self, message: &'a Message) -> Result<Option<Cow<'a, [u8]>>, BoxError> {
        self.decode(message, Part::Payload, |codec, frame| {
            let json = codec.to_json(frame, Style::Web)?;
            match codec {
                Codec::Json(_) if !is_json(&json) => Err("it is not JSON"),
                _ => Ok(json),
            }
        })
    }

    /// Returns a field of the payload as `key_field` finds it: a string's content, or the JSON of
    /// any other value except `null`. `pointer` is a JSON pointer or a name. The payload may also
    /// be plain JSON.
    ///
    /// # Errors
    ///
    /// The payload is malformed up to the field.
    pub fn field<'a>(
        &self,
        message: &'a Message,
        pointer: &str,
    ) -> Result<Option<Cow<'a, [u8]>>, BoxError> {
        let Some(payload) = Payload::of(message, Some(self)) else { return Ok(None) };
        let found = payload.find(&field::path(pointer));
        found.map_err(|NotJson| super::why_undecodable(message, Some(self)).into())
    }

    /// Returns the message's key. With the setting `schema_registry.keys`, a key that names a
    /// schema is decoded to a string's content, or to the JSON of any other value.
    ///
    /// # Errors
    ///
    /// The key's schema is unknown, or its data does not fit the schema.
    pub fn key<'a>(&self, message: &'a Message) -> Result<Option<Cow<'a, [u8]>>, BoxError> {
        let decoded = match self.decodes_keys() {
            true => self.decode(message, Part::Key, |codec, frame| locate(codec, frame, &[]))?,
            false => None,
        };
        Ok(decoded.unwrap_or_else(|| message.key().map(Cow::from)))
    }

    pub(crate) fn decodes_keys(&self) -> bool {
        self.0.decodes_keys
    }

    /// Returns the settings that affect decoding, as text. The text is part of a stored
    /// fingerprint.
    pub(crate) fn decoding(&self) -> String {
        let Shared { client, decodes_keys, cache: _, unknown: _ } = &*self.0;
        format!("keys={decodes_keys} indexes={}", client.indexes() as u8)
    }

    pub(crate) fn type_name(&self, message: &Message) -> Option<String> {
        let name = |codec: &Codec, frame| Ok(codec.type_name(frame).map(str::to_owned));
        self.decode(message, Part::Payload, name).ok()??
    }

    /// Decodes the message's key for ordering. Returns `None` if keys are not decoded, or it is
    /// malformed.
    pub(crate) fn key_record(&self, message: &Message, version: IdentityVersion) -> Option<Record> {
        let read = |codec: &Codec, frame| {
            Ok(Record::parse(&codec.to_json(frame, Style::Key)?, codec.declared(), version))
        };
        self.decodes_keys().then(|| self.decode(message, Part::Key, read).ok()??)?
    }

    /// Decodes Base64 text if the result is UTF-8. This undoes a schema change from `string` to
    /// `bytes`.
    pub(crate) fn as_string(text: &[u8]) -> Option<Vec<u8>> {
        let is_digit = |byte: &u8| byte.is_ascii_alphanumeric() || b"+/=".contains(byte);
        if text.is_empty() || !text.len().is_multiple_of(4) || !text.iter().all(is_digit) {
            return None;
        }
        STANDARD.decode(text).ok().filter(|it| str::from_utf8(it).is_ok())
    }

    /// Wraps a source so that it delivers a message only once its schemas are cached or known to be
    /// unusable.
    pub(crate) fn gate(&self, source: Box<dyn Source>) -> Result<Box<dyn Source>, Error> {
        let gate = Gate::new(source, self.clone());
        Ok(Box::new(gate.map_err(|error| Error::start("start the schema thread", error))?))
    }

    /// Like [`json`](Self::json), but in the form that suits deserializing into a handler's type.
    pub(crate) fn for_serde<'a>(
        &self,
        message: &'a Message,
    ) -> Result<Option<Cow<'a, [u8]>>, BoxError> {
        self.decode(message, Part::Payload, |codec, frame| codec.to_json(frame, Style::Serde))
    }

    /// Looks up a field of a payload that names a schema.
    pub(crate) fn find<'a>(&self, message: &'a Message, path: &[String]) -> Found<'a> {
        let found = self.decode(message, Part::Payload, |codec, frame| locate(codec, frame, path));
        found.map(Option::flatten).map_err(|_| NotJson)
    }

    pub(super) fn first_error(&self, message: &Message) -> Option<BoxError> {
        self.key(message).err().or_else(|| self.json(message).err())
    }

    pub(super) fn client(&self) -> &Client {
        &self.0.client
    }

    pub(super) fn cache(&self) -> &Cache {
        &self.0.cache
    }

    /// Returns the ids of the schemas that are needed to decode the message.
    pub(super) fn ids(&self, message: &Message) -> impl Iterator<Item = SchemaId> + use<> {
        let id = |part| Frame::of(message, part).map(|frame| frame.id);
        let key = if self.decodes_keys() { id(Part::Key) } else { None };
        id(Part::Payload).into_iter().chain(key)
    }

    fn decode<'a, T>(
        &self,
        message: &'a Message,
        part: Part,
        read: impl FnOnce(&Codec, Frame<'a>) -> Result<T, &'static str>,
    ) -> Result<Option<T>, BoxError> {
        let Some(frame) = Frame::of(message, part) else { return Ok(None) };
        let (id, name) = (frame.id, if part == Part::Key { "key" } else { "payload" });
        let Some(codec) = self.0.cache.for_message(id, message) else {
            if let Some(reason) = super::foreign_format(message, part) {
                return Err(reason.into());
            }
            let reason = self.0.unknown.lock().get(&id).cloned();
            let reason = reason.unwrap_or_else(|| format!("{} has no usable one", self.0.client));
            return Err(format!("the {name} names schema {id}: {reason}").into());
        };
        let read = read(&codec, frame).map(Some);
        read.map_err(|fault| format!("the {name} does not fit schema {id}: {fault}").into())
    }
}

fn is_json(bytes: &[u8]) -> bool {
    str::from_utf8(bytes).is_ok_and(|it| serde_json::from_str::<serde::de::IgnoredAny>(it).is_ok())
}

fn locate<'a>(
    codec: &Codec,
    frame: Frame<'a>,
    path: &[String],
) -> Result<Option<Cow<'a, [u8]>>, &'static str> {
    let found = match codec.locate(frame, path)? {
        Located::Absent => Ok(None),
        Located::Text(text) => Ok(Some(text.into())),
        Located::Within(Cow::Borrowed(json), rest) => Payload::Json(json).find(rest),
        Located::Within(Cow::Owned(json), rest) => {
            Payload::Json(&json).find(rest).map(|found| found.map(|it| it.into_owned().into()))
        }
    };
    found.map_err(|NotJson| "it is not JSON")
}

impl fmt::Debug for SchemaRegistry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("SchemaRegistry").field(&format_args!("{}", self.0.client)).finish()
    }
}
