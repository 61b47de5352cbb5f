//! Converts operators' requests into state topic entries, and entries into the rules, limits,
//! pauses and holds to apply.
//!
//! | name | value |
//! | --- | --- |
//! | `rule/ID` | the rule |
//! | `limit/NAME` | an object with that limit, as `POST /limit` takes it |
//! | `pause/QUEUE`, `pause/*` | `true` |
//! | `hold/ID` | an object with `tenant_hex`, unless keys are hidden; the hold ends when it expires |
//! | `notice/lost` | `true`, from the loss of the group's records until an operator acknowledges it |

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::entries::{CONTROL_BYTES_MAX, Entry, LOST};
use super::holds::Hold;
use super::link::Link;
use super::record::Record;
use super::{host, millis, now_ms};
use crate::protocol::{
    GroupLimit, LimitChange, Note, RateSpec, Refusal, Rule, RuleStatus, Stamp, StoredLimit,
    StoredPause, TopicStatus, from_hex,
};
use crate::rules::Limits;

/// The queue name that stands for the whole group in a pause entry.
pub(crate) const ALL: &str = "*";

/// The rate limits of the group as a whole.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct GroupLimits {
    pub(crate) total: Option<RateSpec>,
    /// The rate limit for each tenant.
    pub(crate) tenant: Option<RateSpec>,
}

/// The stored value of a `hold/ID` entry.
#[derive(Serialize, Deserialize)]
pub(crate) struct HoldEntry {
    pub(crate) tenant_hex: Option<String>,
}

/// A change of one entry.
#[derive(Debug, Clone)]
pub(crate) struct Edit {
    name: String,
    /// The new value, or `None` to remove the entry.
    value: Option<Value>,
}

impl Edit {
    pub(crate) fn add_rule(rule: &Rule) -> Self {
        Self { name: format!("rule/{}", rule.id), value: Some(json!(rule)) }
    }

    pub(crate) fn remove_rule(id: &str) -> Self {
        Self { name: format!("rule/{id}"), value: None }
    }

    pub(crate) fn limit(change: LimitChange) -> Self {
        Self { name: format!("limit/{}", change.name()), value: change.stored() }
    }

    pub(crate) fn acknowledge() -> Self {
        Self { name: LOST.to_owned(), value: None }
    }

    /// Pauses or resumes the named queue, or the whole group if `queue` is [`ALL`].
    pub(crate) fn pause(queue: &str, is_paused: bool) -> Self {
        Self { name: format!("pause/{queue}"), value: is_paused.then_some(true.into()) }
    }

    /// Holds a tenant, or releases its hold if `held` is `None`.
    pub(crate) fn hold(tenant_id: &str, held: Option<HoldEntry>) -> Self {
        Self { name: format!("hold/{tenant_id}"), value: held.map(|it| json!(it)) }
    }

    /// Whether this edit would remove an entry that does not exist.
    pub(crate) fn is_needless(&self, link: &Link) -> bool {
        self.value.is_none() && link.view().entries.get(&self.name, now_ms()).is_none()
    }

    pub(crate) fn to_record(&self, link: &Link, note: &Note) -> Record {
        let now_ms = now_ms();
        Record::Entry(Entry {
            name: self.name.clone(),
            at_ms: link.view().entries.next_time(&self.name, now_ms),
            by: host(),
            value: self.value.clone(),
            reason: note.reason.clone(),
            expires_ms: note.expires_in.map(|it| now_ms.saturating_add(millis(it))),
            lasts_ms: note.expires_in.map(millis),
            ends_ms: None,
        })
    }

    /// Writes the entry, and waits until it has been read back.
    pub(crate) fn store(&self, link: &Link, note: &Note, timeout: Duration) -> Result<(), Refusal> {
        if let Some(problem) = link.problem() {
            return Err(Refusal::new(503, "state_topic", problem));
        }
        if let Some(value) = &self.value {
            let view = link.view();
            let others = view.entries.in_force(now_ms()).into_iter();
            let others = others.filter(|it| !it.is_hold() && it.name != self.name);
            if others.map(Entry::size).sum::<usize>() + value.to_string().len() > CONTROL_BYTES_MAX
            {
                let text = "the state topic holds 512 KiB of rules; remove some first";
                return Err(Refusal::new(409, "full", text));
            }
        }
        link.store(&self.to_record(link, note), timeout)
            .map_err(|it| Refusal::new(504, "timeout", it))
    }
}

/// The rules, limits and pauses that the entries specify. Holds are handled separately.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Wanted {
    pub(crate) rules: Vec<Rule>,
    pub(crate) limits: Limits,
    pub(crate) group_limits: GroupLimits,
    /// The names of the paused queues; [`ALL`] pauses the whole group.
    pub(crate) paused: BTreeSet<String>,
    /// The entries that this release cannot apply, each with the reason.
    pub(crate) invalid: Vec<String>,
    pub(crate) is_lost: bool,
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
                let request = LimitChange::parse(value).map_err(|it| it.to_string())?;
                request.check()?;
                match request {
                    LimitChange::Member(limit) => self.limits.set(limit),
                    LimitChange::Group(GroupLimit::Total(it)) => self.group_limits.total = it,
                    LimitChange::Group(GroupLimit::Tenant(it)) => self.group_limits.tenant = it,
                    LimitChange::MemberDefault(_) | LimitChange::GroupDefault(_) => {}
                }
            }
            Some(("pause", queue)) => _ = self.paused.insert(queue.to_owned()),
            _ if entry.name == LOST => self.is_lost = true,
            _ => return Err("this release does not know its kind".to_owned()),
        }
        Ok(())
    }
}

/// Returns the holds among the entries, by tenant id.
pub(crate) fn holds(entries: &[&Entry]) -> BTreeMap<String, Hold> {
    let hold = |entry: &&Entry| {
        let name = HoldEntry::deserialize(entry.value.as_ref()?)
            .ok()?
            .tenant_hex
            .and_then(|it| from_hex(&it).ok());
        let hold = Hold { until_ms: entry.end_ms()?, name: name.map(Into::into) };
        Some((entry.name.strip_prefix("hold/")?.to_owned(), hold))
    };
    entries.iter().filter_map(hold).collect()
}

/// Returns the status of the state topic, including its rules, limits and pauses.
pub(crate) fn describe(link: &Link) -> TopicStatus {
    let mut topic = TopicStatus {
        name: link.location().topic.clone(),
        available: link.problem().is_none(),
        ..TopicStatus::default()
    };
    let view = link.view();
    topic.ignored =
        view.ignored.iter().map(|(why, count)| (why.name().to_owned(), *count)).collect();
    for entry in view.entries.in_force(now_ms()) {
        let (stamp, durable) = (Some(stamp(entry)), true);
        match entry.name.split_once('/') {
            Some(("rule", id)) => topic.rules.push(RuleStatus {
                id: id.to_owned(),
                durable,
                stamp,
                ..RuleStatus::of(&entry.value)
            }),
            Some(("limit", name)) => {
                let value =
                    entry.value.as_ref().and_then(|it| Option::deserialize(it.get(name)?).ok()?);
                topic.limits.push(StoredLimit {
                    name: name.to_owned(),
                    value,
                    durable,
                    stamp,
                    ..Default::default()
                });
            }
            Some(("pause", queue)) => {
                let queue = (queue != ALL).then(|| queue.to_owned());
                topic.pauses.push(StoredPause { queue, durable, stamp, ..Default::default() });
            }
            _ => topic.is_lost |= entry.name == LOST,
        }
    }
    topic
}

fn stamp(entry: &Entry) -> Stamp {
    Stamp {
        stored_in: "state_topic".to_owned(),
        changed_ms: entry.at_ms,
        changed_by: entry.by.clone(),
        reason: entry.reason.clone(),
        expires_ms: entry.end_ms(),
    }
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
