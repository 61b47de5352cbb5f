//! Maps the Java client's properties to librdkafka's.
//!
//! Only listed properties are ignored. Any other unknown name is an error, so a misspelt or unsupported
//! security setting cannot weaken a connection.

use keylane_source::SeekTo;
use rdkafka::ClientConfig;
use rdkafka::error::KafkaError;
use rdkafka::types::RDKafkaConfRes::RD_KAFKA_CONF_UNKNOWN;

use super::syntax::Entry;
use super::{ClientProperties, has_prefix, jaas, stores};
use crate::properties::property;
use crate::{Error, config, login, producer};

/// Name prefixes of serializers, and of tuning that librdkafka lacks.
const JAVA_ONLY: &str = "key.serializer key.deserializer value.serializer value.deserializer \
    key.converter value.converter key.subject. value.subject. default.key.serde \
    default.value.serde schema. apicurio. auto.register.schemas \
    normalize.schemas use.latest. latest.compatibility. specific. avro. json. spring.json. \
    buffer.memory default.api.timeout.ms exclude.internal.topics interceptor.classes max.block.ms \
    max.poll.records max.request.size metadata.max.idle.ms metric.reporters metrics. \
    receive.buffer.bytes send.buffer.bytes socket.connection.setup.timeout.max.ms";

/// The name prefixes of the lines for a schema registry.
const REGISTRY: &str = "schema.registry. basic.auth. bearer.auth.";

/// Whether a line names a callback class of Amazon's library for MSK.
fn is_iam_handler(name: &str, value: &str) -> bool {
    matches!(name, "sasl.client.callback.handler.class" | "sasl.login.callback.handler.class")
        && value.starts_with("software.amazon.msk.auth.iam.")
}

pub(super) fn translate(entries: &[Entry]) -> Result<ClientProperties, Error> {
    if entries.is_empty() {
        log::warn!("the Kafka properties file has no settings");
    }
    let mut translation = Translation { entries, result: ClientProperties::default() };
    for entry in entries {
        translation.add(&entry.name, &entry.value).map_err(|reason| entry.error(&reason))?;
    }
    Ok(translation.result)
}

/// Returns the start position for a value of `auto.offset.reset`, in Java's or librdkafka's
/// spelling.
fn start_position(value: &str) -> Option<SeekTo> {
    match &*value.to_ascii_lowercase() {
        "earliest" | "smallest" | "beginning" => Some(SeekTo::Earliest),
        "latest" | "largest" | "end" => Some(SeekTo::Latest),
        _ => None,
    }
}

/// Whether `auto.offset.reset` is Java's `none`, or librdkafka's `error`.
fn forbids_reset(value: &str) -> bool {
    matches!(&*value.to_ascii_lowercase(), "none" | "error")
}

struct Translation<'a> {
    entries: &'a [Entry],
    result: ClientProperties,
}

impl Translation<'_> {
    fn add(&mut self, name: &str, value: &str) -> Result<(), String> {
        let is_owned = config::OWNED.iter().chain(producer::OWNED).any(|(owned, _)| *owned == name);
        let if_set = |value: String| Some(value).filter(|value| !value.is_empty());
        match name {
            "bootstrap.servers" | "metadata.broker.list" => {
                let servers: Vec<_> = filled_in(value)?.split(',').map(str::trim).collect();
                if value.contains(['"', '\'', '#', '=']) {
                    return Err("expected host:port[,host:port...] and nothing else".to_owned());
                }
                self.result.servers = if_set(servers.join(","));
            }
            "group.id" => self.result.group = if_set(filled_in(value)?.to_owned()),
            "auto.offset.reset" if start_position(value).is_some() || forbids_reset(value) => {
                self.result.start = start_position(value);
                self.result.requires_offsets = forbids_reset(value);
            }
            _ if has_prefix(name, REGISTRY) => {
                self.result.ignored.push(name.into());
                self.result.registry.set(name.to_owned(), value.to_owned());
            }
            _ if is_owned || has_prefix(name, JAVA_ONLY) => self.result.ignored.push(name.into()),
            _ if is_iam_handler(name, value) => self.add_iam(&[])?,
            "sasl.jaas.config" => match jaas::parse(filled_in(value)?, self.has_iam_handler())? {
                jaas::Login::Iam(properties) => self.add_iam(&properties)?,
                jaas::Login::Password { is_scram, username, password } => {
                    self.add_password(is_scram, &username, &password)?;
                }
            },
            "sasl.mechanism" | "sasl.mechanisms" if self.has_iam_handler() => self.add_iam(&[])?,
            "sasl.mechanism" | "sasl.mechanisms" => self.set(name, &value.to_ascii_uppercase())?,
            // Normalize these aliases to the names that a redrive overrides.
            "request.required.acks" => self.set("acks", value)?,
            "message.send.max.retries" => self.set("retries", value)?,
            "max.in.flight" => self.set("max.in.flight.requests.per.connection", value)?,
            "fetch.max.wait.ms" => self.set("fetch.wait.max.ms", value)?,
            "partition.assignment.strategy" => self.set(name, &assignors(value))?,
            _ if name.starts_with("ssl.") => self.add_tls(name, value)?,
            _ => self.set(name, value)?,
        }
        Ok(())
    }

    fn has_iam_handler(&self) -> bool {
        self.entries.iter().any(|entry| is_iam_handler(&entry.name, &entry.value))
    }

    /// Selects IAM. The Java client offers it under two SASL mechanisms, and both a login module
    /// and a callback handler can select it.
    fn add_iam(&mut self, properties: &[(&str, String)]) -> Result<(), String> {
        match self.uppercase("sasl.mechanisms").as_deref() {
            None | Some(login::IAM) => {}
            Some("OAUTHBEARER") if self.has_iam_handler() => {}
            Some(_) => return Err(format!("IAM needs sasl.mechanism={}", login::IAM)),
        }
        if self.result.settings.find("sasl.mechanisms").is_none() {
            self.set("sasl.mechanism", login::IAM)?;
        }
        properties.iter().try_for_each(|(name, value)| self.set(name, value))
    }

    fn add_password(&mut self, is_scram: bool, name: &str, password: &str) -> Result<(), String> {
        match (is_scram, self.uppercase("sasl.mechanisms").as_deref()) {
            (false, None) => self.set("sasl.mechanism", "PLAIN")?,
            (false, Some("PLAIN")) | (true, Some("SCRAM-SHA-256" | "SCRAM-SHA-512")) => {}
            (false, _) => return Err("its module needs sasl.mechanism=PLAIN".to_owned()),
            (true, _) => {
                return Err("its module needs sasl.mechanism=SCRAM-SHA-256 or -512".to_owned());
            }
        }
        self.set("sasl.username", name)?;
        self.set("sasl.password", password)
    }

    fn add_tls(&mut self, name: &str, value: &str) -> Result<(), String> {
        match name {
            "ssl.endpoint.identification.algorithm" if value.is_empty() => self.set(name, "none"),
            "ssl.truststore.certificates" => self.set("ssl.ca.pem", &pem_lines(value)),
            "ssl.keystore.certificate.chain" => self.set("ssl.certificate.pem", &pem_lines(value)),
            "ssl.keystore.key" => self.set("ssl.key.pem", &pem_lines(value)),
            "ssl.truststore.location" => match &*self.store_type("ssl.truststore.type", value) {
                "PEM" => self.set("ssl.ca.location", value),
                other => Err(stores::convert_trust_store(filled_in(value)?, other)),
            },
            "ssl.keystore.location" => match &*self.store_type("ssl.keystore.type", value) {
                "PEM" => {
                    self.set("ssl.certificate.location", value)?;
                    self.set("ssl.key.location", value)
                }
                "JKS" => Err(stores::convert_key_store(filled_in(value)?)),
                _ => self.set(name, value),
            },
            // Ignore these: they only describe a store, which is validated with its location
            // property.
            "ssl.truststore.type" | "ssl.keystore.type"
                if ["PEM", "PKCS12", "JKS"].contains(&&*value.to_ascii_uppercase()) =>
            {
                Ok(())
            }
            "ssl.truststore.password" if self.uppercase("ssl.truststore.location").is_some() => {
                Ok(())
            }
            // OpenSSL negotiates the version, so a file that excludes TLS 1.2 cannot be honoured.
            "ssl.protocol" | "ssl.enabled.protocols"
                if value == "TLS" || value.contains("TLSv1.2") =>
            {
                self.result.ignored.push(name.to_owned());
                Ok(())
            }
            _ => self.set(name, value),
        }
    }

    /// Returns the store's declared type, or else its file extension.
    fn store_type(&self, declared_by: &str, path: &str) -> String {
        let extension = || path.rsplit('.').next().unwrap_or_default().to_ascii_uppercase();
        self.uppercase(declared_by).unwrap_or_else(extension)
    }

    fn uppercase(&self, name: &str) -> Option<String> {
        let entry = self.entries.iter().find(|entry| property(&entry.name) == name)?;
        Some(entry.value.to_ascii_uppercase())
    }

    fn set(&mut self, name: &str, value: &str) -> Result<(), String> {
        let probe = ClientConfig::new().set(name, "").create_native_config();
        if let Err(KafkaError::ClientConfig(RD_KAFKA_CONF_UNKNOWN, ..)) = probe
            && !login::is_own_property(name)
        {
            let is_security = has_prefix(name, "sasl. security. ssl.");
            let kind = if is_security { "security setting" } else { "property" };
            return Err(format!("librdkafka has no such {kind}"));
        }
        if self.result.settings.get(name).is_some_and(|earlier| earlier != value) {
            return Err(format!("an earlier line gives {name} a different value"));
        }
        self.result.settings.set(name.to_owned(), filled_in(value)?.to_owned());
        Ok(())
    }
}

/// Rejects a template's placeholder, and a reference to one of Java's config providers.
fn filled_in(value: &str) -> Result<&str, &'static str> {
    let is_enclosed = |(open, close)| value.starts_with(open) && value.ends_with(close);
    if [("{{", "}}"), ("${", "}")].into_iter().any(is_enclosed) {
        return Err("replace the placeholder with its value");
    }
    Ok(value)
}

fn assignors(classes: &str) -> String {
    let names = classes.split(',').map(|class| {
        match class.trim().trim_start_matches("org.apache.kafka.clients.consumer.") {
            "RangeAssignor" => "range",
            "RoundRobinAssignor" => "roundrobin",
            "CooperativeStickyAssignor" => "cooperative-sticky",
            other => other,
        }
    });
    // librdkafka rejects a mix of protocols. A group with an eager assignor rebalances eagerly.
    let is_mixed = names.clone().any(|name| name != "cooperative-sticky");
    names.filter(|name| !is_mixed || *name != "cooperative-sticky").collect::<Vec<_>>().join(",")
}

/// Restores the line breaks of a PEM text. OpenSSL needs the line breaks, but the properties syntax
/// removes them when it joins continuation lines.
fn pem_lines(text: &str) -> String {
    let lines = text.split("-----").enumerate().map(|(index, part)| match index % 2 {
        0 => part.split_whitespace().flat_map(|line| [line, "\n"]).collect(),
        _ => format!("-----{part}-----\n"),
    });
    lines.collect()
}
