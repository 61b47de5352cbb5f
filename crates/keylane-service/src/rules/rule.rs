//! A rule as the rules file and the admin API spell it.

use std::collections::HashMap;

use keylane::{Effect, Limits, Rate, Subject};
use serde::{Deserialize, Serialize};

use super::limits::RateSpec;
use super::until::Until;

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Rule {
    /// Empty until [`checked`](Self::checked) derives it.
    #[serde(default)]
    pub(crate) id: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    key_hex: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    tenant: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    tenant_hex: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    topic: Option<String>,
    action: Action,
    #[serde(skip_serializing_if = "Option::is_none")]
    rate: Option<RateSpec>,
    #[serde(skip_serializing_if = "Option::is_none")]
    concurrency: Option<usize>,
    #[serde(skip_serializing_if = "Option::is_none")]
    weight: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    until: Option<Until>,
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Action {
    Pause,
    Limit,
    Skip,
    #[serde(alias = "dead-letter")]
    DeadLetter,
}

impl Rule {
    /// Checks the fields, and derives a missing id from the action and the subject.
    pub(crate) fn checked(mut self) -> Result<Self, String> {
        self.to_engine()?;
        if self.id.is_empty() {
            let (kind, mut name) = self.subject()?;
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

    /// Checks that this consumer would accept the rule.
    pub(crate) fn check_on(&self, consumer: &keylane::Consumer) -> Result<(), String> {
        consumer.count_matches(&self.to_engine()?).map(drop).map_err(|error| error.to_string())
    }

    pub(crate) fn to_engine(&self) -> Result<keylane::Rule, String> {
        let subject = match self.subject()? {
            ("key", key) => Subject::key(key),
            (_, tenant) => Subject::tenant(tenant),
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
        let rule = keylane::Rule::new(subject, effect);
        match self.topic.as_deref() {
            Some(topic) if topic.is_empty() || !topic.bytes().all(|it| it.is_ascii_graphic()) => {
                Err(format!("{topic:?} is not the name of a topic"))
            }
            topic => Ok(topic.into_iter().fold(rule, keylane::Rule::in_topic)),
        }
    }

    /// Names the limits that both rules set, to different values.
    fn conflicts(&self, other: &Self) -> impl Iterator<Item = &'static str> {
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

    fn subject(&self) -> Result<(&'static str, Vec<u8>), String> {
        match (&self.key, &self.key_hex, &self.tenant, &self.tenant_hex) {
            (Some(name), ..) | (_, _, Some(name), _) if is_stand_in(name) => Err(format!(
                "{name:?} is how an escaped, cut or hidden name is shown; use key_hex or tenant_hex"
            )),
            (Some(key), None, None, None) => Ok(("key", key.clone().into_bytes())),
            (None, Some(hex), None, None) => Ok(("key", from_hex(hex)?)),
            (None, None, Some(tenant), None) => Ok(("tenant", tenant.clone().into_bytes())),
            (None, None, None, Some(hex)) => Ok(("tenant", from_hex(hex)?)),
            _ => Err("a rule needs exactly one of key, key_hex, tenant and tenant_hex".into()),
        }
    }
}

/// Describes the rules that contradict an earlier one or a limit, or probably have a wrong unit.
pub(super) fn warnings(rules: &[Rule], limits: super::Limits) -> Vec<String> {
    let mut warnings = Vec::new();
    let mut limiting: HashMap<_, Vec<&Rule>> = HashMap::new();
    for rule in rules {
        let id = &rule.id;
        if rule.until.as_ref().is_some_and(Until::is_in_seconds) {
            warnings.push(format!("rule {id} covers nothing: its timestamp_ms is in seconds"));
        }
        if rule.action != Action::Limit {
            continue;
        }
        let earlier = limiting.entry(rule.subject()).or_default();
        for other in &*earlier {
            let conflict = |name| format!("rule {id} overrides the {name} of rule {}", other.id);
            warnings.extend(rule.conflicts(other).map(conflict));
        }
        earlier.push(rule);
        if let (Some(own), Some(total)) = (rule.rate, limits.rate())
            && own.per_second > total.per_second
        {
            let total = total.per_second;
            warnings.push(format!("rule {id} allows more than the member's rate_limit of {total}"));
        }
        if let (Some(own), Some(total)) = (rule.concurrency, limits.concurrency())
            && own > total
        {
            warnings.push(format!(
                "rule {id} allows more than the member's concurrency_limit of {total}"
            ));
        }
    }
    warnings
}

/// Returns a tenant's limits, which inherit what is `None`.
pub(crate) fn limits(rate: Option<RateSpec>, calls: Option<usize>, weight: Option<u32>) -> Limits {
    let limits = rate.map(Rate::from).into_iter().fold(Limits::default(), Limits::rate);
    weight.into_iter().fold(calls.into_iter().fold(limits, Limits::concurrency), Limits::weight)
}

/// Returns whether this looks like the text that is shown in place of a name, which matches no message.
fn is_stand_in(name: &str) -> bool {
    let is_byte = |rest: &str| rest.get(..2).is_some_and(|it| from_hex(it).is_ok());
    name.split(r"\x").skip(1).any(is_byte)
        || [r"\u{", "… ("].iter().any(|mark| name.contains(mark))
        || name.ends_with('…')
        || ["(hidden)", "(no key)"].contains(&name)
}

pub(crate) fn from_hex(hex: &str) -> Result<Vec<u8>, String> {
    let digit = |byte: u8| u8::try_from(char::from(byte).to_digit(16)?).ok();
    let byte = |pair: &[u8]| Some(digit(pair[0])? << 4 | digit(*pair.get(1)?)?);
    let bytes: Option<_> = hex.as_bytes().chunks(2).map(byte).collect();
    bytes.ok_or_else(|| "key_hex and tenant_hex need two hexadecimal digits per byte".into())
}
