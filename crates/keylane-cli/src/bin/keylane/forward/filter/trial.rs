//! Tries the filter on the topics' messages before the start, because a wrong one would commit all of
//! them undelivered.
//!
//! A filter that passes nothing is refused only if it nearly passes a message. Otherwise it may just
//! select an event type that is rare, or not produced yet.

use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use keylane_service::rehearsal::Sampler;
use keylane_service::{BoxError, Message, Settings};
use serde::de::IgnoredAny;

use super::advice::{FIX_OR_DECLARE, is_list};
use super::{Condition, Filter, Subject, escape};
use crate::forward::misses::{Level, Mismatch, Misses};

/// The longest delay of a start. It ends at the first message that passes.
const TIME_MAX: Duration = Duration::from_secs(8);
const SAMPLE_MAX: u64 = 10_000;
/// The number of older messages that are searched before a filter is refused.
const SEARCH_MAX: u64 = 200_000;
/// The number of messages in which misspellings are sought, which takes a full parse.
const COMPARED_MAX: u64 = 1_000;

struct Trial<'a> {
    filter: &'a Filter,
    /// Whether the group has not run yet, so that a refusal cannot prevent a restart.
    is_new_group: bool,
    skipped: u64,
    /// Whether a message has passed, or could not be judged because the registry is unavailable.
    may_pass: bool,
    is_misspelled: bool,
    /// For each condition, whether any message has its header or field.
    present: Vec<Misses>,
}

impl Filter {
    /// Samples the topics, and returns the reason if the filter must be refused. If they cannot be
    /// read, it is accepted: the service reports that fault, and starts also while a broker is down.
    pub(in crate::forward) fn refusal(&self, settings: Settings) -> Option<Mismatch> {
        self.refusal_by(settings, Instant::now() + TIME_MAX)
    }

    fn refusal_by(&self, settings: Settings, deadline: Instant) -> Option<Mismatch> {
        if self.conditions.is_empty() || self.is_rare {
            return None;
        }
        let tried = Sampler::open(settings, deadline).and_then(|sampler| {
            let mut trial = Trial {
                filter: self,
                is_new_group: sampler.is_new_group(),
                skipped: 0,
                may_pass: false,
                is_misspelled: false,
                present: self.conditions.keys().map(|_| Misses::default()).collect(),
            };
            Ok(trial.is_refused(sampler)?.then(|| trial.describe()))
        });
        match tried {
            Ok(refusal) => refusal,
            Err(error) => {
                log::warn!("the filter could not be tried on a sample of the messages: {error}");
                None
            }
        }
    }

    /// Returns whether the message would meet the condition if its name or a value were corrected.
    fn nearly_meets(&self, subject: &Subject, condition: &Condition, message: &Message) -> bool {
        let accepts_at = |subject: &Subject| {
            self.value(subject, message).is_ok_and(|value| condition.accepts(value.as_deref()))
        };
        if accepts_at(subject) {
            return true;
        }
        if let Ok(Some(value)) = self.value(subject, message) {
            let value = String::from_utf8_lossy(&value);
            let is_listed = |wanted: &str| is_list(wanted) && wanted.contains(&*value);
            return condition
                .one_of
                .iter()
                .any(|wanted| resemble(wanted, &value) || is_listed(wanted));
        }
        let (_, wanted) = subject.describe();
        self.names(subject, message).iter().filter_map(|name| str::from_utf8(name).ok()).any(
            |name| {
                resemble(last_segment(wanted), last_segment(name))
                    && accepts_at(&subject.renamed(name))
            },
        )
    }

    /// Returns whether the message has a wanted value with or without a prefix such as `order.`, or
    /// lacks the subject and has that value in another header or field.
    fn has_elsewhere(&self, subject: &Subject, condition: &Condition, message: &Message) -> bool {
        let value_of = |subject: &Subject| {
            let value = self.value(subject, message).ok()??;
            Some(String::from_utf8_lossy(&value).into_owned())
        };
        if let Some(value) = value_of(subject) {
            let extends = |long: &str, short: &str| {
                resemble(last_segment(long), short) || resemble(last_word(long), short)
            };
            let mut wanted = condition.one_of.iter();
            return wanted.any(|wanted| extends(wanted, &value) || extends(&value, wanted));
        }
        let name = last_segment(subject.describe().1);
        let kinds =
            [Subject::Header(name.to_owned()), Subject::field(format!("/{}", escape(name)))];
        let is_wanted_at = |other: &Subject| {
            value_of(other).is_some_and(|value| condition.one_of.contains(&value))
        };
        if kinds.iter().any(is_wanted_at) {
            return true;
        }
        // Unrelated fields share numbers and booleans by chance.
        let is_word = |wanted: &String| serde_json::from_str::<IgnoredAny>(wanted).is_err();
        condition.one_of.iter().all(is_word)
            && kinds.iter().any(|kind| {
                let names = self.names(kind, message);
                let mut names = names.iter().filter_map(|name| str::from_utf8(name).ok());
                names.any(|name| is_wanted_at(&kind.renamed(name)))
            })
    }
}

impl Trial<'_> {
    fn is_refused(&mut self, mut sampler: Sampler) -> Result<bool, BoxError> {
        for limit in [SAMPLE_MAX, SEARCH_MAX] {
            let is_complete = sampler.read(limit, |message| self.add(message))?;
            if self.may_pass || !self.is_misspelled {
                return Ok(false);
            }
            if !is_complete {
                let skipped = self.skipped;
                return Err(format!(
                    "the time ran out after {skipped} messages, of which none passed"
                )
                .into());
            }
        }
        Ok(true)
    }

    fn add(&mut self, message: &Message) -> ControlFlow<()> {
        let filter = self.filter;
        // A tombstone passes every condition on a field, even a mistyped one.
        if message.payload().is_none() && filter.conditions.keys().any(Subject::is_field) {
            return ControlFlow::Continue(());
        }
        let lacks_schema = filter.registry.iter().any(|registry| registry.fetch(message).is_err());
        let passes = filter.would_pass(message);
        if lacks_schema || passes == Some(true) {
            self.may_pass = true;
            return ControlFlow::Break(());
        }
        if passes == Some(false) {
            self.add_skipped(message);
        }
        ControlFlow::Continue(())
    }

    fn add_skipped(&mut self, message: &Message) {
        let filter = self.filter;
        self.skipped += 1;
        for (subject, present) in filter.conditions.keys().zip(&self.present) {
            let is_present = matches!(filter.value(subject, message), Ok(Some(_)));
            present.record(is_present, || filter.names(subject, message));
        }
        if !self.is_misspelled && self.skipped <= COMPARED_MAX && message.payload().is_some() {
            let mut conditions = filter.conditions.iter();
            self.is_misspelled = conditions.all(|(subject, condition)| {
                filter.nearly_meets(subject, condition, message)
                    || (self.is_new_group && filter.has_elsewhere(subject, condition, message))
            });
        }
    }

    fn describe(&self) -> Mismatch {
        let mut what = format!("the filter passes none of {} sampled messages", self.skipped);
        what += ", but nearly matches some";
        for (subject, present) in self.filter.conditions.keys().zip(&self.present) {
            if !present.has_matched() {
                let (kind, name) = subject.describe();
                what += &format!("; none has the {kind} {name:?}{}", present.suggest(name));
            }
        }
        Mismatch {
            subject: "filter".to_owned(),
            what,
            logged: None,
            fix: FIX_OR_DECLARE,
            level: Level::Mistake,
            replay: None,
        }
    }
}

fn last_segment(name: &str) -> &str {
    name.rsplit(['/', '.']).next().unwrap_or(name)
}

/// Returns the text from the start of its last word, as [`common_words`] defines words.
fn last_word(text: &str) -> &str {
    &text[common_words(text, text)..]
}

/// Returns whether one text could be a misspelling of the other. Texts that differ in a digit or in
/// a word's first letter usually mean different things, as `eu-1` and `eu-2` or `order.paid` and
/// `order.unpaid` do.
fn resemble(one: &str, other: &str) -> bool {
    let common = common_words(one, other);
    let [one, other] = [one, other].map(|text| text[common..].trim().to_lowercase());
    let edits_max = one.len().max(other.len()).saturating_sub(3).min(2);
    let digits = |text: &str| text.replace(|character: char| !character.is_ascii_digit(), "");
    one.len().abs_diff(other.len()) <= edits_max
        && one.chars().next() == other.chars().next()
        && digits(&one) == digits(&other)
        && strsim::osa_distance(&one, &other) <= edits_max
}

/// Returns the length of the whole words with which both texts start. A word ends after a separator,
/// or before a capital letter.
fn common_words(one: &str, other: &str) -> usize {
    let mut length = 0;
    let mut follows_separator = false;
    let mut follows_lower_case = false;
    for ((at, own), theirs) in one.char_indices().zip(other.chars()) {
        if follows_separator || (follows_lower_case && own.is_uppercase() && theirs.is_uppercase())
        {
            length = at;
        }
        if own != theirs {
            break;
        }
        follows_separator = !own.is_alphanumeric();
        follows_lower_case = own.is_lowercase();
    }
    length
}

#[cfg(test)]
mod tests {
    use keylane_log::{Log, Record};

    use super::*;

    #[test]
    fn only_a_complete_sample_refuses_a_filter() {
        let folder = tempfile::tempdir().unwrap();
        let log = Log::open(folder.path()).unwrap();
        log.ensure_topic("t", 1).unwrap();
        for payload in [r#"{"type": "payed"}"#, r#"{"type": "paid"}"#] {
            log.producer("t").unwrap().send(&Record::new().with_payload(payload)).unwrap();
        }
        drop(log);
        let is_refused = |filter: &str, time: Duration| {
            let path = folder.path().to_str().unwrap();
            let all = [("log.folder", path), ("topic", "t"), ("group", "g"), ("filter", filter)];
            let mut settings = all
                .iter()
                .fold(Settings::new(), |all, (name, value)| all.set(name, value, "the test"));
            let filter = Filter::new(&mut settings, None).unwrap();
            filter.refusal_by(settings, Instant::now() + time).is_some()
        };
        assert!(is_refused("field:typ=paid", Duration::from_secs(600)));
        // Without time, only the first message is read, and it makes the filter look misspelled.
        assert!(!is_refused("field:type=paid", Duration::ZERO));
    }
}
