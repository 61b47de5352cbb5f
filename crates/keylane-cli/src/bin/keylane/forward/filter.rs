//! Decides which messages are skipped instead of sent.

mod advice;
mod drift;
mod trial;

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use keylane_service::{Error, Message, Outcome, SchemaRegistry, Settings};
use parking_lot::RwLock;
use serde_json::value::RawValue;

use super::meters::FilterMeter;
use super::misses::topic_of;
use super::routes::peek;
use advice::FilterStats;

const SYNTAX: &str = "expected header:NAME=VALUE or field:POINTER=VALUE, or the same with !=";

pub(super) struct Filter {
    /// The conditions, by subject. Headers sort first, so a payload is parsed only if the header
    /// conditions pass.
    conditions: BTreeMap<Subject, Condition>,
    skips_tombstones: bool,
    registry: Option<SchemaRegistry>,
    meter: FilterMeter,
    filtered: Arc<AtomicU64>,
    /// Statistics on what the conditions have matched. They are kept per topic, because topics
    /// differ in their headers and formats.
    evidence: RwLock<BTreeMap<&'static str, Arc<FilterStats>>>,
    is_rare: bool,
}

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Subject {
    Header(String),
    /// The segments of a JSON pointer, and its text.
    Field(Vec<String>, String),
}

impl Subject {
    fn field(pointer: String) -> Self {
        let unescape = |segment: &str| segment.replace("~1", "/").replace("~0", "~");
        Self::Field(pointer.split('/').skip(1).map(unescape).collect(), pointer)
    }

    fn is_field(&self) -> bool {
        matches!(self, Self::Field(..))
    }

    /// Returns the subject of the same kind that has this header name or pointer.
    fn renamed(&self, name: &str) -> Self {
        if self.is_field() { Self::field(name.to_owned()) } else { Self::Header(name.to_owned()) }
    }

    /// Returns whether a condition on this subject applies to the message. A tombstone has no
    /// fields, but must reach a receiver that stores the entity, so it passes all conditions on them.
    fn applies_to(&self, message: &Message) -> bool {
        !self.is_field() || message.payload().is_some()
    }
}

#[derive(Default)]
struct Condition {
    /// The accepted values. If this is empty, every value passes, and so does a missing one.
    one_of: Vec<String>,
    none_of: Vec<String>,
}

impl Condition {
    fn accepts(&self, value: Option<&[u8]>) -> bool {
        let is_in = |all: &[String]| all.iter().any(|it| Some(it.as_bytes()) == value);
        !is_in(&self.none_of) && (self.one_of.is_empty() || is_in(&self.one_of))
    }
}

/// The error for a condition on a field when the payload is not JSON.
struct NotJson;

impl Filter {
    pub(super) fn new(
        settings: &mut Settings,
        registry: Option<SchemaRegistry>,
    ) -> Result<Self, Error> {
        let mut conditions = BTreeMap::<_, Condition>::new();
        for text in settings.take::<Vec<String>>("filter")?.unwrap_or_default() {
            let parsed = parse(&text).ok_or_else(|| settings.invalid("filter", SYNTAX));
            let (subject, is_negated, value) = parsed?;
            let condition = conditions.entry(subject).or_default();
            let values = if is_negated { &mut condition.none_of } else { &mut condition.one_of };
            values.push(value.to_owned());
        }
        let skips_tombstones = settings.take("skip_tombstones")?.unwrap_or(false);
        Ok(Self {
            conditions,
            skips_tombstones,
            registry,
            meter: FilterMeter::default(),
            filtered: Arc::default(),
            evidence: RwLock::default(),
            is_rare: peek(settings, "rare_selectors")? == Some(true),
        })
    }

    /// Returns whether the message should be sent. Fails if a condition needs a field and the
    /// payload cannot be parsed.
    pub(super) fn passes(&self, message: &Message) -> Result<bool, String> {
        if self.skips_tombstones && message.payload().is_none() {
            return Ok(false);
        }
        if self.conditions.is_empty() {
            return Ok(true);
        }
        let evidence = self.evidence_of(topic_of(message));
        let mut passes = true;
        for (index, (subject, condition)) in self.conditions.iter().enumerate() {
            if !subject.applies_to(message) {
                continue;
            }
            let value = self.value(subject, message)?;
            let value = value.as_deref();
            let names = || self.names(subject, message);
            let is_accepted = condition.accepts(value);
            evidence.record_value(index, value, names);
            if !condition.one_of.is_empty() {
                let drift = evidence.drift(index);
                match value {
                    _ if is_accepted => drift.record_match(message),
                    Some(value) => drift.record_other_value(message, value),
                    None => drift.record_absence(message, names),
                }
            }
            if !is_accepted {
                passes = false;
                break;
            }
        }
        // Do not count a tombstone that passes as a match, because tombstones pass every condition
        // on a field, even a mistyped condition.
        if message.payload().is_some() || !passes {
            evidence.record_result(passes);
        }
        Ok(passes)
    }

    /// Like [`passes`](Self::passes), without counting the message. Returns `None` if that fails.
    pub(super) fn would_pass(&self, message: &Message) -> Option<bool> {
        if self.skips_tombstones && message.payload().is_none() {
            return Some(false);
        }
        for (subject, condition) in &self.conditions {
            if subject.applies_to(message)
                && !condition.accepts(self.value(subject, message).ok()?.as_deref())
            {
                return Some(false);
            }
        }
        Some(true)
    }

    fn value<'a>(
        &self,
        subject: &Subject,
        message: &'a Message,
    ) -> Result<Option<Cow<'a, [u8]>>, String> {
        let payload = message.payload().unwrap_or_default();
        match (subject, &self.registry) {
            (Subject::Header(name), _) => Ok(message.headers().get(name).flatten().map(Cow::from)),
            (Subject::Field(_, pointer), Some(registry)) => {
                registry.field(message, pointer).map_err(|it| it.to_string())
            }
            (Subject::Field(segments, _), None) => {
                field(payload, segments).map_err(|NotJson| why_not_json(payload).to_owned())
            }
        }
    }

    /// Returns the shared counter of messages that the filter has skipped.
    pub(super) fn filtered(&self) -> Arc<AtomicU64> {
        Arc::clone(&self.filtered)
    }

    /// Counts a filtered message and returns its outcome. The outcome is `Skip` and not `Done`,
    /// because a success would close the circuit breaker.
    pub(super) fn skip(&self) -> Outcome {
        self.meter.count();
        self.filtered.fetch_add(1, Ordering::Relaxed);
        Outcome::Skip(String::new())
    }
}

/// Returns the subject, whether the operator is `!=`, and the value.
fn parse(text: &str) -> Option<(Subject, bool, &str)> {
    let (left, value) = text.split_once('=')?;
    let subject = left.strip_suffix('!').unwrap_or(left);
    let is_negated = subject.len() < left.len();
    // Reject `a == b` and `a = b`, which would silently match nothing and skip the whole topic.
    if value.starts_with('=') || subject.ends_with(' ') {
        return None;
    }
    let subject = match subject.split_once(':')? {
        (_, "") => return None,
        ("header", name) => Subject::Header(name.to_owned()),
        ("field", pointer) if pointer.starts_with('/') => Subject::field(pointer.to_owned()),
        ("field", name) => Subject::field(format!("/{}", escape(name))),
        _ => return None,
    };
    Some((subject, is_negated, value))
}

/// Turns a member's name into a segment of a JSON pointer.
fn escape(name: &str) -> String {
    name.replace('~', "~0").replace('/', "~1")
}

fn why_not_json(payload: &[u8]) -> &'static str {
    match payload {
        [0, _, _, _, _, ..] => {
            "the payload seems to be in Confluent's wire format; set schema_registry.url"
        }
        _ => "the payload is not JSON",
    }
}

/// Returns the value at `pointer`, in the same form as the setting `key_field`: a string's content,
/// or the JSON text of any other value. Returns `None` if the field is missing or `null`.
fn field<'a>(payload: &'a [u8], pointer: &[String]) -> Result<Option<Cow<'a, [u8]>>, NotJson> {
    let payload = payload.strip_prefix("\u{feff}".as_bytes()).unwrap_or(payload);
    let mut json: &RawValue = serde_json::from_slice(payload).map_err(|_| NotJson)?;
    for segment in pointer {
        let Some(child) = child(json.get(), segment) else { return Ok(None) };
        json = child;
    }
    Ok(match json.get() {
        "null" => None,
        text if text.starts_with('"') => {
            Some(serde_json::from_str::<String>(text).map_err(|_| NotJson)?.into_bytes().into())
        }
        text => Some(text.as_bytes().into()),
    })
}

fn child<'a>(json: &'a str, segment: &str) -> Option<&'a RawValue> {
    if json.starts_with('[') {
        let items: Vec<&RawValue> = serde_json::from_str(json).ok()?;
        return items.get(segment.parse::<usize>().ok()?).copied();
    }
    serde_json::from_str::<BTreeMap<String, &RawValue>>(json).ok()?.remove(segment)
}

#[cfg(test)]
mod tests {
    use keylane_source::{Offset, QueueId};

    use super::*;

    fn passes(conditions: &str, payload: &'static str) -> Result<bool, String> {
        let filter =
            Filter::new(&mut Settings::new().set("filter", conditions, "test"), None).unwrap();
        let message = Message::new(QueueId::new("t", 0), Offset::ZERO).with_payload(payload);
        filter.passes(&message.with_headers([("type", Some("a=b"))].into_iter().collect()))
    }

    #[test]
    fn values_of_one_subject_are_alternatives_and_all_subjects_must_pass() {
        let json = r#" {"n": 1.50, "a/b": [{"s": "\u00e9"}], "nothing": null}"#;
        for (conditions, expected) in [
            ("header:type=x,header:type=a=b", true),
            ("header:type=a=b,field:n=1.5", false),
            ("field:n=1.50,field:/a~1b/0/s=é", true),
            ("field:/n/0=1", false),
            ("field:nothing=null", false),
            ("field:absent!=x,header:absent!=", true),
            ("header:type!=x,header:type!=a=b", false),
        ] {
            assert_eq!(passes(conditions, json), Ok(expected), "{conditions}");
        }
        assert_eq!(passes("field:n=1", "{"), Err("the payload is not JSON".to_owned()));
        assert_eq!(passes("field:n=1,header:type=x", "{"), Ok(false));
    }

    #[test]
    fn a_mistyped_condition_is_an_error() {
        for text in ["type=a", "header:type", "header:=a", "key:a=b", "field:a==b", "field:a = b"] {
            assert_eq!(parse(text), None, "{text}");
        }
    }
}
