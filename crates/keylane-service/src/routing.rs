//! Finds a message's key and tenant in the [fields](Field) that the settings name.

use std::borrow::Cow;

use keylane::Message;
use keylane_identity::SEPARATOR;

use crate::field::{Field, Found, NotJson, Path, stored_hash};
use crate::schema::{self, Payload, SchemaRegistry};
pub(crate) use keylane_identity::{IdentityVersion, Record};
pub(crate) use labels::{key_of, tenant_of};
pub(crate) use queue_lanes::QueueLanes;
pub(crate) use routings::Routings;

mod identity;
mod labels;
mod queue_lanes;
mod routings;

impl Field {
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

#[cfg(test)]
mod tests;
