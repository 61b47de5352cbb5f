//! Finds a message's key or tenant in a header or a field of the payload.

use std::borrow::Cow;

use keylane::Message;

use crate::schema::{self, SchemaRegistry};
use crate::{Error, Settings};
pub(crate) use identity::IdentityVersion;
pub(crate) use labels::{key_of, tenant_of};
pub(crate) use payload::Payload;
pub(crate) use record::Record;
pub(crate) use scanner::{Found, NotJson};

mod identity;
mod labels;
mod payload;
mod record;
mod scanner;

/// Separates the parts of a composite key.
const SEPARATOR: u8 = b':';

/// The segments of a JSON pointer.
type Path = Vec<String>;

/// Where a message has its key or its tenant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Field {
    Header(String),
    /// The message's own key, decoded with its schema.
    Key,
    /// Alternatives, each with the parts of a composite value. The first complete one applies.
    Json(Vec<Vec<Path>>),
}

/// Splits a list of pointers. A separator counts only between two of them, so names may contain it.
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
    /// Takes a pointer or a name. Commas separate alternative pointers, and ` + ` those of a composite.
    pub(crate) fn json(text: &str) -> Self {
        Self::any_of([text])
    }

    /// Takes alternatives, each as for [`json`](Self::json).
    pub(crate) fn any_of<'a>(texts: impl IntoIterator<Item = &'a str>) -> Self {
        let alternatives = texts.into_iter().flat_map(|text| split(text, ","));
        let parts = |text| split(text, " + ").into_iter().map(path).collect();
        Self::Json(alternatives.map(parts).collect())
    }

    /// Identifies the field in commit metadata, which is void once the field changes. The value is
    /// stored, so it must stay the same in every release.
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

    /// Names the setting of a key or a tenant with its value, as in `key_field /after/id`.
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

    /// Returns a string's content, or the text of any other value except `null`.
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
            (Self::Header(name), _) => Ok(message.headers().last(name).flatten().map(Cow::from)),
            (Self::Json(alternatives), Some(payload)) => find_any(payload, alternatives, None),
            (Self::Json(_), None) => Ok(None),
        }
    }

    /// Returns whether another entity could have the same value: it comes from a later alternative, or
    /// the separator occurs in a part that another one follows.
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

/// Returns the first alternative that is complete. `first` is the value of the very first path, if it
/// was looked up already.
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

/// Some producers, mostly on Windows, put one before JSON.
pub(crate) fn without_byte_order_mark(json: &[u8]) -> &[u8] {
    json.strip_prefix("\u{feff}".as_bytes()).unwrap_or(json)
}

/// How a service derives routing keys and tenants.
#[derive(Debug, Clone, Default)]
pub(crate) struct Routing {
    /// `None`: the message's own key.
    pub(crate) key: Option<Field>,
    pub(crate) tenant: Option<Field>,
    pub(crate) topics_are_tenants: bool,
    pub(crate) registry: Option<SchemaRegistry>,
    /// How the source derives a message's own key, if it has a choice.
    pub(crate) source_key: Option<String>,
    /// Keys are ordered by their bytes.
    pub(crate) has_exact_keys: bool,
    pub(crate) identity_version: IdentityVersion,
    /// Where a message carries the id of its origin.
    pub(crate) origin: Option<Field>,
}

impl Routing {
    /// Returns whether the key or the tenant may also be another entity's, so it is unsafe to drop a
    /// message for an equal one.
    pub(crate) fn is_ambiguous(&self, message: &Message) -> bool {
        self.key
            .iter()
            .chain(&self.tenant)
            .any(|it| it.is_ambiguous(message, self.registry.as_ref()))
    }

    /// The engine's `route_version`: where keys come from. After a change, all is redelivered.
    pub(crate) fn version(&self) -> Option<u32> {
        match (&self.key, &self.source_key) {
            // A list of finished offsets is valid under every identity.
            (None | Some(Field::Key), Some(_)) => Some(self.hash(IdentityVersion::V1)),
            (key, _) => key.as_ref().map(Field::version),
        }
    }

    /// Covers everything that decides a message's lane. Commit metadata that lists keys or tenants is
    /// read only under the same fingerprint, whatever `route_version` is.
    pub(crate) fn fingerprint(&self) -> u32 {
        // Exact keys have had the same lanes since the first version.
        self.hash(if self.has_exact_keys { IdentityVersion::V1 } else { self.identity_version })
    }

    fn hash(&self, identity_version: IdentityVersion) -> u32 {
        // Exhaustive, so that a new setting cannot be forgotten. The engine stores the tenants' source.
        let Self {
            key,
            registry,
            source_key,
            has_exact_keys,
            tenant: _,
            topics_are_tenants: _,
            origin: _,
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

    /// Finds the key that users see. A tombstone has no fields, so it shows its own key.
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

    /// A malformed message has no key.
    pub(crate) fn key<'a>(&self, message: &'a Message) -> Option<Cow<'a, [u8]>> {
        self.find_key(message).ok()?
    }

    pub(crate) fn tenant<'a>(&self, message: &'a Message) -> Option<Cow<'a, [u8]>> {
        match &self.tenant {
            Some(field) => self.find(field, message).ok()?,
            None => self.topics_are_tenants.then(|| message.original_topic().as_bytes().into()),
        }
    }

    /// Says why a key or a tenant cannot be looked up.
    pub(crate) fn check(&self, message: &Message) -> Result<(), String> {
        let found = match self.find_both(message) {
            Some([key, tenant]) => key.and(tenant).map(drop),
            None => self.find_key(message).and_then(|_| {
                self.tenant.iter().try_for_each(|field| self.find(field, message).map(drop))
            }),
        };
        found.map_err(|NotJson| schema::why_undecodable(message, self.registry.as_ref()))
    }

    /// Whether a message's own key can be malformed.
    pub(crate) fn decodes_keys(&self) -> bool {
        self.registry.as_ref().is_some_and(SchemaRegistry::decodes_keys)
    }

    /// Finds key and tenant in one scan, if both are fields of the payload. Further alternatives and
    /// parts of a composite need scans of their own.
    fn find_both<'a>(&self, message: &'a Message) -> Option<[Found<'a>; 2]> {
        let (Some(Field::Json(key)), Some(Field::Json(tenant))) = (&self.key, &self.tenant) else {
            return None;
        };
        let payload = Payload::of(message, self.registry.as_ref())?;
        let [of_key, of_tenant] = payload.find_both([&key[0][0], &tenant[0][0]]);
        Some([find_any(payload, key, Some(of_key)), find_any(payload, tenant, Some(of_tenant))])
    }
}

/// JSON in a variable, or a list in a file, gives alternatives. Any other text is taken as it is.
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
