//! Finds a message's key or tenant in a header or a field of the payload.

use std::borrow::Cow;

use keylane::Message;
use keylane_identity::SEPARATOR;

use crate::schema::{self, SchemaRegistry};
use crate::{Error, Settings};
pub(crate) use keylane_identity::{IdentityVersion, Record};
pub(crate) use labels::{key_of, tenant_of};
pub(crate) use payload::Payload;
pub(crate) use queue_lanes::QueueLanes;
pub(crate) use routings::Routings;
pub(crate) use scanner::{Found, NotJson};

mod identity;
mod labels;
mod payload;
mod queue_lanes;
mod routings;
mod scanner;

/// The segments of a JSON pointer.
type Path = Vec<String>;

/// The location of a message's key or tenant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Field {
    Header(String),
    /// The message's own key, decoded with its schema.
    Key,
    /// Fields of the payload: a list of alternatives, each listing the parts of a composite value.
    /// The first alternative whose parts are all present is used.
    Json(Vec<Vec<Path>>),
}

/// Splits a list of JSON pointers. A separator counts only if another pointer follows, so field
/// names may contain it.
fn split<'a>(text: &'a str, separator: &str) -> Vec<&'a str> {
    let mut parts = Vec::new();
    let mut start = 0;
    for (at, _) in text.match_indices(separator) {
        let rest = text[at + separator.len()..].trim_start();
        if text.starts_with('/') && rest.starts_with('/') {
            parts.push(text[start..at].trim_end());
            start = text.len() - rest.len();
        }
    }
    parts.push(&text[start..]);
    parts
}

/// Parses a JSON pointer (RFC 6901), or the name of a top-level member.
pub(crate) fn path(pointer: &str) -> Path {
    let unescape = |segment: &str| segment.replace("~1", "/").replace("~0", "~");
    match pointer.strip_prefix('/') {
        Some(rest) => rest.split('/').map(unescape).collect(),
        None => vec![pointer.to_owned()],
    }
}

pub(crate) fn pointer(path: &[String]) -> String {
    path.iter().map(|it| format!("/{}", it.replace('~', "~0").replace('/', "~1"))).collect()
}

impl Field {
    /// Parses a JSON pointer or a field name. Commas separate alternatives, and ` + ` separates the
    /// parts of a composite.
    pub(crate) fn json(text: &str) -> Self {
        Self::any_of([text])
    }

    /// Parses a list of alternatives, each in the syntax of [`json`](Self::json).
    pub(crate) fn any_of<'a>(texts: impl IntoIterator<Item = &'a str>) -> Self {
        let alternatives = texts.into_iter().flat_map(|text| split(text, ","));
        let parts = |text| split(text, " + ").into_iter().map(path).collect();
        Self::Json(alternatives.map(parts).collect())
    }

    /// Returns a hash that identifies this key field in commit metadata. Metadata that was written
    /// with another hash is ignored, so the hash must stay the same in every release.
    pub(crate) fn version(&self) -> u32 {
        let text = match self {
            Self::Header(name) => format!("header\0{name}"),
            Self::Key => "key\0".to_owned(),
            Self::Json(all) => {
                format!("json\0{}", join(all, ["\u{2}", "\u{1}"], |it| it.join("\0")))
            }
        };
        stored_hash(&text)
    }

    /// Formats the setting that selects this field, as in `key_field /after/id`. `of` is the
    /// prefix.
    pub(crate) fn describe(&self, of: &str) -> String {
        match self {
            Self::Header(name) => format!("{of}_header {name}"),
            Self::Key => "message key".to_owned(),
            Self::Json(all) => format!("{of}_field {}", join(all, [", ", " + "], |it| pointer(it))),
        }
    }

    /// Parses `header:NAME` or `field:POINTER`.
    pub(crate) fn prefixed(text: &str) -> Option<Self> {
        match text.split_once(':').filter(|(_, name)| !name.is_empty())? {
            ("header", name) => Some(Self::Header(name.to_owned())),
            ("field", pointer) => Some(Self::json(pointer)),
            _ => None,
        }
    }

    /// Looks up the field. Returns a string's content, or the JSON text of any other value except
    /// `null`.
    pub(crate) fn find<'a>(
        &self,
        message: &'a Message,
        registry: Option<&SchemaRegistry>,
    ) -> Found<'a> {
        match (self, Payload::of(message, registry)) {
            (Self::Key, _) => match registry {
                Some(registry) => registry.key(message).map_err(|_| NotJson),
                None => Ok(message.key().map(Cow::from)),
            },
            (Self::Header(name), _) => Ok(message.headers().get(name).flatten().map(Cow::from)),
            (Self::Json(alternatives), Some(payload)) => find_any(payload, alternatives, None),
            (Self::Json(_), None) => Ok(None),
        }
    }

    /// Returns whether another entity could have the same value. That is possible if the value
    /// comes from a later alternative, or if a part other than the last contains the separator.
    fn is_ambiguous(&self, message: &Message, registry: Option<&SchemaRegistry>) -> bool {
        let Self::Json(alternatives) = self else { return false };
        let parts = match &alternatives[..] {
            [first, others @ ..] if first.len() > 1 || !others.is_empty() => first,
            _ => return false,
        };
        let Some(payload) = Payload::of(message, registry) else { return false };
        parts.iter().enumerate().any(|(index, part)| match payload.find(part) {
            Ok(Some(value)) => index + 1 < parts.len() && value.contains(&SEPARATOR),
            _ => true,
        })
    }
}

fn stored_hash(text: &str) -> u32 {
    ((xxhash_rust::xxh3::xxh3_64(text.as_bytes()) >> 32) as u32).max(1)
}

fn join(
    alternatives: &[Vec<Path>],
    [or, and]: [&str; 2],
    show: impl Fn(&Path) -> String,
) -> String {
    let composite = |parts: &Vec<Path>| parts.iter().map(&show).collect::<Vec<_>>().join(and);
    alternatives.iter().map(composite).collect::<Vec<_>>().join(or)
}

/// Returns the value of the first alternative whose parts are all present. If the caller has
/// already looked up the first part of the first alternative, it passes the result as `first`.
fn find_any<'a>(
    payload: Payload<'a, '_>,
    alternatives: &[Vec<Path>],
    mut first: Option<Found<'a>>,
) -> Found<'a> {
    'alternatives: for parts in alternatives {
        let mut joined: Option<Cow<'a, [u8]>> = None;
        for part in parts {
            let Some(value) = first.take().unwrap_or_else(|| payload.find(part))? else {
                continue 'alternatives;
            };
            match &mut joined {
                None => joined = Some(value),
                Some(joined) => joined.to_mut().extend([SEPARATOR].iter().chain(&*value)),
            }
        }
        return Ok(joined);
    }
    Ok(None)
}

/// Strips a byte order mark, which some producers, mostly on Windows, put before JSON.
pub(crate) fn without_byte_order_mark(json: &[u8]) -> &[u8] {
    json.strip_prefix("\u{feff}".as_bytes()).unwrap_or(json)
}

/// How a service derives routing keys and tenants.
#[derive(Debug, Clone, Default)]
pub(crate) struct Routing {
    /// The location of the routing key. `None` means the message's own key.
    pub(crate) key: Option<Field>,
    pub(crate) tenant: Option<Field>,
    pub(crate) topics_are_tenants: bool,
    pub(crate) registry: Option<SchemaRegistry>,
    /// The setting by which the source derives a message's own key, for sources that have one.
    pub(crate) source_key: Option<String>,
    /// Whether keys are compared byte for byte, without normalization.
    pub(crate) has_exact_keys: bool,
    pub(crate) identity_version: IdentityVersion,
    /// The location of the event id from which the origin id is derived.
    pub(crate) origin: Option<Field>,
    pub(crate) queue_lanes: QueueLanes,
}

impl Routing {
    /// Returns whether another entity could have the same key or tenant. If so, it is unsafe to
    /// drop a message in favour of a newer one with the same key.
    pub(crate) fn is_ambiguous(&self, message: &Message) -> bool {
        self.key
            .iter()
            .chain(&self.tenant)
            .any(|it| it.is_ambiguous(message, self.registry.as_ref()))
    }

    /// Returns the engine's `route_version`, which identifies where keys come from. After a change,
    /// finished messages above the committed offset are redelivered.
    pub(crate) fn version(&self) -> Option<u32> {
        match (&self.key, &self.source_key) {
            // Always hash with V1, so that a new identity version does not change the result.
            // Commit metadata that lists finished offsets stays valid under every identity version.
            (None | Some(Field::Key), Some(_)) => Some(self.hash(IdentityVersion::V1)),
            (key, _) => key.as_ref().map(Field::version),
        }
    }

    /// Returns a hash of all settings that determine which messages are ordered together. Commit
    /// metadata that lists keys or tenants is used only if it was written with the same hash,
    /// regardless of `route_version`.
    pub(crate) fn fingerprint(&self) -> u32 {
        // Exact keys are not normalized, so later identity versions order them as V1 does. Keep the
        // V1 hash for them.
        self.hash(if self.has_exact_keys { IdentityVersion::V1 } else { self.identity_version })
    }

    fn hash(&self, identity_version: IdentityVersion) -> u32 {
        // Destructure exhaustively, so that a new setting cannot be forgotten. The tenant settings
        // and the source's order are omitted because the engine stores them itself.
        let Self {
            key,
            registry,
            source_key,
            has_exact_keys,
            tenant: _,
            topics_are_tenants: _,
            origin: _,
            queue_lanes: _,
            identity_version: _,
        } = self;
        stored_hash(&format!(
            "{}\0{}\0{}\0{}\0{has_exact_keys}",
            identity_version as u32,
            key.as_ref().map_or(0, Field::version),
            registry.as_ref().map(SchemaRegistry::decoding).unwrap_or_default(),
            source_key.as_deref().unwrap_or_default(),
        ))
    }

    /// Finds the routing key as users see it. A tombstone has no fields, so its message key is
    /// used.
    pub(crate) fn find_key<'a>(&self, message: &'a Message) -> Found<'a> {
        match &self.key {
            Some(Field::Json(_)) if message.payload().is_none() => self.find(&Field::Key, message),
            Some(field) => self.find(field, message),
            None => Ok(message.key().map(Cow::from)),
        }
    }

    pub(crate) fn find<'a>(&self, field: &Field, message: &'a Message) -> Found<'a> {
        field.find(message, self.registry.as_ref())
    }

    /// Returns the routing key, or `None` if it is missing or the message is malformed.
    pub(crate) fn key<'a>(&self, message: &'a Message) -> Option<Cow<'a, [u8]>> {
        self.find_key(message).ok()?
    }

    pub(crate) fn tenant<'a>(&self, message: &'a Message) -> Option<Cow<'a, [u8]>> {
        match &self.tenant {
            Some(field) => self.find(field, message).ok()?,
            None => self.topics_are_tenants.then(|| message.topic().as_bytes().into()),
        }
    }

    /// Checks that the key and the tenant can be looked up. The error says why they cannot.
    pub(crate) fn check(&self, message: &Message) -> Result<(), String> {
        let found = match self.find_both(message) {
            Some([key, tenant]) => key.and(tenant).map(drop),
            None => self.find_key(message).and_then(|_| {
                self.tenant.iter().try_for_each(|field| self.find(field, message).map(drop))
            }),
        };
        found.map_err(|NotJson| schema::why_undecodable(message, self.registry.as_ref()))
    }

    /// Returns whether message keys are decoded with a schema, and so can be malformed.
    pub(crate) fn decodes_keys(&self) -> bool {
        self.registry.as_ref().is_some_and(SchemaRegistry::decodes_keys)
    }

    /// Finds key and tenant in one scan, if both are fields of the payload. Further alternatives
    /// and parts of a composite need scans of their own.
    fn find_both<'a>(&self, message: &'a Message) -> Option<[Found<'a>; 2]> {
        let (Some(Field::Json(key)), Some(Field::Json(tenant))) = (&self.key, &self.tenant) else {
            return None;
        };
        let payload = Payload::of(message, self.registry.as_ref())?;
        let [of_key, of_tenant] = payload.find_both([&key[0][0], &tenant[0][0]]);
        Some([find_any(payload, key, Some(of_key)), find_any(payload, tenant, Some(of_tenant))])
    }
}

/// Reads a setting that selects JSON fields. A list, in a file or as JSON in an environment
/// variable, gives alternatives. Any other text is parsed as a single selector.
pub(crate) fn take_json(settings: &mut Settings, name: &str) -> Result<Option<Field>, Error> {
    let text = settings.take::<String>(name);
    let is_list = |text: &str| serde_json::from_str::<Vec<String>>(text).is_ok();
    match text {
        Ok(Some(text)) if !is_list(&text) => return Ok(Some(Field::json(&text))),
        Ok(None) => return Ok(None),
        _ => {}
    }
    let list: Vec<String> = settings.take(name)?.unwrap_or_default();
    if list.is_empty() {
        return Err(settings.invalid(name, "the list is empty"));
    }
    Ok(Some(Field::any_of(list.iter().map(String::as_str))))
}

#[cfg(test)]
mod tests;
