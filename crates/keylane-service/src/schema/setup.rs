//! Decides whether a service uses a schema registry, and passes the registry to the decoder of
//! `Service::json`.

use std::sync::{Arc, OnceLock};

use keylane::{BoxError, Message};
use serde::de::DeserializeOwned;

use super::SchemaRegistry;
use crate::field::without_byte_order_mark;
use crate::{Error, Settings};

/// The settings that make a service parse payloads, regardless of its decoder.
const READERS: [&str; 4] = ["schema_registry", "key_field", "tenant_field", "barrier.field"];

/// The schema-related state of a service's builder.
#[derive(Default)]
pub(crate) struct Schemas {
    provided: Option<SchemaRegistry>,
    decoder: Option<Decoder>,
}

/// The decoder of `Service::json`. It is created before the settings are read, so [`Schemas::open`]
/// fills in its registry later.
#[derive(Clone, Default)]
pub(crate) struct Decoder(Arc<OnceLock<SchemaRegistry>>);

impl Schemas {
    #[cfg(feature = "schemas")]
    pub(crate) fn provide(&mut self, registry: SchemaRegistry) {
        self.provided = Some(registry);
    }

    pub(crate) fn decoder(&mut self) -> Decoder {
        self.decoder.get_or_insert_default().clone()
    }

    /// Records that the service parses payloads, whatever its decoders are.
    pub(crate) fn require(&mut self) {
        self.decoder.get_or_insert_default();
    }

    /// Returns the registry that the program provided, or else opens the configured one if the
    /// service parses payloads. A service that only passes bytes on therefore does not depend on
    /// the registry named in `client.properties`.
    pub(crate) fn open(self, settings: &mut Settings) -> Result<Option<SchemaRegistry>, Error> {
        let is_set = |name| settings.layer(name).is_some() || settings.is_off(name);
        let reads_payloads = self.decoder.is_some() || READERS.into_iter().any(is_set);
        let registry = match self.provided {
            None if reads_payloads => SchemaRegistry::from_settings(settings)?,
            provided => provided,
        };
        if let (Some(Decoder(slot)), Some(registry)) = (&self.decoder, &registry) {
            slot.get_or_init(|| registry.clone());
        }
        Ok(registry)
    }
}

impl Decoder {
    pub(crate) fn parse<T: DeserializeOwned>(
        &self,
        message: &Message,
        payload: &[u8],
    ) -> Result<T, BoxError> {
        let registry = self.0.get();
        let decoded = registry.map(|it| it.for_serde(message)).transpose()?.flatten();
        let json = without_byte_order_mark(decoded.as_deref().unwrap_or(payload));
        // Validating the whole text as UTF-8 once is cheaper than validating each string.
        let parsed = match str::from_utf8(json) {
            Ok(text) => serde_json::from_str(text),
            Err(_) => serde_json::from_slice(json),
        };
        parsed.map_err(|error| {
            // Suggest configuring a registry only if the payload is not valid JSON. A JSON payload
            // whose schema id is in a header can be decoded without a registry.
            let needs_registry = decoded.is_none() && !error.is_data();
            let hint = if needs_registry { super::hint(message) } else { None };
            hint.map_or_else(|| error.into(), BoxError::from)
        })
    }
}
