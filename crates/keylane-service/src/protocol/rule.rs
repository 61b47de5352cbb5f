//! The serialized form of a rule, as used in the rules file and the admin API.

use keylane::{Effect, Limits, Rate};
use serde::{Deserialize, Serialize};

use super::limit::RateSpec;
use super::until::Until;

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Rule {
    /// The rule's id. If it is empty, [`checked`](Self::checked) derives one.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub id: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_hex: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tenant_hex: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub topic: Option<String>,
    pub action: Action,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rate: Option<RateSpec>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub concurrency: Option<usize>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub weight: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub until: Option<Until>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Action {
    #[default]
    Pause,
    Limit,
    Skip,
    #[serde(alias = "dead-letter")]
    DeadLetter,
}

/// The key or tenant that a rule applies to.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Subject {
    Key(Vec<u8>),
    Tenant(Vec<u8>),
}

impl Rule {
    /// Checks the fields, and derives a missing id from the action and the subject.
    pub fn checked(mut self) -> Result<Self, String> {
        self.to_engine()?;
        if self.id.is_empty() {
            let (kind, mut name) = match self.subject()? {
                Subject::Key(name) => ("key", name),
                Subject::Tenant(name) => ("tenant", name),
            };
            let action = serde_json::json!(self.action);
            name.extend(self.topic.iter().flat_map(|topic| [0].into_iter().chain(topic.bytes())));
            let hash = xxhash_rust::xxh3::xxh3_64(&name) >> 16;
            self.id = format!("{}-{kind}-{hash:012x}", action.as_str().unwrap_or_default());
        }
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "_.:-".contains(c);
        if self.id.len() > 100 || !self.id.chars().all(is_allowed) {
            return Err("an id has up to 100 letters, digits and characters of _.:-".into());
        }
        Ok(self)
    }

    /// Returns whether the rule pauses this key or tenant, regardless of the rule's topic.
    pub fn pauses(&self, subject: &Subject) -> bool {
        self.action == Action::Pause && self.subject().as_ref() == Ok(subject)
    }

    pub(crate) fn to_engine(&self) -> Result<keylane::Rule, String> {
        let subject = match self.subject()? {
            Subject::Key(key) => keylane::Subject::key(key),
            Subject::Tenant(name) => keylane::Subject::tenant(name),
        };
        let limits = limits(self.rate, self.concurrency, self.weight);
        let effect = match (self.action, limits != Limits::default(), &self.until) {
            (Action::Pause, false, None) => Effect::Pause,
            (Action::Limit, true, None) => Effect::Limit(limits),
            (Action::Skip, false, Some(until)) => Effect::Skip(until.to_engine()?),
            (Action::DeadLetter, false, Some(until)) => Effect::DeadLetter(until.to_engine()?),
            (Action::Pause, ..) => Err("pause takes neither limits nor until")?,
            (Action::Limit, ..) => Err("limit needs rate, concurrency or weight, and no until")?,
            _ => Err("skip and dead_letter need until, and take no limits")?,
        };
        let mut rule = keylane::Rule::new(subject, effect);
        rule.as_of_ms = self.until.as_ref().and_then(Until::as_of_ms);
        match self.topic.as_deref() {
            Some(topic) if topic.is_empty() || !topic.bytes().all(|it| it.is_ascii_graphic()) => {
                Err(format!("{topic:?} is not the name of a topic"))
            }
            topic => Ok(topic.into_iter().fold(rule, keylane::Rule::in_topic)),
        }
    }

    /// Returns the names of the limits that the two rules set to different values.
    pub(crate) fn conflicts(&self, other: &Self) -> impl Iterator<Item = &'static str> {
        fn differ<T: PartialEq>(one: Option<T>, other: Option<T>) -> bool {
            one.zip(other).is_some_and(|(one, other)| one != other)
        }

        let all = [
            ("rate", differ(self.rate, other.rate)),
            ("concurrency", differ(self.concurrency, other.concurrency)),
            ("weight", differ(self.weight, other.weight)),
        ];
        all.into_iter().filter(|(_, differs)| *differs).map(|(name, _)| name)
    }

    pub fn subject(&self) -> Result<Subject, String> {
        match (&self.key, &self.key_hex, &self.tenant, &self.tenant_hex) {
            (Some(name), ..) | (_, _, Some(name), _) if is_stand_in(name) => Err(format!(
                "{name:?} is how an escaped, cut or hidden name is shown; use key_hex or tenant_hex"
            )),
            (Some(key), None, None, None) => Ok(Subject::Key(key.clone().into_bytes())),
            (None, Some(hex), None, None) => Ok(Subject::Key(from_hex(hex)?)),
            (None, None, Some(tenant), None) => Ok(Subject::Tenant(tenant.clone().into_bytes())),
            (None, None, None, Some(hex)) => Ok(Subject::Tenant(from_hex(hex)?)),
            _ => Err("a rule needs exactly one of key, key_hex, tenant and tenant_hex".into()),
        }
    }
}

/// Builds a tenant's limits. Those that are `None` are inherited.
pub(crate) fn limits(rate: Option<RateSpec>, calls: Option<usize>, weight: Option<u32>) -> Limits {
    let limits = rate.map(Rate::from).into_iter().fold(Limits::default(), Limits::rate);
    weight.into_iter().fold(calls.into_iter().fold(limits, Limits::concurrency), Limits::weight)
}

/// Returns whether `name` looks like the displayed form of an escaped, truncated or hidden name. A
/// rule with such a name would match no message.
pub fn is_stand_in(name: &str) -> bool {
    let is_byte = |rest: &str| rest.get(..2).is_some_and(|it| from_hex(it).is_ok());
    name.split(r"\x").skip(1).any(is_byte)
        || [r"\u{", "… ("].iter().any(|mark| name.contains(mark))
        || name.ends_with('…')
        || ["(hidden)", "(no key)"].contains(&name)
}

pub(crate) fn from_hex(text: &str) -> Result<Vec<u8>, String> {
    hex::decode(text)
        .map_err(|_| "key_hex and tenant_hex need two hexadecimal digits per byte".into())
}

pub(crate) fn to_hex(bytes: &[u8]) -> String {
    hex::encode(bytes)
}
