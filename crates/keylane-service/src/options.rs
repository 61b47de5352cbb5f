//! Turns settings into the engine's options, on top of the safe defaults.

use std::sync::Arc;

use keylane::Options;

use crate::field::{Field, Routing, owned};
use crate::launch::Builder;
use crate::{Error, Settings};

/// The top-level options that are off unless they are set.
const OPTIONAL: &str = "call_timeout commit_count concurrency_limit dead_key_after key_rate_limit \
    linger queue_in_flight_max rate_limit route_threads route_version spill";

pub(crate) struct EngineOptions {
    options: Options,
    pub(crate) routing: Arc<Routing>,
}

impl EngineOptions {
    /// Reads all settings that were not taken before.
    pub(crate) fn read(settings: &mut Settings, has_sink: bool) -> Result<Self, Error> {
        let routing = Routing { key: field(settings, "key")?, tenant: field(settings, "tenant")? };
        settings.built_in("call_timeout", "30s");
        settings.built_in("circuit_breaker", true);
        settings.built_in("dead_letter_budget", true);
        settings.built_in("isolate_crashes", true);
        if has_sink {
            settings.built_in("failure.give_up_after", "1h");
        }
        if let Some(version) = routing.version().filter(|_| !settings.is_off("route_version")) {
            settings.built_in("route_version", version);
            settings.built_in("metadata_by_key", true);
        }
        let can_be_off =
            |name: &str| name.contains('.') || OPTIONAL.split(' ').any(|it| it == name);
        Ok(Self { options: settings.rest(can_be_off)?, routing: Arc::new(routing) })
    }

    pub(crate) fn apply(&self, mut builder: Builder) -> Builder {
        if self.routing.key.is_some() {
            // Never an error, which the engine would retry: the intake dead-letters the message.
            let routing = Arc::clone(&self.routing);
            builder = builder.route_by(move |message| Ok(routing.key(message).map(owned)));
        }
        builder.options(self.options.clone())
    }
}

/// Reads `key_field` and `key_header`, or the tenant's. The one in the higher layer applies.
fn field(settings: &mut Settings, of: &str) -> Result<Option<Field>, Error> {
    let (field, header) = (format!("{of}_field"), format!("{of}_header"));
    let json = settings.take::<String>(&field)?.map(|pointer| Field::json(&pointer));
    let named = settings.take(&header)?.map(Field::Header);
    match settings.layer(&field).cmp(&settings.layer(&header)) {
        std::cmp::Ordering::Equal if json.is_some() => {
            Err(settings.invalid(&header, format!("conflicts with {field}")))
        }
        std::cmp::Ordering::Less => Ok(named),
        _ => Ok(json),
    }
}

/// Adds the origin of the option that a configuration error of the engine names.
pub(crate) fn explain(error: keylane::Error, settings: &Settings) -> Error {
    if !error.is_config() {
        return Error::engine(error);
    }
    let text = error.to_string();
    match text.strip_prefix("option ").and_then(|rest| rest.split(' ').next()) {
        Some(name) if settings.layer(name).is_some() => settings.invalid(name, &text),
        _ => Error::settings(text),
    }
}
