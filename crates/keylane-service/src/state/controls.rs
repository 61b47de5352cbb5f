//! Turns operators' requests into entries, and entries into what they put in force.
//!
//! | name | value |
//! | --- | --- |
//! | `rule/ID` | the rule |
//! | `limit/NAME` | an object with that limit, as `POST /limit` takes it |
//! | `pause/QUEUE`, `pause/*` | `true` |
//! | `hold/ID` | an object with `tenant_hex`, unless keys are hidden; the hold ends when it expires |

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use keylane::source::SourceError;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::entries::{CONTROL_BYTES_MAX, Entry};
use super::holds::Hold;
use super::link::Link;
use super::record::Record;
use super::{millis, now_ms};
use crate::rules::{Limit, Limits, RateSpec, Rule, from_hex};

/// The name of the pause of the whole group, in place of a queue's.
pub(crate) const ALL: &str = "*";
const REASON_BYTES_MAX: usize = 1_000;

/// The rate limits of the group as a whole.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct GroupLimits {
    pub(crate) total: Option<RateSpec>,
    /// Of each tenant.
    pub(crate) tenant: Option<RateSpec>,
}

#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) enum GroupLimit {
    #[serde(rename = "group_rate_limit")]
    Total(Option<RateSpec>),
    #[serde(rename = "group_tenant_rate_limit")]
    Tenant(Option<RateSpec>),
}

/// The body of `POST /limit`.
#[derive(Debug, Clone)]
pub(crate) enum LimitRequest {
    Member(Limit),
    Group(GroupLimit),
    /// Removes the stored limit of this name, so that the rules file or the settings apply again.
    Default(String),
}

impl LimitRequest {
    pub(crate) fn parse(body: Value) -> Result<Self, serde_json::Error> {
        let (name, value) = body.as_object().and_then(|all| all.iter().next()).unzip();
        match name {
            Some(name) if value.is_some_and(|it| it == "default") => {
                Self::parse(json!({ name: null })).map(|_| Self::Default(name.clone()))
            }
            Some(name) if name.starts_with("group_") => {
                serde_json::from_value(body).map(Self::Group)
            }
            _ => serde_json::from_value(body).map(Self::Member),
        }
    }
}

/// What a change may say besides its effect.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Note {
    reason: Option<String>,
    expires_in: Option<Duration>,
}

impl Note {
    /// Removes the fields `reason` and `expires_in` from a request.
    pub(crate) fn take(body: &mut Value) -> Result<Self, String> {
        let mut take = |name| body.as_object_mut()?.remove(name).filter(|it| !it.is_null());
        let reason = match take("reason") {
            None => None,
            Some(Value::String(text)) if text.len() <= REASON_BYTES_MAX => Some(text),
            Some(_) => Err(format!("a reason is a text of up to {REASON_BYTES_MAX} bytes"))?,
        };
        let duration = |seconds: Value| {
            let duration = seconds.as_f64().and_then(|it| Duration::try_from_secs_f64(it).ok());
            duration.filter(|it| !it.is_zero()).ok_or("expires_in is a positive number of seconds")
        };
        Ok(Self { reason, expires_in: take("expires_in").map(duration).transpose()? })
    }

    pub(crate) fn expiring(expires_in: Duration) -> Self {
        Self { reason: None, expires_in: Some(expires_in) }
    }
}

/// A change of one entry.
#[derive(Debug, Clone)]
pub(crate) struct Edit {
    name: String,
    /// `None` removes it.
    value: Option<Value>,
}

/// Why an edit is not stored.
#[derive(Debug)]
pub(crate) enum NotStored {
    Full,
    Unavailable(SourceError),
    /// It may still arrive.
    Unconfirmed(SourceError),
}

impl NotStored {
    /// The HTTP status.
    pub(crate) fn status(&self) -> u16 {
        match self {
            Self::Full => 409,
            Self::Unavailable(_) => 503,
            Self::Unconfirmed(_) => 504,
        }
    }

    /// The error code of the admin API.
    pub(crate) fn code(&self) -> &'static str {
        match self {
            Self::Full => "full",
            Self::Unavailable(_) => "state_topic",
            Self::Unconfirmed(_) => "timeout",
        }
    }
}

impl std::fmt::Display for NotStored {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Full => f.write_str("the state topic holds 512 KiB of rules; remove some first"),
            Self::Unavailable(why) | Self::Unconfirmed(why) => write!(f, "{why}"),
        }
    }
}

impl Edit {
    pub(crate) fn add_rule(rule: &Rule) -> Self {
        Self { name: format!("rule/{}", rule.id), value: Some(json!(rule)) }
    }

    pub(crate) fn remove_rule(id: &str) -> Self {
        Self { name: format!("rule/{id}"), value: None }
    }

    pub(crate) fn limit(request: &LimitRequest) -> Result<Self, String> {
        let value = match request {
            LimitRequest::Default(name) => {
                return Ok(Self { name: format!("limit/{name}"), value: None });
            }
            LimitRequest::Member(limit) => limit.check().map(|()| json!(limit))?,
            LimitRequest::Group(limit) => limit.check().map(|()| json!(limit))?,
        };
        let name = value.as_object().and_then(|all| all.keys().next()).expect("a limit has a name");
        Ok(Self { name: format!("limit/{name}"), value: Some(value) })
    }

    /// Takes a queue's name, or [`ALL`].
    pub(crate) fn pause(queue: &str, is_paused: bool) -> Self {
        Self { name: format!("pause/{queue}"), value: is_paused.then_some(true.into()) }
    }

    /// `None` releases the hold.
    pub(crate) fn hold(tenant_id: &str, value: Option<Value>) -> Self {
        Self { name: format!("hold/{tenant_id}"), value }
    }

    /// Whether it removes an entry that is not there.
    pub(crate) fn is_needless(&self, link: &Link) -> bool {
        self.value.is_none() && link.view().entries.get(&self.name, now_ms()).is_none()
    }

    pub(crate) fn to_record(&self, link: &Link, note: &Note) -> Record {
        let now_ms = now_ms();
        Record::Entry(Entry {
            name: self.name.clone(),
            at_ms: link.view().entries.next_time(&self.name, now_ms),
            by: crate::admin::host(),
            value: self.value.clone(),
            reason: note.reason.clone(),
            expires_ms: note.expires_in.map(|it| now_ms.saturating_add(millis(it))),
        })
    }

    /// Writes the entry, and waits until it has been read back.
    pub(crate) fn store(
        &self,
        link: &Link,
        note: &Note,
        timeout: Duration,
    ) -> Result<(), NotStored> {
        if let Some(problem) = link.problem() {
            return Err(NotStored::Unavailable(problem));
        }
        if let Some(value) = &self.value {
            let view = link.view();
            let others = view.entries.in_force(now_ms()).into_iter();
            let others = others.filter(|it| !it.is_hold() && it.name != self.name);
            if others.map(Entry::size).sum::<usize>() + value.to_string().len() > CONTROL_BYTES_MAX
            {
                return Err(NotStored::Full);
            }
        }
        link.store(&self.to_record(link, note), timeout).map_err(NotStored::Unconfirmed)
    }
}

impl GroupLimit {
    pub(crate) fn check(self) -> Result<(), String> {
        let (Self::Total(rate) | Self::Tenant(rate)) = self;
        if rate.is_some_and(|rate| rate.burst.is_some()) {
            return Err("a limit of the group takes no burst".to_owned());
        }
        rate.map_or(Ok(()), RateSpec::check)
    }
}

/// What the entries put in force, apart from holds.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Wanted {
    pub(crate) rules: Vec<Rule>,
    pub(crate) limits: Limits,
    pub(crate) group_limits: GroupLimits,
    /// Queues' names, or [`ALL`].
    pub(crate) paused: BTreeSet<String>,
    /// The entries that this release cannot apply, each with the reason.
    pub(crate) invalid: Vec<String>,
}

impl Wanted {
    pub(crate) fn of(entries: &[&Entry], configured: GroupLimits) -> Self {
        let mut wanted = Self { group_limits: configured, ..Self::default() };
        for entry in entries.iter().filter(|entry| !entry.is_hold()) {
            if let Err(why) = wanted.add(entry) {
                wanted.invalid.push(format!("{:?}: {why}", entry.name));
            }
        }
        wanted
    }

    fn add(&mut self, entry: &Entry) -> Result<(), String> {
        let value = entry.value.clone().unwrap_or_default();
        match entry.name.split_once('/') {
            Some(("rule", id)) => {
                let rule: Rule = serde_json::from_value(value).map_err(|it| it.to_string())?;
                let rule = Some(rule.checked()?).filter(|rule| rule.id == id);
                self.rules.push(rule.ok_or("the rule has another id")?);
            }
            Some(("limit", _)) => {
                let request = LimitRequest::parse(value).map_err(|it| it.to_string())?;
                Edit::limit(&request)?;
                match request {
                    LimitRequest::Member(limit) => self.limits.set(limit),
                    LimitRequest::Group(GroupLimit::Total(it)) => self.group_limits.total = it,
                    LimitRequest::Group(GroupLimit::Tenant(it)) => self.group_limits.tenant = it,
                    LimitRequest::Default(_) => {}
                }
            }
            Some(("pause", queue)) => _ = self.paused.insert(queue.to_owned()),
            _ => return Err("this release does not know its kind".to_owned()),
        }
        Ok(())
    }
}

/// The holds among the entries, by tenant id.
pub(crate) fn holds(entries: &[&Entry]) -> BTreeMap<String, Hold> {
    let hold = |entry: &&Entry| {
        let name = entry.value.as_ref()?["tenant_hex"].as_str().and_then(|it| from_hex(it).ok());
        let hold = Hold { until_ms: entry.expires_ms?, name: name.map(Into::into) };
        Some((entry.name.strip_prefix("hold/")?.to_owned(), hold))
    };
    entries.iter().filter_map(hold).collect()
}

/// The topic, and its `rules`, `limits` and `pauses`, as the admin API shows them.
pub(crate) fn describe(link: &Link) -> Value {
    let view = link.view();
    let (mut rules, mut limits, mut pauses) = (Vec::new(), Vec::new(), Vec::new());
    for entry in view.entries.in_force(now_ms()) {
        let value = entry.value.clone().unwrap_or_default();
        let (list, mut object) = match entry.name.split_once('/') {
            Some(("rule", _)) if value.is_object() => (&mut rules, value),
            Some(("limit", name)) => (&mut limits, json!({ "name": name, "value": value[name] })),
            Some(("pause", ALL)) => (&mut pauses, json!({ "queue": null })),
            Some(("pause", queue)) => (&mut pauses, json!({ "queue": queue })),
            _ => continue,
        };
        annotate(&mut object, entry);
        list.push(object);
    }
    let (name, ignored) = (&link.location().topic, &view.ignored);
    json!({ "name": name, "ignored": ignored, "rules": rules, "limits": limits, "pauses": pauses })
}

/// Adds where, when and why an entry was stored.
pub(crate) fn annotate(object: &mut Value, entry: &Entry) {
    object["durable"] = true.into();
    object["stored_in"] = "state_topic".into();
    object["changed_ms"] = entry.at_ms.into();
    object["changed_by"] = entry.by.clone().into();
    object["reason"] = entry.reason.clone().into();
    object["expires_ms"] = entry.expires_ms.into();
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state::view::{Arrival, View};

    #[test]
    fn the_sample_of_version_1_puts_its_controls_in_force() {
        let (mut view, now_ms) = (View::default(), 1_800_000_010_000);
        let sample = include_str!("../../tests/samples/state-topic-1.jsonl");
        for (offset, line) in (0..).zip(sample.lines()) {
            let record = Record::decode(line.as_bytes(), "hooks").map(|(record, _)| record);
            view.apply(record, Arrival { offset, size: line.len(), now_ms, is_fresh: false });
        }
        let entries = view.entries.in_force(now_ms);
        let wanted = Wanted::of(&entries, GroupLimits::default());
        assert_eq!(wanted.rules.iter().map(|it| &it.id).collect::<Vec<_>>(), ["slow", "acme"]);
        assert_eq!(json!(wanted.limits.all()[1])["rate_limit"]["burst"], 20);
        assert_eq!(wanted.group_limits.total.unwrap().per_second, 900.0);
        assert_eq!((wanted.paused, wanted.invalid), (["hooks/2".to_owned()].into(), vec![]));
        assert_eq!(holds(&entries)["00c0ffee00c0ffee"].name.as_deref(), Some(&b"acme"[..]));
    }
}
