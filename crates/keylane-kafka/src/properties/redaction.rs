//! Keeps property values out of errors, logs and `Debug`, unless the property is on an allow list.
//!
//! The list has exact names, so a misspelt or unknown property is treated as a secret.

use rdkafka::error::KafkaError;

use super::{Properties, property};

/// Properties whose values may be printed, by their canonical names.
const PRINTABLE: &str = "\
    allow.auto.create.topics batch.num.messages batch.size broker.address.family check.crcs \
    client.dns.lookup client.id client.rack compression.codec compression.level \
    connections.max.idle.ms debug enable.idempotence enable.ssl.certificate.verification \
    fetch.error.backoff.ms fetch.max.bytes fetch.message.max.bytes fetch.min.bytes \
    fetch.queue.backoff.ms fetch.wait.max.ms group.instance.id group.protocol \
    group.remote.assignor heartbeat.interval.ms https.ca.location isolation.level \
    log.connection.close log_level max.in.flight.requests.per.connection max.poll.interval.ms \
    message.max.bytes message.send.max.retries message.timeout.ms metadata.max.age.ms \
    metadata.refresh.interval.ms partition.assignment.strategy partitioner \
    queue.buffering.max.kbytes queue.buffering.max.messages queue.buffering.max.ms \
    queued.max.messages.kbytes queued.min.messages receive.message.max.bytes \
    reconnect.backoff.max.ms reconnect.backoff.ms request.required.acks request.timeout.ms \
    retry.backoff.max.ms retry.backoff.ms sasl.aws.profile sasl.aws.region sasl.aws.role.arn \
    sasl.aws.sts.region sasl.kerberos.keytab sasl.kerberos.principal sasl.kerberos.service.name \
    sasl.mechanisms sasl.oauthbearer.method sasl.oauthbearer.token.file security.protocol \
    session.timeout.ms socket.keepalive.enable socket.timeout.ms ssl.ca.location \
    ssl.certificate.location ssl.crl.location ssl.endpoint.identification.algorithm \
    ssl.engine.location ssl.key.location ssl.keystore.location transaction.timeout.ms";

const REDACTED: &str = "<redacted>";

/// The minimum length of a secret that is redacted from free text. Shorter values would match
/// ordinary words and numbers.
const SEARCHED_FROM: usize = 8;

pub(super) fn is_printable(name: &str) -> bool {
    let name = property(name);
    PRINTABLE.split(' ').any(|printable| printable == name)
}

/// Formats a value for an error or for `Debug`.
pub(super) fn shown(name: &str, value: &str) -> String {
    if is_printable(name) { format!("{value:?}") } else { REDACTED.to_owned() }
}

/// Describes a configuration error. rdkafka's own text always includes the value.
pub(crate) fn config_error(error: &KafkaError) -> String {
    use rdkafka::types::RDKafkaConfRes::RD_KAFKA_CONF_UNKNOWN;
    match error {
        KafkaError::ClientConfig(_, _, name, _) if name == "sasl.jaas.config" => {
            format!("{name} is for Java clients: set sasl.username and sasl.password")
        }
        KafkaError::ClientConfig(RD_KAFKA_CONF_UNKNOWN, _, name, _) => {
            format!("{name:?} is not a property of librdkafka")
        }
        KafkaError::ClientConfig(_, reason, name, value) if is_printable(name) => {
            format!("{name} is {value:?}: {}", reason.trim_end())
        }
        // Omit librdkafka's reason, which may quote any part of the value.
        KafkaError::ClientConfig(_, _, name, _) => {
            format!("{name}: the value is invalid, or this build of librdkafka lacks the property")
        }
        other => other.to_string(),
    }
}

impl Properties {
    /// Redacts an error or log line of librdkafka: removes the values of all properties that are
    /// not on the allow list. A value shorter than [`SEARCHED_FROM`] (eight bytes) is removed only
    /// from a line of `debug=conf`, and stays in free text.
    pub(crate) fn redact(&self, text: &str) -> String {
        // librdkafka's parser of this property quotes the rest of its input.
        const PARSED: &str = "sasl.oauthbearer.config";
        let mut text = match text.split_once(PARSED) {
            Some((before, _)) => format!("{before}{PARSED} {REDACTED}"),
            None => text.to_owned(),
        };
        // Kerberos log lines quote the `kinit` command with its variables expanded, so a search for
        // the value would miss it.
        if self.get("sasl.kerberos.kinit.cmd").is_some()
            && let Some(start) = text.find("Kerberos ticket")
            && let Some(colon) = text[start..].find(':')
        {
            text.replace_range(start + colon + 1.., &format!(" {REDACTED}"));
        }
        for (name, value) in &self.set {
            if !text.contains(value) || is_printable(name) {
                continue;
            }
            if value.len() >= SEARCHED_FROM {
                text = text.replace(value, REDACTED);
            } else if let Some(before) = text.strip_suffix(&format!(" = {value}")) {
                text = format!("{before} = {REDACTED}"); // A line of `debug=conf`.
            }
        }
        text
    }
}
