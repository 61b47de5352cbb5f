//! Detects topics whose keys are mostly missing, which prevents parallelism, or never repeat, which
//! makes ordering meaningless. It has no clock and no I/O.
//!
//! It samples the results of routing, so it never calls a routing function itself. Once a topic's
//! sample for the current tick is full, admission bypasses this module.

use std::collections::BTreeMap;
use std::sync::Arc;

use ahash::RandomState;
use keylane_source::advice::{KeyAdvice, Symptom};
use keylane_source::analysis::{REPEAT_SAMPLE_MIN, Repeats, Share};
use keylane_source::{Message, Source};

use crate::config::Config;
use crate::health::{Problem, ProblemKind};
use crate::observer::Event;
use crate::pipeline::pull::finding::{Finding, Subject};
use crate::pipeline::route::order::Admit;
use crate::pipeline::shared::chunk::{Route, Target};

/// The maximum number of messages sampled per topic and tick.
const SAMPLE_MAX: usize = 1_000;
const TOPICS_MAX: usize = 32;

const FIX_FOR_NO_KEYS: &str = "set no_key to NoKey::ByQueue, which keeps each partition's order, or select a key with route_by";

/// Statistics about each topic's routing keys.
pub(crate) struct KeyWatch {
    topics: BTreeMap<&'static str, Topic>,
    expected: Expected,
    hasher: RandomState,
}

/// The options that determine which key patterns count as a problem.
struct Expected {
    is_ordered_by_key: bool,
    /// Whether messages are routed by their own keys, without `route_by`. Only then do the source's
    /// suggestions for fixing the keys apply.
    uses_own_keys: bool,
    allows_keyless: bool,
    layer: Option<Arc<dyn KeyAdvice>>,
}

#[derive(Default)]
struct Topic {
    /// The number of messages sampled in the current tick.
    sampled: usize,
    keyless: Share,
    repeats: Repeats,
    fix_for_no_keys: Option<&'static str>,
}

/// Wraps an admission, and samples the routing result of its messages.
pub(super) struct Sampled<'a, A> {
    admission: &'a mut A,
    topic: &'a mut Topic,
    /// Hashes keys to detect repeats. `None` if repeats need not be counted.
    hasher: Option<&'a RandomState>,
}

impl KeyWatch {
    pub(super) fn new(config: &Config) -> Self {
        let expected = Expected {
            is_ordered_by_key: config.routing().is_some(),
            uses_own_keys: config.route_by.is_none(),
            allows_keyless: config.no_key.is_some(),
            layer: config.key_advice.clone(),
        };
        Self {
            topics: BTreeMap::new(),
            expected,
            hasher: RandomState::with_seeds(config.seed, 1, 2, 3),
        }
    }

    /// Wraps `admission` for sampling, or returns `None` if its topic needs no sample now.
    pub(super) fn sample<'a, A: Admit>(
        &'a mut self,
        admission: &'a mut A,
        source: &dyn Source,
    ) -> Option<Sampled<'a, A>> {
        let first = admission.waiting().first().filter(|_| self.expected.is_ordered_by_key)?;
        let name = first.queue().topic();
        if self.topics.len() == TOPICS_MAX && !self.topics.contains_key(name) {
            return None;
        }
        let topic = self.topics.entry(name).or_default();
        if topic.sampled == SAMPLE_MAX {
            return None;
        }
        if topic.sampled == 0 && self.expected.uses_own_keys {
            topic.fix_for_no_keys = source.advice(Symptom::NoKeys);
        }
        let counts_repeats =
            self.expected.layer.is_some() && !matches!(topic.repeats, Repeats::Proven);
        Some(Sampled { admission, topic, hasher: counts_repeats.then_some(&self.hasher) })
    }

    /// Starts a new sample for each topic.
    pub(super) fn tick(&mut self) {
        for topic in self.topics.values_mut() {
            topic.sampled = 0;
        }
    }

    /// Returns a problem if the messages lack the field from which a service takes their key.
    pub(super) fn missing_field(&self) -> Option<Problem> {
        let what = self.expected.layer.as_ref()?.missing_field()?;
        Some(Problem::new(ProblemKind::KeyMissing, None, what))
    }

    pub(super) fn findings(&self) -> impl Iterator<Item = Finding> {
        self.topics.iter().flat_map(|(&name, topic)| {
            let found = [
                (ProblemKind::KeyMissing, topic.describe_keyless(name, &self.expected)),
                (ProblemKind::KeysNeverRepeat, topic.describe_unique(name, &self.expected)),
            ];
            found.into_iter().filter_map(move |(kind, what)| {
                let event = Event::UnsuitableKeys { topic: name, what: what? };
                Some(Finding::new(Subject::Keys(name, kind), kind, None, event))
            })
        })
    }
}

impl Topic {
    fn add(&mut self, message: &Message, target: &Target, hasher: Option<&RandomState>) {
        self.sampled += 1;
        match (target.route, hasher) {
            (Route::Unroutable, _) => {}
            // An empty key also uses the `NoKey` lane, but does not count as missing.
            (Route::NoKey, _) => {
                self.keyless.add(target.clone().into_tag(0).routing_key(message).is_none())
            }
            (Route::Key | Route::Custom | Route::Merged, Some(hasher)) => {
                self.keyless.add(false);
                let key = hasher.hash_one(target.clone().into_tag(0).routing_key(message));
                self.repeats.add(key, hasher.hash_one((message.queue(), message.offset())));
            }
            _ => self.keyless.add(false),
        }
    }

    fn describe_keyless(&self, name: &str, expected: &Expected) -> Option<String> {
        let percent = self.keyless.majority().filter(|_| !expected.allows_keyless)?;
        let fix = match &expected.layer {
            Some(layer) => layer.for_no_keys(name)?,
            None => {
                let fix = self.fix_for_no_keys.unwrap_or(FIX_FOR_NO_KEYS);
                format!("{fix}; if this is intended, set no_key to NoKey::OneLane")
            }
        };
        Some(format!("{percent} % of the messages have no key, and run one at a time: {fix}"))
    }

    fn describe_unique(&self, name: &str, expected: &Expected) -> Option<String> {
        let count = self.repeats.unique(REPEAT_SAMPLE_MIN)?;
        let layer = expected.layer.as_ref()?;
        let fix = layer.for_unique_keys(name)?;
        let key = layer.key_name();
        Some(format!("the {key} has not repeated in {count} messages, so no order is kept: {fix}"))
    }
}

impl<A: Admit> Sampled<'_, A> {
    /// Takes a trait object to limit code size. With generics, the admission loop would be compiled
    /// again for each kind of routing.
    #[inline(never)]
    fn run_sampling(&mut self, route: &mut dyn FnMut(&Message) -> Target) {
        self.admission.run(|message| {
            let target = route(message);
            if self.topic.sampled < SAMPLE_MAX {
                self.topic.add(message, &target, self.hasher);
            }
            target
        });
    }
}

impl<A: Admit> Admit for Sampled<'_, A> {
    fn waiting(&self) -> &[Message] {
        self.admission.waiting()
    }

    fn run(&mut self, mut target: impl FnMut(&Message) -> Target) {
        self.run_sampling(&mut target);
    }
}
