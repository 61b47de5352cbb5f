//! Validates the user's librdkafka properties, and combines them with defaults and fixed values.
//!
//! librdkafka accepts a property under its name or an alias, and a topic property also with the
//! prefix `topic.`. The checks here use the canonical name, because librdkafka receives different
//! spellings of one property in an unspecified order.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::LazyLock;

use rdkafka::ClientConfig;

use crate::token::Tokens;
use crate::{Error, login};

mod file;
mod redaction;

pub use file::ClientProperties;
pub(crate) use file::{is_consumer_only, is_producer_only};
pub(crate) use redaction::config_error;
use redaction::{is_printable, shown};

/// The property aliases from librdkafka's manual, except those for tokens.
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

/// The properties that the user has set, by name. The last value for a name wins.
#[derive(Clone, Default)]
pub(crate) struct Properties {
    set: BTreeMap<String, String>,
    tokens: Option<Tokens>,
}

impl Properties {
    pub(crate) fn set(&mut self, name: String, value: String) {
        self.set.insert(name, value);
    }

    pub(crate) fn retain(&mut self, keeps: impl Fn(&str) -> bool) {
        self.set.retain(|name, _| keeps(name));
    }

    pub(crate) fn set_tokens(&mut self, tokens: Tokens) {
        self.tokens = Some(tokens);
    }

    pub(crate) fn tokens(&self) -> Option<Tokens> {
        self.tokens.clone()
    }

    /// Returns a copy with a token provider for one client. The user's token function overrides
    /// IAM.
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

    /// Returns a property's name and value, under whichever alias the user has set it.
    pub(crate) fn find(&self, name: &str) -> Option<(&str, &str)> {
        let found = self.set.iter().find(|(set, _)| property(set) == property(name));
        found.map(|(name, value)| (name.as_str(), value.as_str()))
    }

    /// Rejects properties that are in `owned`, are set under two aliases, or need a feature that
    /// this librdkafka lacks.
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
        self.check_tokens()?;
        self.check_protocol()
    }

    /// Rejects settings for TLS or a login without `security.protocol`, because librdkafka would
    /// ignore them and connect in plain text.
    fn check_protocol(&self) -> Result<(), Error> {
        if self.find("security.protocol").is_some() {
            return Ok(());
        }
        let first = |matches: fn(&str) -> bool| {
            // A template leaves unused settings empty.
            let mut set = self.set.iter().filter(|(_, value)| !value.trim().is_empty());
            set.find(|(name, _)| matches(&property(name))).map(|(name, _)| name.as_str())
        };
        let login = first(|name| name.starts_with("sasl."));
        let login = login.or(self.tokens.as_ref().map(|_| "oauth_token"));
        let (name, protocol) = match (login, first(is_for_tls)) {
            (Some(name), _) => (name, "sasl_ssl"),
            (None, Some(name)) => (name, "ssl"),
            (None, None) => return Ok(()),
        };
        Err(Error::new(format!(
            "{name} is set without security.protocol, so the connection would be in plain text; \
             set security.protocol to {protocol}, or to plaintext if that is intended"
        )))
    }

    /// Checks that OAUTHBEARER has exactly one token provider, and that a provider is used only
    /// with OAUTHBEARER.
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

    /// Builds librdkafka's configuration from `defaults`, overridden by the user's properties,
    /// overridden by `fixed`.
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

    /// Adds file paths to an error. librdkafka names only the property whose file it could not use.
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

/// Returns the canonical name of a property. This function also ignores case and surrounding
/// spaces, although librdkafka does not accept such spellings.
fn property(name: &str) -> String {
    let plain = plain(name);
    let name = plain.strip_prefix("topic.").unwrap_or(&plain);
    let alias = ALIASES.iter().find(|(alias, _)| *alias == name);
    alias.map_or(name, |(_, name)| name).to_owned()
}

fn plain(text: &str) -> String {
    text.trim().to_ascii_lowercase()
}

/// Whether a property configures TLS to the brokers, as `ssl.ca.location` and `ssl_ca` do.
fn is_for_tls(property: &str) -> bool {
    property.starts_with("ssl") || property.starts_with("enable.ssl.")
}

/// Checks whether a setting needs a capability that this librdkafka lacks. If so, returns the
/// capability's name and the Cargo feature that adds it.
fn lacking(property: &str, value: &str) -> Option<(&'static str, &'static str)> {
    let value = plain(value);
    let (needed, what, feature) = match (property, &*value) {
        ("security.protocol", "ssl" | "sasl_ssl") => ("ssl", "TLS", "tls"),
        ("sasl.mechanisms", "gssapi") => ("sasl_gssapi", "Kerberos", "kerberos"),
        ("sasl.mechanisms", "oauthbearer") => ("sasl_oauthbearer", "TLS", "tls"),
        ("sasl.mechanisms", scram) if scram.starts_with("scram-") => ("sasl_scram", "TLS", "tls"),
        ("sasl.oauthbearer.method", "oidc") => ("oidc", "OIDC", "oidc"),
        // `https.ca.location` is for token endpoints.
        (tls, _) if is_for_tls(tls) || tls.starts_with("https.") => ("ssl", "TLS", "tls"),
        _ => return None,
    };
    (!built_in(needed)).then_some((what, feature))
}

/// Whether librdkafka was built with this feature. It queries the library, because an application
/// may enable features through its own `rdkafka`, or link the system's librdkafka.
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
