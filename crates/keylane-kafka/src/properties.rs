//! Properties of librdkafka: which are the user's to set, and what librdkafka is given.
//!
//! librdkafka takes a property by its name or an alias of it, and one that belongs to topics with
//! `topic.` before it as well. What is checked here is the property, however it is spelled, for the
//! order in which librdkafka gets different spellings of one property is nobody's choice.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::LazyLock;

use rdkafka::ClientConfig;

use crate::token::Tokens;
use crate::{Error, login};

mod file;
mod redaction;

pub use file::ClientProperties;
pub(crate) use redaction::config_error;
use redaction::{is_printable, shown};

/// Other names of properties, as librdkafka's manual lists them, without those of tokens.
const ALIASES: &[(&str, &str)] = &[
    ("acks", "request.required.acks"),
    ("bootstrap.servers", "metadata.broker.list"),
    ("compression.type", "compression.codec"),
    ("delivery.timeout.ms", "message.timeout.ms"),
    ("linger.ms", "queue.buffering.max.ms"),
    ("max.in.flight", "max.in.flight.requests.per.connection"),
    ("max.partition.fetch.bytes", "fetch.message.max.bytes"),
    ("retries", "message.send.max.retries"),
    ("sasl.mechanism", "sasl.mechanisms"),
];

/// What the user sets, by name; the last value of a name wins.
#[derive(Clone, Default)]
pub(crate) struct Properties {
    set: BTreeMap<String, String>,
    tokens: Option<Tokens>,
}

impl Properties {
    pub(crate) fn set(&mut self, name: String, value: String) {
        self.set.insert(name, value);
    }

    pub(crate) fn get_tokens(&mut self, tokens: Tokens) {
        self.tokens = Some(tokens);
    }

    pub(crate) fn tokens(&self) -> Option<Tokens> {
        self.tokens.clone()
    }

    /// Prepares the tokens of one client. The user's function overrides IAM.
    pub(crate) fn for_client(&self, servers: &str) -> Result<Self, Error> {
        let tokens = match &self.tokens {
            Some(tokens) => Some(tokens.for_new_client()),
            None => login::tokens(self, servers)?,
        };
        Ok(Self { set: self.set.clone(), tokens })
    }

    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        self.set.get(name).map(String::as_str)
    }

    /// The name and value of a property, however the user spelled it.
    pub(crate) fn find(&self, name: &str) -> Option<(&str, &str)> {
        let found = self.set.iter().find(|(set, _)| property(set) == property(name));
        found.map(|(name, value)| (name.as_str(), value.as_str()))
    }

    /// Rejects what is ours, what is set by two names, and what this build's librdkafka cannot do.
    pub(crate) fn check(&self, owned: &[(&str, &str)]) -> Result<(), Error> {
        let mut named: BTreeMap<String, &str> = BTreeMap::new();
        for (name, value) in &self.set {
            check_no_nul("a property's name", name)?;
            if value.contains('\0') {
                let shown = shown(name, value);
                return Err(Error::new(format!("{name} holds a zero byte: {shown}")));
            }
            let property = property(name);
            let is_it = |known: &str| self::property(known) == property;
            if let Some((_, reason)) = owned.iter().find(|(known, _)| is_it(known)) {
                return Err(Error::new(format!("{name} cannot be set: {reason}")));
            }
            if let Some((what, feature)) = lacking(&property, value) {
                return Err(Error::new(format!(
                    "{name} is {}: this build has no {what}; enable the feature `{feature}` of \
                     keylane-kafka",
                    shown(name, value)
                )));
            }
            if let Some(other) = named.insert(property, name) {
                let text = format!("{other} and {name} are one property: set one of them");
                return Err(Error::new(text));
            }
        }
        self.check_tokens()
    }

    /// OAUTHBEARER needs tokens from one place, and they need OAUTHBEARER.
    fn check_tokens(&self) -> Result<(), Error> {
        let set = |wanted: &str| {
            let mut set = self.set.iter().filter(|(name, _)| property(name) == wanted);
            set.next().map(|(name, value)| (name, plain(value)))
        };
        let is = |name: &str, wanted: &str| set(name).is_some_and(|(_, value)| value == wanted);
        let fetched = is("sasl.oauthbearer.method", "oidc");
        let made_up = is("enable.sasl.oauthbearer.unsecure.jwt", "true");
        let selector = login::selector(self)?;
        let origin = selector.or(self.tokens.as_ref().map(|_| "oauth_token"));
        let two_places =
            |a, b| format!("{a} and {b} exclude each other: tokens come from one place");
        let text = match (origin, set("sasl.mechanisms")) {
            (Some(origin), _) if !built_in("sasl_oauthbearer") => {
                format!(
                    "{origin}: this build has no TLS; enable the feature `tls` of keylane-kafka"
                )
            }
            (Some(origin), Some((name, value)))
                if value != "oauthbearer" && origin != login::IAM =>
            {
                format!("{name} is {value:?}: {origin} is for OAUTHBEARER alone")
            }
            (Some(origin), _) if fetched => two_places(origin, "sasl.oauthbearer.method"),
            (Some(login::TOKEN_FILE), _) if self.tokens.is_some() => {
                two_places("oauth_token", login::TOKEN_FILE)
            }
            (None, Some((name, value))) if value == "oauthbearer" && !fetched && !made_up => {
                format!(
                    "{name} is {value:?}: set oauth_token, or {}, or sasl.oauthbearer.method to oidc",
                    login::TOKEN_FILE
                )
            }
            _ => return Ok(()),
        };
        Err(Error::new(text))
    }

    /// What librdkafka is given: the defaults that the user has not set, what the user has set, and
    /// at last what is fixed.
    pub(crate) fn config(&self, defaults: &[(&str, &str)], fixed: &[(&str, &str)]) -> ClientConfig {
        let mut config = ClientConfig::new();
        let is_set =
            |default: &str| self.set.keys().any(|name| property(name) == property(default));
        for (name, value) in defaults.iter().filter(|(name, _)| !is_set(name)) {
            config.set(*name, *value);
        }
        let has_tokens = self.tokens.is_some() || self.get(login::TOKEN_FILE).is_some();
        if has_tokens && !is_set("sasl.mechanisms") {
            config.set("sasl.mechanisms", "OAUTHBEARER");
        }
        for (name, value) in self.set.iter().filter(|(name, _)| !login::is_own_property(name)) {
            let is_iam = property(name) == "sasl.mechanisms" && login::is_iam(self);
            config.set(name, if is_iam { "OAUTHBEARER" } else { value });
        }
        for (name, value) in fixed {
            config.set(*name, *value);
        }
        config
    }

    /// librdkafka names the property whose file it could not use, not the file.
    pub(crate) fn name_files(&self, error: Error) -> Error {
        let mut text = self.redact(&error.to_string());
        let about = |name: &String| name.ends_with(".location") && error.to_string().contains(name);
        for (name, value) in self.set.iter().filter(|(name, _)| about(name) && is_printable(name)) {
            text += &format!("; {name} is {value:?}");
            if let Err(reason) = std::fs::metadata(value) {
                text += &format!(": {reason}");
            }
        }
        Error::new(text)
    }
}

impl fmt::Debug for Properties {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut map = f.debug_map();
        for (name, value) in &self.set {
            map.entry(name, &format_args!("{}", shown(name, value)));
        }
        map.finish()
    }
}

/// The property that a name means, or seems to mean: other spellings are unknown to librdkafka.
fn property(name: &str) -> String {
    let plain = plain(name);
    let name = plain.strip_prefix("topic.").unwrap_or(&plain);
    let alias = ALIASES.iter().find(|(alias, _)| *alias == name);
    alias.map_or(name, |(_, name)| name).to_owned()
}

fn plain(text: &str) -> String {
    text.trim().to_ascii_lowercase()
}

/// What a setting needs and this build's librdkafka does not have, and the feature that brings it.
fn lacking(property: &str, value: &str) -> Option<(&'static str, &'static str)> {
    let value = plain(value);
    let (needed, what, feature) = match (property, &*value) {
        ("security.protocol", "ssl" | "sasl_ssl") => ("ssl", "TLS", "tls"),
        ("sasl.mechanisms", "gssapi") => ("sasl_gssapi", "Kerberos", "kerberos"),
        ("sasl.mechanisms", "oauthbearer") => ("sasl_oauthbearer", "TLS", "tls"),
        ("sasl.mechanisms", scram) if scram.starts_with("scram-") => ("sasl_scram", "TLS", "tls"),
        ("sasl.oauthbearer.method", "oidc") => ("oidc", "OIDC", "oidc"),
        // `ssl.ca.location` and `ssl_ca`; `https.ca.location`, for tokens.
        (tls, _) if ["ssl", "enable.ssl.", "https."].iter().any(|start| tls.starts_with(start)) => {
            ("ssl", "TLS", "tls")
        }
        _ => return None,
    };
    (!built_in(needed)).then_some((what, feature))
}

/// Whether librdkafka was built with this. It says so itself: an application may have switched it on
/// through its own `rdkafka`, or link the system's.
fn built_in(what: &str) -> bool {
    static ALL: LazyLock<String> = LazyLock::new(|| {
        let native = ClientConfig::new().create_native_config();
        native.and_then(|native| native.get("builtin.features")).unwrap_or_default()
    });
    ALL.split(',').any(|one| one.trim() == what)
}

pub(crate) fn check_no_nul(what: &str, value: &str) -> Result<(), Error> {
    if value.contains('\0') {
        return Err(Error::new(format!("{what} holds a zero byte: {value:?}")));
    }
    Ok(())
}

#[cfg(test)]
mod tests;
