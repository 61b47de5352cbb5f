//! Entry points for fuzzers. Not part of the public API.

use std::collections::BTreeMap;

use rdkafka::ClientConfig;
use rdkafka::config::NativeClientConfig;

use crate::config::{FIXED, OWNED};
use crate::{ClientProperties, Error, KafkaProducer, KafkaSource, producer};

const SERVERS: &str = "127.0.0.1:1";
const GROUP: &str = "fuzz";

/// Applies `name=value` lines as the properties of a consumer and a producer, and lets librdkafka
/// validate them. No client is created.
///
/// # Panics
///
/// Panics if an error does not name the rejected property, or if a property that this crate manages
/// is accepted. Also panics if librdkafka's effective value of a property differs from the value
/// that the user set, or that this crate fixes or assumes.
pub fn properties(bytes: &[u8]) {
    let Ok(text) = str::from_utf8(bytes) else { return };
    if let Err(error) = ClientProperties::parse(text) {
        assert!(error.to_string().starts_with("line "), "{error}");
    }
    // Skip plugins, because librdkafka would load them as libraries.
    let lines = text.lines().filter(|line| !line.contains("plugin"));
    let set: BTreeMap<_, _> = lines.filter_map(|line| line.split_once('=')).collect();

    let builder = KafkaSource::builder(SERVERS, GROUP).subscribe(["t"]);
    let builder = set.iter().fold(builder, |builder, (name, value)| builder.set(*name, *value));
    let options = builder.options();
    let config = options.as_ref().map(|_| builder.client_config()).map_err(Clone::clone);
    if let (Some(native), Ok(options)) = (accepted_config(&set, OWNED, config), options) {
        for (name, value) in FIXED.iter().chain(&[("group.id", GROUP)]) {
            assert_eq!(native.get(name).as_deref(), Ok(*value), "{name} after {set:?}");
        }
        let is = |name: &str, value: &str| native.get(name).as_deref() == Ok(value);
        assert_eq!(options.read_committed, is("isolation.level", "read_committed"), "{set:?}");
        let limit = |name: &str| native.get(name).ok().and_then(|ms| ms.parse::<u128>().ok());
        let poll = limit("max.poll.interval.ms").unwrap_or_default();
        assert!(options.park_max.as_millis() < poll, "{options:?}: {set:?}");
        let bound = options.revoke_bound.as_micros();
        assert!(bound < poll * 1_000, "{options:?}: {set:?}");
    }

    let builder = KafkaProducer::builder(SERVERS);
    let builder = set.iter().fold(builder, |builder, (name, value)| builder.set(*name, *value));
    accepted_config(&set, producer::OWNED, builder.client_config());
}

/// Returns librdkafka's configuration, or `None` if this crate or librdkafka rejects it.
fn accepted_config(
    set: &BTreeMap<&str, &str>,
    owned: &[(&str, &str)],
    config: Result<ClientConfig, Error>,
) -> Option<NativeClientConfig> {
    let refused = |error: String| {
        let is_named = |name: &&str| error.contains(*name) || error.contains(&format!("{name:?}"));
        assert!(set.keys().any(is_named), "{error}: {set:?}");
    };
    let config = config.map_err(|error| refused(error.to_string())).ok()?;
    for name in set.keys() {
        let plain = name.trim().to_ascii_lowercase();
        let plain = plain.strip_prefix("topic.").unwrap_or(&plain);
        let ours = owned.iter().find(|(known, _)| *known == plain);
        assert!(ours.is_none(), "{name:?} was accepted: {set:?}");
    }
    let native = config.create_native_config();
    let native = native.map_err(|error| refused(error.to_string())).ok()?;
    assert_eq!(native.get("bootstrap.servers").as_deref(), Ok(SERVERS), "{set:?}");
    for (name, value) in set {
        // Compare with a configuration that has only this property, so that no other property can
        // have changed the value.
        let alone = ClientConfig::new().set(*name, *value).create_native_config();
        let alone = alone.map(|alone| effective_value(&alone, name));
        assert_eq!(Ok(effective_value(&native, name)), alone, "{name}={value} among {set:?}");
    }
    Some(native)
}

/// Returns a property's effective value. Topic properties are read without the `topic.` prefix.
fn effective_value(native: &NativeClientConfig, name: &str) -> Option<String> {
    let of_topics = |_| native.get(name.strip_prefix("topic.").unwrap_or(name));
    native.get(name).or_else(of_topics).ok()
}
