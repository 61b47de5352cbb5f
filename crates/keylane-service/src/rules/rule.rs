//! A rule as the rules file and the admin API spell it.

use std::collections::BTreeMap;

use keylane::{Effect, Limits, Offset, Position, QueueId, Rate, Subject};
use serde::{Deserialize, Serialize};

use super::limits::RateSpec;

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
    DeadLetter,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Until {
    TimestampMs(i64),
    Offsets(BTreeMap<String, u64>),
}

impl Rule {
    /// Checks the fields, and derives a missing id from the action and the subject.
    pub(crate) fn checked(mut self) -> Result<Self, String> {
        self.to_engine()?;
        if self.id.is_empty() {
            let ((kind, name), action) = (self.subject()?, serde_json::json!(self.action));
            let hash = xxhash_rust::xxh3::xxh3_64(&name) >> 16;
            self.id = format!("{}-{kind}-{hash:012x}", action.as_str().unwrap_or_default());
        }
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "_.:-".contains(c);
        if self.id.len() > 100 || !self.id.chars().all(is_allowed) {
            return Err("an id has up to 100 letters, digits and characters of _.:-".into());
        }
        Ok(self)
    }

    pub(super) fn to_engine(&self) -> Result<keylane::Rule, String> {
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
        Ok(keylane::Rule::new(subject, effect))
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

impl Until {
    fn to_engine(&self) -> Result<keylane::Until, String> {
        let offsets = match self {
            Self::TimestampMs(timestamp) => return Ok(keylane::Until::TimestampMs(*timestamp)),
            Self::Offsets(offsets) => offsets,
        };
        let mut ends = Vec::new();
        for (name, offset) in offsets {
            let end = Position::from(Offset::new(*offset).ok_or("an offset is too large")?);
            let parts =
                name.rsplit_once('/').and_then(|(topic, it)| Some((topic, it.parse().ok()?)));
            let (topic, index) = parts.ok_or_else(|| format!("{name:?} is not topic/partition"))?;
            ends.push((QueueId::new(topic, index), end));
            // RocketMQ's queues are topic@broker/index, and a topic of the log may contain an @.
            let on_broker = |(topic, broker)| (QueueId::on_broker(topic, broker, index), end);
            ends.extend(topic.split_once('@').map(on_broker));
        }
        Ok(keylane::Until::Offsets(ends))
    }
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
