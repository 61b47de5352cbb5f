//! Evaluates a sample of one topic: its payloads, keys and tenants, and the speed-up to expect.

use std::collections::HashSet;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use keylane::Message;
use keylane::source::analysis::{KeyStats, REPEAT_WARNING_MIN, Sample, predict};
use keylane::source::{DefaultOrder, Lane};
use serde_json::json;
use xxhash_rust::xxh3::xxh3_64;

use super::origins::Origins;
use crate::finding::Finding;
use crate::intake::Verify;
use crate::keys::{
    Absences, Doubts, FIX_FOR_ORIGIN, Keys, REPEAT_SAMPLE_MIN, Spread, hardly_repeat,
};

/// The call duration that the speed-up prediction assumes. It affects the result only if the
/// predicted throughput reaches the prediction's upper limit.
const HANDLER_TIME: Duration = Duration::from_millis(10);
const ERROR_CHARS_MAX: usize = 300;

/// Counts the messages that lack a property, such as a key or a decodable payload.
#[derive(Default)]
struct Lacking {
    /// The number of messages that should have the property.
    of: usize,
    count: usize,
    /// The queue and offset of the first message that lacks the property, with the reason.
    first: Option<String>,
}

impl Lacking {
    fn add(&mut self, message: &Message, why_lacking: Option<&str>) {
        self.of += 1;
        let Some(why) = why_lacking else { return };
        self.count += 1;
        let why: String = why.chars().take(ERROR_CHARS_MAX).collect();
        self.first
            .get_or_insert_with(|| format!("{} offset {}{why}", message.queue(), message.offset()));
    }

    fn is_most(&self) -> bool {
        self.count * 2 > self.of
    }

    /// States how many messages have a property, as in "5 of 6 messages (83 %) decode".
    fn describe(&self, topic: &str, property: &str) -> String {
        let have = self.of - self.count;
        let percent = have * 100 / self.of.max(1);
        let first = self.first.as_ref().map(|it| format!("; the first that does not is {it}"));
        format!(
            "{topic}: {have} of {} messages ({percent} %) {property}{}",
            self.of,
            first.unwrap_or_default()
        )
    }

    fn facts(&self, topic: &str) -> serde_json::Value {
        json!({ "topic": topic, "messages": self.of, "lacking": self.count })
    }
}

/// Why no key repeats within a sample.
#[derive(Clone, Copy)]
pub(super) enum Rarity {
    /// Other evidence suggests that each key identifies a single message instead of an entity.
    Unique,
    Compacted,
    RepeatsEarlier,
    /// There is no evidence either way: each entity may have had only one message so far.
    Unknown,
}

pub(super) struct Tally<'a> {
    topic: &'a str,
    keys: &'a Keys,
    default_order: Option<&'a dyn DefaultOrder>,
    verify: &'a Verify,
    sample: Sample,
    undecodable: Lacking,
    keyless: Lacking,
    tenantless: Lacking,
    doubts: Doubts,
    spread: Spread,
    absences: Absences,
    origins: Origins<'a>,
    barriers: usize,
    /// The hashes of the keys.
    distinct: HashSet<u64>,
    /// The hashes of the messages' own keys (not their routing keys), and the number of messages
    /// that repeat such a key.
    own_keys: (HashSet<u64>, usize),
    rarity: Rarity,
}

impl<'a> Tally<'a> {
    pub(super) fn new(
        topic: &'a str,
        keys: &'a Keys,
        default_order: Option<&'a dyn DefaultOrder>,
        verify: &'a Verify,
    ) -> Self {
        Self {
            topic,
            keys,
            default_order,
            verify,
            sample: Sample::default(),
            undecodable: Lacking::default(),
            keyless: Lacking::default(),
            tenantless: Lacking::default(),
            doubts: Doubts::default(),
            spread: Spread::default(),
            absences: Absences::default(),
            origins: Origins::new(&keys.routing),
            barriers: 0,
            distinct: HashSet::new(),
            own_keys: (HashSet::new(), 0),
            rarity: Rarity::Unknown,
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.sample.is_empty()
    }

    fn keyed(&self) -> usize {
        self.keyless.of - self.keyless.count
    }

    pub(super) fn seems_unique(&self) -> bool {
        !self.keys.allows_unique && self.keyed() >= REPEAT_WARNING_MIN && !self.keys_repeat_with(0)
    }

    /// Returns whether the sample's keys repeat often enough. `repeats` is the number of older
    /// messages, outside the sample, that have one of the sampled keys.
    pub(super) fn keys_repeat_with(&self, repeats: usize) -> bool {
        !hardly_repeat(self.keyed() - self.distinct.len() + repeats, self.keyed())
    }

    /// Returns whether the broker-level message keys, by which producers partition, repeat.
    pub(super) fn own_keys_repeat(&self) -> bool {
        !hardly_repeat(self.own_keys.1, self.keyed())
    }

    /// Returns whether the source's default order keeps this message in its queue's lane.
    fn is_in_queue_lane(&self, message: &Message) -> bool {
        let Some(order) = self.default_order else { return false };
        (message.key().is_some() || !self.keys.allows_keyless)
            && order.applies_to(message.queue())
            && order.lane(message) == Lane::Queue
    }

    pub(super) fn has_key_of(&self, message: &Message) -> bool {
        let routing = &self.keys.routing;
        let hash = routing.key(message).map(|key| xxh3_64(&routing.identity(message, &key)));
        hash.is_some_and(|hash| self.distinct.contains(&hash))
    }

    pub(super) fn explain_uniqueness(&mut self, rarity: Rarity) {
        self.rarity = rarity;
    }

    pub(super) fn add(&mut self, partition: u16, message: &Message) {
        let routing = &self.keys.routing;
        let error = match catch_unwind(AssertUnwindSafe(|| (self.verify)(message))) {
            Ok(Ok(())) => routing.check(message).err().map(|reason| format!(": {reason}")),
            Ok(Err(error)) => Some(keylane::without_values(format!(": {error:#}"))),
            Err(_) => Some(": the decoder has panicked".to_owned()),
        };
        self.undecodable.add(message, error.as_deref());

        let key = match self.is_in_queue_lane(message) {
            true => Ok(Some(message.queue().to_string().into_bytes().into())),
            false => routing.find_key(message),
        };
        match &key {
            Ok(Some(key)) => {
                self.keyless.add(message, None);
                let (seen, repeats) = &mut self.own_keys;
                *repeats += usize::from(message.key().is_some_and(|it| !seen.insert(xxh3_64(it))));
                self.doubts.add(routing, message, key);
                if error.is_none() && self.keys.orders_tombstone(message) {
                    self.doubts.add_tombstone(routing.identity_by_own_key(message).is_some());
                }
            }
            Ok(None) if !self.keys.is_barrier(message) => self.keyless.add(message, Some("")),
            _ => {}
        }
        if let Some(is_lacking) = self.keys.lacks_tenant(message) {
            self.tenantless.add(message, is_lacking.then_some(""));
        }
        let key = key.ok().flatten();
        let identity = key.as_ref().map(|key| routing.identity(message, key));
        self.distinct.extend(identity.as_deref().map(xxh3_64));
        self.absences.add(self.keys, message);
        self.origins.add(message);
        self.spread.add(self.keys, message);
        self.barriers += usize::from(self.keys.is_barrier(message));
        self.sample.push(partition, identity.as_deref(), message.size());
    }

    pub(super) fn findings(self, concurrency: usize) -> Vec<Finding> {
        let (topic, keys) = (self.topic, self.keys);
        if self.sample.is_empty() {
            let what = format!("{topic} has no messages, so keys and payloads are not checked");
            return vec![Finding::warning("sample", what, "repeat the check once it has some")];
        }
        let mut findings = vec![self.decoding()];
        findings.extend(self.tenants());
        findings.extend(self.barriers());
        findings.extend(self.origin_ids());
        let mut of_keys = Vec::from_iter(self.key_presence());
        of_keys.extend(self.doubts.list().map(|doubt| {
            Finding::warning(doubt.kind, format!("{topic}: {}", doubt.what), doubt.fix)
        }));
        let concurrency = u32::try_from(concurrency).unwrap_or(u32::MAX).max(1);
        let prediction = predict(&self.sample, &[concurrency], HANDLER_TIME)[0];
        let stats = KeyStats::new(self.sample);
        of_keys.extend(repeats(topic, keys, &stats, self.rarity));
        of_keys.extend(partitions(topic, keys, &stats, &self.spread));
        let speed_up = prediction.speed_up;
        let what = format!(
            "{topic}: expect {speed_up:.1}× the throughput of per-partition ordering, at a \
             concurrency of {concurrency}"
        );
        let facts = json!({ "topic": topic, "speed_up": speed_up, "concurrency": concurrency });
        of_keys.push(Finding::passed("speed_up", what).with_facts(facts));
        findings.extend(of_keys.into_iter().map(|finding| match keys.is_known() {
            true => finding,
            false => finding.downgraded("unless the program's own routing prevents that"),
        }));
        findings
    }

    fn decoding(&self) -> Finding {
        let what = self.undecodable.describe(self.topic, "decode");
        let fix = "correct the decoder, the fields or the producer; with dead_letter_topic, a \
                   malformed message does not block its key";
        let finding = match self.undecodable.count {
            0 => Finding::passed("decoding", what),
            _ if self.undecodable.is_most() => Finding::fault("decoding", what, fix),
            _ => Finding::warning("decoding", what, fix),
        };
        finding.with_facts(self.undecodable.facts(self.topic))
    }

    fn key_presence(&self) -> Option<Finding> {
        let keys = self.keys;
        if self.keyless.of == 0 {
            return None;
        }
        let what = self.keyless.describe(
            self.topic,
            &format!("have the {}{}", keys.key_name(), self.absences.key.hint()),
        );
        // With a key field or header, even one message without it is a fault: it is a barrier, so one
        // stuck key can stop its whole partition.
        let is_fault = keys.routing.key.is_some() || self.keyless.is_most();
        let finding = match self.keyless.count {
            0 => Finding::passed("key", what),
            _ if keys.allows_keyless => Finding::passed("key", what),
            _ if is_fault => Finding::fault("key", what, keys.fix_for_missing()),
            _ => Finding::warning("key", what, keys.fix_for_missing()),
        };
        Some(finding.with_facts(self.keyless.facts(self.topic)))
    }

    fn barriers(&self) -> Option<Finding> {
        self.keys.barrier.as_ref()?;
        let (topic, count) = (self.topic, self.barriers);
        let finding =
            match self.absences.of_barrier(self.keys, 1).map(|it| format!("{topic}: {it}")) {
                Some(what)
                    if self.absences.barrier.is_misspelled() && !self.keys.has_rare_selectors =>
                {
                    Finding::fault("barrier", what, self.keys.fix_for_barrier())
                }
                Some(what) => Finding::warning("barrier", what, self.keys.fix_for_barrier()),
                None if count * 2 > self.undecodable.of => {
                    let what =
                        format!("{topic}: most messages are barriers, which run one at a time");
                    Finding::warning("barrier", what, "correct barrier.values")
                }
                None => Finding::passed(
                    "barrier",
                    format!("{topic}: {count} sampled messages are barriers"),
                ),
            };
        Some(finding.with_facts(json!({ "topic": topic, "barriers": count })))
    }

    fn origin_ids(&self) -> Option<Finding> {
        let Some(what) = self.absences.of_origin(1) else {
            return self.origins.finding(self.topic);
        };
        let what = format!("{}: {what}", self.topic);
        Some(match self.keys.has_rare_selectors {
            true => {
                Finding::warning("origin_id", what, "correct origin_id_from, unless ids are rare")
            }
            false => Finding::fault("origin_id", what, FIX_FOR_ORIGIN),
        })
    }

    fn tenants(&self) -> Option<Finding> {
        let Lacking { of, count, .. } = self.tenantless;
        if of == 0 {
            return None;
        }
        let what = self.tenantless.describe(
            self.topic,
            &format!("have the {}{}", self.keys.tenant_name(), self.absences.tenant.hint()),
        );
        let finding = match count {
            0 => Finding::passed("tenant", what),
            _ if count == of => Finding::fault("tenant", what, self.keys.fix_for_tenant()),
            _ => Finding::warning("tenant", what, self.keys.fix_for_tenant()),
        };
        Some(finding.with_facts(self.tenantless.facts(self.topic)))
    }
}

fn repeats(topic: &str, keys: &Keys, stats: &KeyStats, rarity: Rarity) -> Option<Finding> {
    let keyed = stats.messages - stats.keyless;
    if keyed == 0 {
        return None;
    }
    let is_unique = !keys.allows_unique && hardly_repeat(keyed - stats.keys, keyed);
    let what = format!("{topic}: {keyed} messages have {} distinct keys", stats.keys);
    let unordered = format!("{what}, so the {} keeps no order", keys.key_name());
    let finding = match (keyed, rarity) {
        (_, Rarity::Compacted) => {
            Finding::passed("repeats", format!("{what}; the topic is compacted"))
        }
        (_, Rarity::RepeatsEarlier) => {
            Finding::passed("repeats", format!("{what}, which earlier messages repeat"))
        }
        (REPEAT_SAMPLE_MIN.., Rarity::Unique) if is_unique => {
            Finding::fault("repeats", unordered, keys.fix_for_unique())
        }
        (REPEAT_WARNING_MIN.., _) if is_unique => {
            let what = format!("{unordered} unless it repeats later");
            Finding::warning("repeats", what, keys.fix_for_unique())
        }
        _ => Finding::passed("repeats", what),
    };
    Some(finding.with_facts(json!({ "topic": topic, "messages": keyed, "keys": stats.keys })))
}

fn partitions(topic: &str, keys: &Keys, stats: &KeyStats, spread: &Spread) -> Option<Finding> {
    let (spanning, repeating) =
        (stats.keys_in_several_partitions, stats.keys - stats.keys_seen_once);
    if spanning == 0 {
        return None;
    }
    let what = format!(
        "{topic}: {spanning} of the {repeating} keys that repeat occur in several partitions, and \
         are ordered only within each"
    );
    let fix = keys.fix_for_spread();
    // A selected key is a fault if the start would refuse it, or if no value is partitioned. The
    // message's own key is one if most keys occur in several partitions, which suggests that the
    // producer ignores it.
    let is_fault = match keys.is_own_key() {
        true => spanning * 2 > repeating && !keys.allows_unique && !keys.allows_spread,
        false => {
            spread.problem().is_some()
                || (spanning > 1 && spanning == repeating && !keys.allows_spread)
        }
    };
    let finding = match is_fault {
        true => Finding::fault("partitions", what, fix),
        false => Finding::warning("partitions", what, fix),
    };
    Some(finding.with_facts(json!({ "topic": topic, "keys": repeating, "spanning": spanning })))
}
