//! The operator's commands. On every transport, a command consists of a route and a JSON body.

use std::collections::HashSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::{Value, from_value, json};

use super::{LimitChange, Refusal, Rule, Search, from_hex, to_hex};

const REASON_BYTES_MAX: usize = 1_000;

#[derive(Debug, Clone)]
pub enum Command {
    /// Adds a rule, replacing any rule with the same id.
    AddRule(Rule, Note),
    RemoveRule(String, Note),
    Limit(LimitChange, Note),
    /// Pauses a partition, or everything if `None`.
    Pause(Option<String>, Note),
    Resume(Option<String>, Note),
    /// Releases a tenant's hold, or all holds if `None`.
    Release(Option<Vec<u8>>),
    /// Clears the problem `state_lost`, which reports that retention has deleted the group's stored
    /// rules.
    Acknowledge,
    /// Lifts the dead-letter budget for the messages that a member's partitions contain now.
    LiftBudget,
    Unblock(Unblock),
    Seek(Seek),
    /// The dry run of `AddRule`.
    CheckRule(Rule),
    Blocked(Search),
    /// Lists the group's partitions, except the given ones, which are known to have an owner.
    Unowned(HashSet<String>),
}

/// The reason and expiry that the state topic stores with a change.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Note {
    pub reason: Option<String>,
    pub expires_in: Option<Duration>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Unblock {
    pub queue: String,
    pub offset: u64,
    pub action: Unblocking,
}

/// A serializable equivalent of [`keylane::Action`].
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Unblocking {
    Retry,
    Skip,
    #[serde(alias = "dead-letter")]
    DeadLetter,
    SkipAll,
    DeadLetterAll,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Seek {
    pub queue: String,
    pub to: SeekTarget,
    #[serde(default)]
    pub dry_run: bool,
    /// Whether to reject a seek that would move forward. The default
    /// [depends on the target](SeekTarget::forbids_skipping).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub no_skip: Option<bool>,
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SeekTarget {
    Earliest,
    Latest,
    Offset(u64),
    TimestampMs(i64),
}

impl SeekTarget {
    /// Returns whether a move forward is rejected, given the operator's choice. A time is usually
    /// meant to replay, but lies ahead of a key that has been stuck for longer.
    pub fn forbids_skipping(self, no_skip: Option<bool>) -> bool {
        no_skip.unwrap_or(matches!(self, Self::TimestampMs(_)))
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Scope {
    queue: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Id {
    id: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ReleaseBody {
    tenant: Option<String>,
    tenant_hex: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Owned {
    owned: HashSet<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Nothing {}

impl Command {
    /// The routes whose changes are persisted, and which accept a [`Note`].
    pub(crate) const STORED: [&str; 5] = ["rules/add", "rules/remove", "limit", "pause", "resume"];
    /// The other routes that accept a POST body.
    pub(crate) const POSTED: [&str; 7] =
        ["release", "acknowledge", "lift-budget", "unblock", "seek", "rules/check", "unowned"];

    /// Parses a command from its route and body.
    pub fn parse(route: &str, mut body: Value) -> Result<Self, Refusal> {
        let note = Self::STORED.contains(&route).then(|| Note::take(&mut body));
        let note = note.transpose().map_err(Refusal::invalid)?.unwrap_or_default();
        let command = match route {
            "rules/add" => from_value(body).map(|rule| Self::AddRule(rule, note)),
            "rules/remove" => from_value(body).map(|Id { id }| Self::RemoveRule(id, note)),
            "limit" => LimitChange::parse(body).map(|limit| Self::Limit(limit, note)),
            "pause" => from_value(body).map(|Scope { queue }| Self::Pause(queue, note)),
            "resume" => from_value(body).map(|Scope { queue }| Self::Resume(queue, note)),
            "release" => Ok(Self::Release(
                from_value::<ReleaseBody>(body).map_err(Refusal::invalid)?.tenant()?,
            )),
            "acknowledge" => from_value(body).map(|Nothing {}| Self::Acknowledge),
            "lift-budget" => from_value(body).map(|Nothing {}| Self::LiftBudget),
            "unblock" => from_value(body).map(Self::Unblock),
            "seek" => from_value(body).map(Self::Seek),
            "rules/check" => from_value(body).map(Self::CheckRule),
            "blocked" => from_value(body).map(Self::Blocked),
            "unowned" => from_value(body).map(|Owned { owned }| Self::Unowned(owned)),
            _ => return Err(Refusal::invalid(format!("{route:?} is not a command"))),
        };
        command.map_err(Refusal::invalid)
    }

    /// Returns the route and the body.
    pub fn encode(&self) -> (&'static str, Value) {
        let (route, mut body) = match self {
            Self::AddRule(rule, _) => ("rules/add", json!(rule)),
            Self::RemoveRule(id, _) => ("rules/remove", json!({ "id": id })),
            Self::Limit(limit, _) => {
                ("limit", limit.stored().unwrap_or_else(|| json!({ limit.name(): "default" })))
            }
            Self::Pause(queue, _) => ("pause", json!({ "queue": queue })),
            Self::Resume(queue, _) => ("resume", json!({ "queue": queue })),
            Self::Release(Some(tenant)) => ("release", json!({ "tenant_hex": to_hex(tenant) })),
            Self::Release(None) => ("release", json!({})),
            Self::Acknowledge => ("acknowledge", json!({})),
            Self::LiftBudget => ("lift-budget", json!({})),
            Self::Unblock(unblock) => ("unblock", json!(unblock)),
            Self::Seek(seek) => ("seek", json!(seek)),
            Self::CheckRule(rule) => ("rules/check", json!(rule)),
            Self::Blocked(search) => ("blocked", json!(search)),
            Self::Unowned(owned) => ("unowned", json!({ "owned": owned })),
        };
        if let (Some(note), Some(fields)) = (self.note(), body.as_object_mut()) {
            fields.extend(note.reason.clone().map(|text| ("reason".into(), text.into())));
            fields.extend(note.expires_in.map(|it| ("expires_in".into(), it.as_secs_f64().into())));
        }
        (route, body)
    }

    pub(crate) fn note(&self) -> Option<&Note> {
        match self {
            Self::AddRule(_, note)
            | Self::RemoveRule(_, note)
            | Self::Limit(_, note)
            | Self::Pause(_, note)
            | Self::Resume(_, note) => Some(note),
            _ => None,
        }
    }

    pub(crate) fn is_change(&self) -> bool {
        match self {
            Self::CheckRule(_) | Self::Blocked(_) | Self::Unowned(_) => false,
            Self::Seek(seek) => !seek.dry_run,
            _ => true,
        }
    }
}

impl Note {
    /// Removes the fields `reason` and `expires_in` from a body.
    fn take(body: &mut Value) -> Result<Self, &'static str> {
        let mut take = |name| body.as_object_mut()?.remove(name).filter(|it| !it.is_null());
        let reason =
            take("reason").map(from_value).transpose().map_err(|_| "a reason is a text")?;
        let duration = |value: Value| {
            let seconds = value.as_f64().and_then(|it| Duration::try_from_secs_f64(it).ok());
            let duration = seconds.or_else(|| keylane_source::duration::parse(value.as_str()?));
            let expected =
                r#"expires_in is a positive number of seconds, or a duration such as "2h""#;
            duration.filter(|it| !it.is_zero()).ok_or(expected)
        };
        Ok(Self { reason, expires_in: take("expires_in").map(duration).transpose()? })
    }

    pub(super) fn check(&self) -> Result<(), String> {
        match &self.reason {
            Some(text) if text.len() > REASON_BYTES_MAX => {
                Err(format!("a reason is a text of up to {REASON_BYTES_MAX} bytes"))
            }
            _ => Ok(()),
        }
    }
}

impl ReleaseBody {
    fn tenant(self) -> Result<Option<Vec<u8>>, Refusal> {
        match (self.tenant, self.tenant_hex) {
            (name, None) => Ok(name.map(String::into_bytes)),
            (None, Some(hex)) => from_hex(&hex).map(Some).map_err(Refusal::invalid),
            (Some(_), Some(_)) => Err(Refusal::invalid("give tenant or tenant_hex, not both")),
        }
    }
}

impl From<Unblocking> for keylane::Action {
    fn from(action: Unblocking) -> Self {
        match action {
            Unblocking::Retry => Self::Retry,
            Unblocking::Skip => Self::Skip,
            Unblocking::DeadLetter => Self::DeadLetter,
            Unblocking::SkipAll => Self::SkipAll,
            Unblocking::DeadLetterAll => Self::DeadLetterAll,
        }
    }
}
