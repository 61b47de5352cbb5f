//! Resolves conflicts between idempotence, which is on by default, and the user's settings that
//! librdkafka does not allow with idempotence.

use rdkafka::ClientConfig;

use crate::properties::Properties;

pub(super) const IN_FLIGHT: &str = "max.in.flight.requests.per.connection";

/// Returns the user's settings that are incompatible with idempotence, as the user spelled them.
fn conflicts(properties: &Properties) -> impl Iterator<Item = (&str, &str)> {
    let retries = properties.find("retries").filter(|(_, value)| value.trim() == "0");
    weak_acks(properties).into_iter().chain(retries)
}

/// Returns the setting by which a send succeeds before all in-sync replicas have the message.
pub(super) fn weak_acks(properties: &Properties) -> Option<(&str, &str)> {
    properties.find("acks").filter(|(_, value)| matches!(value.trim(), "0" | "1"))
}

/// Returns whether a value of `enable.idempotence` is true, as librdkafka reads it.
pub(super) fn is_enabled(value: &str) -> bool {
    matches!(value.trim().to_lowercase().as_str(), "true" | "t" | "1")
}

/// Turns idempotence off for `acks=0`, `acks=1` or `retries=0`, as Java's producer does. A producer
/// of outputs needs idempotence, and ignores those settings instead. An explicit
/// `enable.idempotence` is left for librdkafka to check.
pub(super) fn reconcile(properties: &Properties, config: &mut ClientConfig, is_for_outputs: bool) {
    if properties.find("enable.idempotence").is_some() {
        return;
    }
    let mut is_idempotent = true;
    for (name, value) in conflicts(properties) {
        if is_for_outputs {
            log::warn!(
                "the Kafka producer for outputs ignores {name}={value}: it needs idempotence"
            );
            config.remove(name);
        } else {
            log::warn!(
                "{name}={value} disables the Kafka producer's idempotence: a broker failure can lose \
                 or duplicate its messages"
            );
            config.set("enable.idempotence", "false");
            is_idempotent = false;
        }
    }
    match properties.find(IN_FLIGHT) {
        // Allow one request in flight. Without idempotence, a later request could overtake a retry.
        None if !is_idempotent => _ = config.set(IN_FLIGHT, "1"),
        // Idempotence preserves order only with at most five requests in flight.
        Some((name, value)) if is_idempotent && value.trim().parse().is_ok_and(|n: u64| n > 5) => {
            config.set(name, "5");
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_outcome_keeps_a_keys_order() {
        for (name, value, is_for_outputs, expected) in [
            ("acks", "all", false, [Some("all"), None, None]),
            ("acks", "1", false, [Some("1"), Some("false"), Some("1")]),
            ("message.send.max.retries", "0", false, [Some("0"), Some("false"), Some("1")]),
            ("request.required.acks", "1", true, [None, None, None]),
            ("max.in.flight", "10", false, [Some("5"), None, None]),
        ] {
            let mut properties = Properties::default();
            properties.set(name.into(), value.into());
            let mut config = properties.config(&[], &[]);
            reconcile(&properties, &mut config, is_for_outputs);
            let found = [name, "enable.idempotence", IN_FLIGHT].map(|name| config.get(name));
            assert_eq!(found, expected, "{name}={value}");
        }
    }
}
