//! Detects at run time that the configured fields and key identities do not fit the messages, and
//! rephrases the engine's findings about keys in terms of settings.
//!
//! Messages without the key field are counted exactly. Everything else is based on a sample of the
//! fetches, so that the source thread examines a bounded number of messages per second.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use keylane::source::advice::KeyAdvice;
use keylane::source::analysis::Share;
use keylane::{Bytes, Message};
use parking_lot::Mutex;

use super::doubts::Doubt;
use super::{Absences, Doubts, FIX_FOR_ORIGIN, Keys, Skips, Spread, replay_advice};
use crate::field::Found;
use crate::intake::Verify;
use crate::problem::{Problem, Severity};
use crate::routing::key_of;

/// The maximum number of messages examined per topic and second.
const EXAMINED_MAX: usize = 1_000;
const ABSENCE_SAMPLE_MIN: usize = 20;
const TOPICS_MAX: usize = 32;
/// How long a problem stays reported after a message lacked the key field, or after a new issue
/// with keys was detected.
const MISSING_LASTS: Duration = Duration::from_secs(15 * 60);

pub(crate) struct KeyWatch {
    keys: Keys,
    decoder: OnceLock<Verify>,
    skips: Option<Skips>,
    missing: AtomicU64,
    /// The routing time, queue and offset of the latest message without the key field.
    last_missing: Mutex<Option<(Instant, keylane::QueueId, keylane::Offset)>>,
    topics: Mutex<BTreeMap<&'static str, Topic>>,
    /// The compacted topics, whose message keys are not expected to repeat.
    compacted: Mutex<BTreeSet<String>>,
}

struct Topic {
    /// The start of the current second, and the number of messages examined since then.
    examined: (Instant, usize),
    tenantless: Share,
    absences: Absences,
    doubts: Doubts,
    /// The evidence of spread keys, and when its collection began.
    spread: (Spread, Instant),
    /// The latest problem with spread keys, and when it was detected.
    spread_problem: Option<(String, Instant)>,
}

impl KeyWatch {
    pub(crate) fn new(keys: Keys, skips: Option<Skips>) -> Self {
        Self {
            keys,
            decoder: OnceLock::new(),
            skips,
            missing: AtomicU64::new(0),
            last_missing: Mutex::default(),
            topics: Mutex::default(),
            compacted: Mutex::default(),
        }
    }

    pub(crate) fn keys(&self) -> &Keys {
        &self.keys
    }

    pub(crate) fn set_decoder(&self, verify: Verify) {
        self.decoder.get_or_init(|| verify);
    }

    pub(crate) fn set_compacted(&self, topic: String) {
        self.compacted.lock().insert(topic);
    }

    /// Returns the number of routed messages that lack the key field or header.
    pub(crate) fn missing(&self) -> u64 {
        self.missing.load(Ordering::Relaxed)
    }

    /// Finds the key field or header, and counts a message that lacks it.
    pub(crate) fn route(&self, message: &Message) -> Option<Bytes> {
        // With `route_threads`, the engine also asks about routes that have no such key.
        self.keys.routing.key.as_ref()?;
        key_of(&self.keys.routing, message, |found| self.count_missing(message, found))
    }

    pub(crate) fn may_find_barriers(&self) -> bool {
        let keys = &self.keys;
        keys.barrier.is_some() || keys.requires_key() || keys.routing.places_tombstones()
    }

    /// Returns whether the message is a barrier. That includes a message or tombstone whose entity
    /// is unknown, which must be ordered with every entity.
    pub(crate) fn is_barrier(&self, message: &Message) -> bool {
        self.keys.is_barrier(message)
            || self.is_unplaced_tombstone(message)
            || self.lacks_key(message)
    }

    /// Returns whether the message lacks the key field or header that it should have. One that will
    /// not be handled needs no order, and must not make its partition wait for a stuck key.
    fn lacks_key(&self, message: &Message) -> bool {
        self.keys.requires_key()
            && (message.payload().is_some() || self.keys.has_tombstone_barriers)
            && self.keys.routing.find_key(message) == Ok(None)
            && !self.is_skipped(message)
            && !self.is_malformed(message)
    }

    pub(crate) fn is_skipped(&self, message: &Message) -> bool {
        self.skips.as_ref().is_some_and(|skips| skips(message))
    }

    /// Returns whether the message is malformed, and so will not reach the handler.
    pub(crate) fn is_malformed(&self, message: &Message) -> bool {
        self.decoder.get().is_some_and(|verify| verify(message).is_err())
            || self.keys.routing.check(message).is_err()
    }

    /// Returns whether the message may replace an older one under `newest_per_key`: it must be well
    /// formed, and identify its entity unambiguously.
    pub(crate) fn may_be_state(&self, message: &Message) -> bool {
        !self.is_malformed(message) && !self.keys.routing.is_ambiguous(message)
    }

    fn is_unplaced_tombstone(&self, message: &Message) -> bool {
        let routing = &self.keys.routing;
        // A tombstone that the handler never receives needs no ordering. Do not make it a barrier,
        // which could block its partition indefinitely.
        if !self.keys.orders_tombstone(message) || self.is_malformed(message) {
            return false;
        }
        let has_identity = routing.identity_by_own_key(message).is_some();
        let mut topics = self.topics.lock();
        let Some(topic) = topics.get_mut(message.queue().topic()) else { return !has_identity };
        !topic.doubts.add_tombstone(has_identity)
    }

    fn count_missing<'a>(&self, message: &Message, found: Found<'a>) -> Option<Cow<'a, [u8]>> {
        let key = found.ok()?;
        if key.is_none() && !self.keys.is_barrier(message) && !self.is_skipped(message) {
            self.missing.fetch_add(1, Ordering::Relaxed);
            let latest = (Instant::now(), message.queue(), message.offset());
            let previous = self.last_missing.lock().replace(latest);
            if previous.is_none_or(|(at, ..)| latest.0 - at >= MISSING_LASTS) {
                self.missing_problem().inspect(|what| log::error!("{what}"));
            }
        }
        key
    }

    /// Examines the first messages of a fetch, as far as this second's budget allows.
    pub(crate) fn observe(&self, messages: &[Message]) {
        let Some(name) = messages.first().map(|first| first.queue().topic()) else { return };
        let now = Instant::now();
        let mut topics = self.topics.lock();
        if topics.len() == TOPICS_MAX && !topics.contains_key(name) {
            return;
        }
        let topic = topics.entry(name).or_insert_with(|| Topic::new(now));
        if now - topic.examined.0 >= Duration::from_secs(1) {
            topic.examined = (now, 0);
            self.judge_spread(name, topic, now);
        }
        let count = topic.take_budget(messages.len());
        for message in &messages[..count] {
            self.examine(topic, message);
        }
    }

    fn examine(&self, topic: &mut Topic, message: &Message) {
        topic.absences.add(&self.keys, message);
        if self.keys.is_known()
            && let Ok(Some(key)) = self.keys.routing.find_key(message)
        {
            topic.doubts.add(&self.keys.routing, message, &key);
        }
        if let Some(is_lacking) = self.keys.lacks_tenant(message) {
            topic.tenantless.add(is_lacking);
        }
        if self.keys.expects_partitioning() && !self.is_skipped(message) {
            topic.spread.0.add(&self.keys, message);
        }
    }

    /// Records a problem with spread keys. The evidence is then collected anew, so that the problem
    /// ends after the producers are fixed. So is a thinned sample, which would get ever thinner.
    fn judge_spread(&self, name: &str, topic: &mut Topic, now: Instant) {
        let (spread, since) = &topic.spread;
        let problem = spread.problem();
        if problem.is_some() || (spread.is_thinned() && now - *since >= MISSING_LASTS) {
            topic.spread = (Spread::default(), now);
        }
        topic.spread_problem.take_if(|(_, at)| now - *at >= MISSING_LASTS);
        if let Some(what) = problem {
            let what = format!("{name}: {what}: {}", self.keys.fix_for_spread());
            topic.spread_problem = Some((what, now));
        }
    }

    pub(crate) fn problems(&self) -> Vec<Problem> {
        let mut problems = Vec::new();
        for (name, topic) in &mut *self.topics.lock() {
            self.judge_spread(name, topic, Instant::now());
            if let Some((what, _)) = &topic.spread_problem {
                problems.push(Problem::new(Severity::Error, "keys_spread", *name, what.clone()));
            }
            problems.extend(self.absence_problems(name, topic));
            for Doubt { kind, what, fix, is_problem } in topic.doubts.list() {
                let severity = if is_problem { Severity::Error } else { Severity::Advice };
                let problem = Problem::new(severity, kind, *name, format!("{name}: {what}: {fix}"));
                // The evidence for a doubt is never discarded, so the problem has to expire.
                problems.push(Problem { listed_for: Some(MISSING_LASTS), ..problem });
            }
        }
        problems.into_iter().map(|problem| Problem { concerns_keys: true, ..problem }).collect()
    }

    fn missing_problem(&self) -> Option<String> {
        let (at, queue, offset) = (*self.last_missing.lock())?;
        if self.keys.allows_keyless || at.elapsed() >= MISSING_LASTS {
            return None;
        }
        let hint = self.topics.lock().get(queue.topic()).map(|it| it.absences.key.hint());
        let hint = hint.unwrap_or_default();
        let what = format!(
            "messages without {}{hint}: {}, the latest at {queue} offset {offset}. They run one at a \
             time: {}",
            self.keys.key_name(),
            self.missing(),
            self.keys.fix_for_missing(),
        );
        Some(what)
    }

    fn absence_problems(&self, name: &str, topic: &Topic) -> Vec<Problem> {
        let keys = &self.keys;
        let selector = |setting: &str, what| {
            let severity = if keys.has_rare_selectors { Severity::Advice } else { Severity::Error };
            Problem::new(severity, "selector", format!("{name} {setting}"), what)
        };
        let mut problems = Vec::new();
        if let Some(what) = topic.absences.of_barrier(keys, ABSENCE_SAMPLE_MIN) {
            let fix = keys.fix_for_barrier();
            let what = format!("{name}: {what}: {fix}; {}", replay_advice(name));
            problems.push(selector("barrier", what));
        }
        // Some messages commonly lack a tenant, so report a problem only if all messages lack it.
        if topic.tenantless.majority() == Some(100) {
            let what = format!(
                "{name}: no message has {}{}: {}; {}",
                keys.tenant_name(),
                topic.absences.tenant.hint(),
                keys.fix_for_tenant(),
                replay_advice(name),
            );
            problems.push(Problem::new(Severity::Error, "tenant_missing", name, what));
        }
        if let Some(what) = topic.absences.of_origin(ABSENCE_SAMPLE_MIN) {
            problems.push(selector("origin_id_from", format!("{name}: {what}: {FIX_FOR_ORIGIN}")));
        }
        problems
    }
}

impl KeyAdvice for KeyWatch {
    fn key_name(&self) -> String {
        self.keys.key_name()
    }

    fn for_no_keys(&self, topic: &str) -> Option<String> {
        // This warning applies only if messages are routed by their own key. With a key field or
        // header, `missing_field` reports the problem instead, with an exact count that excludes
        // malformed messages.
        let applies = self.keys.routing.key.is_none();
        applies.then(|| format!("{}; {}", self.keys.fix_for_missing(), replay_advice(topic)))
    }

    fn for_unique_keys(&self, topic: &str) -> Option<String> {
        let is_expected = self.keys.allows_unique
            || (self.keys.is_own_key() && self.compacted.lock().contains(topic));
        (!is_expected).then(|| format!("{}; {}", self.keys.fix_for_unique(), replay_advice(topic)))
    }

    fn missing_field(&self) -> Option<String> {
        if self.keys.changes().expects_keyless { None } else { self.missing_problem() }
    }
}

impl Topic {
    fn new(now: Instant) -> Self {
        Self {
            examined: (now, 0),
            tenantless: Share::default(),
            absences: Absences::default(),
            doubts: Doubts::default(),
            spread: (Spread::default(), now),
            spread_problem: None,
        }
    }

    /// Returns how many of these messages may be examined now.
    fn take_budget(&mut self, messages: usize) -> usize {
        let count = messages.min(EXAMINED_MAX - self.examined.1);
        self.examined.1 += count;
        count
    }
}
