//! Explains a filter that matches nothing, or nothing any more. It never shows a message's values.

use std::sync::Arc;

use keylane_service::Message;
use serde_json::Value;

use super::drift::Drift;
use super::{Condition, Filter, Subject, escape};
use crate::forward::misses::{Level, Mismatch, Misses};

const FIX: &str = "correct the filter";
const FIX_UNLESS_RARE: &str = "correct the filter, unless such messages are rare";
const LITERAL: &str =
    "values are literal, so omit quotes and repeat the condition for each alternative";
pub(super) const FIX_OR_DECLARE: &str =
    "correct the filter; if such messages are rare, set rare_selectors to true";

/// Longer pointers are not listed. Each repeats the names above it, so their total size could
/// otherwise be quadratic in the size of the message.
const POINTER_BYTES_MAX: usize = 200;

/// Statistics on how the filter has matched the messages of one topic.
pub(super) struct FilterStats {
    passed: Misses,
    /// The statistics of each condition, in the order of the filter's conditions.
    subjects: Vec<Seen>,
}

struct Seen {
    present: Misses,
    drift: Drift,
    /// The match statistics of each value that the condition lists. Here a miss is a message whose
    /// value differs from the listed value only in case or surrounding whitespace.
    spellings: Vec<(String, Misses)>,
}

impl FilterStats {
    /// Records a message's value for the condition at `index`.
    pub(super) fn record_value(
        &self,
        index: usize,
        value: Option<&[u8]>,
        names: impl FnOnce() -> Vec<Vec<u8>>,
    ) {
        let Seen { present, spellings, .. } = &self.subjects[index];
        present.record(value.is_some(), names);
        let Some(value) = value.and_then(|it| str::from_utf8(it).ok()) else { return };
        let exact = spellings.iter().find(|it| it.0 == value);
        let similar = exact.or_else(|| spellings.iter().find(|it| folded(&it.0).eq(folded(value))));
        if let Some((_, misses)) = similar {
            misses.record(exact.is_some(), Vec::new);
        }
    }

    pub(super) fn drift(&self, index: usize) -> &Drift {
        &self.subjects[index].drift
    }

    /// Records whether a message passed the whole filter.
    pub(super) fn record_result(&self, has_passed: bool) {
        self.passed.record(has_passed, Vec::new);
    }
}

fn folded(text: &str) -> impl Iterator<Item = char> {
    text.trim().chars().flat_map(char::to_lowercase)
}

pub(super) fn is_list(value: &str) -> bool {
    value.contains([',', '"', '\'', '|', '*'])
}

impl Subject {
    pub(super) fn describe(&self) -> (&'static str, &str) {
        match self {
            Self::Header(name) => ("header", name),
            Self::Field(_, pointer) => ("field", pointer),
        }
    }
}

impl Filter {
    pub(super) fn evidence_of(&self, topic: &'static str) -> Arc<FilterStats> {
        if let Some(evidence) = self.evidence.read().get(topic) {
            return Arc::clone(evidence);
        }
        let seen = |condition: &Condition| {
            let values = condition.one_of.iter().chain(&condition.none_of);
            let spellings = values.map(|it| (it.clone(), Misses::default())).collect();
            Seen { present: Misses::default(), drift: Drift::default(), spellings }
        };
        let subjects = self.conditions.values().map(seen).collect();
        let evidence = Arc::new(FilterStats { passed: Misses::default(), subjects });
        Arc::clone(self.evidence.write().entry(topic).or_insert(evidence))
    }

    /// Returns the conditions that have matched none of a topic's messages, after at least `min`
    /// messages, and those that have stopped matching.
    pub(in crate::forward) fn mismatches(&self, min: u64) -> Vec<Mismatch> {
        let topics: Vec<_> = self.evidence.read().keys().copied().collect();
        topics.into_iter().flat_map(|topic| self.mismatches_of(topic, min)).collect()
    }

    fn mismatches_of(&self, topic: &'static str, min: u64) -> Vec<Mismatch> {
        let evidence = self.evidence_of(topic);
        let skipped = evidence.passed.at_least(min);
        // If no message has passed the filter, report every condition that may be the cause, even
        // if only a few messages have failed that condition.
        let min = if skipped.is_some() { 1 } else { min };
        let unless_rare = |level, fix| {
            if self.is_rare { (Level::Expected, FIX_UNLESS_RARE) } else { (level, fix) }
        };
        let effect = skipped.map(|count| format!("the filter has passed none of {count} messages"));
        let mismatch = |subject, cause: Option<String>, (level, fix), has_skipped: bool| {
            let parts = Vec::from_iter(effect.clone().into_iter().chain(cause));
            let replay = (has_skipped || skipped.is_some()).then_some(topic);
            Mismatch {
                subject,
                what: format!("{topic}: {}", parts.join("; ")),
                logged: None,
                fix,
                level,
                replay,
            }
        };
        let mut found = Vec::new();
        for ((subject, condition), seen) in self.conditions.iter().zip(&evidence.subjects) {
            let (kind, name) = subject.describe();
            let is_required = !condition.one_of.is_empty();
            let misspelled = seen.spellings.iter().find(|it| it.1.at_least(min).is_some());
            let (cause, verdict) = if seen.present.at_least(min).is_some() {
                // No message has this header or field. For a `!=` condition that is less serious:
                // the condition skips nothing, and a header that marks exceptions may just be rare.
                let level = match (is_required, skipped) {
                    (true, _) => Level::Mistake,
                    (false, Some(_)) => Level::Suspicious,
                    (false, None) => Level::Unused,
                };
                let verdict = unless_rare(level, FIX_OR_DECLARE);
                let nearest = seen.present.suggest(name);
                (format!("no message has the {kind} {name:?}{nearest}"), verdict)
            } else if let Some((value, _)) = misspelled {
                let cause =
                    format!("the {kind} {name:?} is {value:?} only in another case or spacing");
                (cause, unless_rare(Level::Mistake, FIX))
            } else if skipped.is_some() && condition.one_of.iter().any(|it| is_list(it)) {
                (LITERAL.to_owned(), unless_rare(Level::Mistake, FIX))
            } else if let Some(change) = seen.drift.change() {
                let cause = format!(
                    "since its last match, the filter has skipped {change} the {kind} {name:?}, so \
                     the producer may have changed"
                );
                (cause, unless_rare(Level::Suspicious, FIX_OR_DECLARE))
            } else {
                continue;
            };
            found.push(mismatch(
                format!("{topic} {kind} {name}"),
                Some(cause),
                verdict,
                is_required,
            ));
        }
        if found.is_empty() && skipped.is_some() {
            let verdict = unless_rare(Level::Suspicious, FIX_OR_DECLARE);
            found.push(mismatch(topic.to_owned(), None, verdict, true));
        }
        found
    }

    /// Returns the conditions that had stopped matching, and have matched again since the last call.
    /// In a backlog, that can take less time than there is between two reviews of the problems.
    pub(in crate::forward) fn take_ended_changes(&self) -> Vec<Mismatch> {
        let mut found = Vec::new();
        for (topic, evidence) in &*self.evidence.read() {
            for (subject, seen) in self.conditions.keys().zip(&evidence.subjects) {
                let Some(change) = seen.drift.take_ended_change() else { continue };
                let (kind, name) = subject.describe();
                let what = format!(
                    "{topic}: the filter matches again, after it has skipped {change} the {kind} \
                     {name:?}"
                );
                found.push(Mismatch {
                    subject: what.clone(),
                    what,
                    logged: None,
                    fix: "if those messages were meant for the endpoint, correct the filter",
                    level: Level::Expected,
                    replay: Some(topic),
                });
            }
        }
        found
    }

    /// Returns whether any message with a payload has passed.
    pub(in crate::forward) fn has_passed_any(&self) -> bool {
        self.evidence.read().values().any(|evidence| evidence.passed.has_matched())
    }

    /// Returns the filter values that no sampled message has, for `--check`. Such a typo goes
    /// unnoticed as long as other messages pass.
    pub(in crate::forward) fn unused_values(&self) -> Vec<Mismatch> {
        let (evidence, mut found) = (self.evidence.read(), Vec::new());
        for (index, (subject, condition)) in self.conditions.iter().enumerate() {
            let (kind, name) = subject.describe();
            let excluded_lists = condition.none_of.iter().filter(|it| is_list(it));
            for value in condition.one_of.iter().chain(excluded_lists) {
                let mut seen = evidence.values().flat_map(|it| &it.subjects[index].spellings);
                if !evidence.is_empty() && !seen.any(|it| it.0 == *value && it.1.has_matched()) {
                    let what = format!("no sampled message has {value:?} in the {kind} {name:?}");
                    let fix = if is_list(value) { LITERAL } else { FIX_UNLESS_RARE };
                    found.push(Mismatch {
                        subject: format!("{kind} {name}"),
                        what,
                        logged: None,
                        fix,
                        level: Level::Suspicious,
                        replay: None,
                    });
                }
            }
        }
        found
    }

    /// Returns the names of the message's headers, or the JSON pointers of its fields, as
    /// candidates for suggestions.
    pub(super) fn names(&self, subject: &Subject, message: &Message) -> Vec<Vec<u8>> {
        if let Subject::Header(_) = subject {
            return message.headers().iter().map(|(name, _)| name.to_vec()).collect();
        }
        let decoded = self.registry.as_ref().and_then(|registry| registry.json(message).ok()?);
        let json = decoded.as_deref().or(message.payload()).unwrap_or_default();
        let mut pending = vec![(String::new(), serde_json::from_slice(json).unwrap_or_default())];
        let mut pointers = Vec::new();
        while let Some((pointer, value)) = pending.pop() {
            match value {
                _ if pointer.len() > POINTER_BYTES_MAX => {}
                Value::Object(members) => {
                    let child = |(name, value): (String, _)| {
                        (format!("{pointer}/{}", escape(&name)), value)
                    };
                    pending.extend(members.into_iter().map(child));
                }
                Value::Null => {}
                _ => pointers.extend((!pointer.is_empty()).then(|| pointer.into_bytes())),
            }
        }
        pointers
    }
}
