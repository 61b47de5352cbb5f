//! Samples topics, and passes their messages through the same code as a running service.

use std::collections::HashMap;
use std::ops::ControlFlow;
use std::time::Instant;

use keylane::source::SourceError;
use keylane::{BoxError, Message};

use super::super::reader::{self, Ranges, Reader};
use super::super::rehearsal::{Fate, Fates};
use super::super::sample::{Rarity, Tally};
use super::super::start;
use super::super::states::States;
use super::{Inspection, Reports, SAMPLE_DEADLINE, Step, inconclusive};
use crate::Call;
use crate::finding::Finding;
use crate::keys::REPEAT_SAMPLE_MIN;

/// The sample size, in messages. It is divided among a reader's topics, but each gets at least a
/// tenth.
const SAMPLE_MAX: u64 = 10_000;
/// The maximum number of older messages to search for the sample's keys, if none repeats in the
/// sample.
const SEARCH_MAX: u64 = 200_000;

/// The progress and results of sampling one topic.
struct Sampled<'a> {
    /// The newest offset ranges, which are sampled. The field `older` has the ranges that precede
    /// them.
    newest: Ranges,
    older: Ranges,
    tally: Tally<'a>,
    fates: Fates,
    states: States,
    /// A dense index for each partition from which a message was read.
    partitions: HashMap<keylane::QueueId, u16>,
    messages: usize,
    with_schema: usize,
    registry_error: Option<BoxError>,
}

impl Inspection {
    /// Samples the topics in a single read, because starting a read takes many round trips.
    pub(super) fn inspect(
        &self,
        reader: &mut Reader,
        topics: &[(usize, &String)],
        reports: &Reports,
    ) {
        let limit = SAMPLE_MAX / topics.len().clamp(1, 10) as u64;
        let mut samples = HashMap::new();
        for &(index, topic) in topics {
            match reader.ranges(topic) {
                Ok(ranges) => {
                    _ = reports.send((Step::Start(index), self.starts(reader, topic, &ranges)));
                    samples.insert(topic.as_str(), self.plan(topic, &ranges, limit));
                }
                Err(error) => {
                    _ = reports.send((Step::Sample(index), vec![inconclusive(topic, &error)]))
                }
            }
        }
        let newest = samples.values().flat_map(|it| it.newest.clone()).collect();
        let read = reader.read(&newest, &mut |message| {
            let sampled = samples.get_mut(message.queue().topic());
            self.add(sampled.expect("only these topics are read"), &message)
        });
        for &(index, topic) in topics {
            let findings = samples
                .remove(topic.as_str())
                .map(|it| self.judge(reader, topic, it, read.clone()));
            _ = reports.send((Step::Sample(index), findings.unwrap_or_default()));
        }
    }

    fn starts(&self, reader: &mut Reader, topic: &str, ranges: &Ranges) -> Vec<Finding> {
        let group = self.subscription.group.as_deref().unwrap_or_default();
        start::positions(reader, (group, self.start_from), (topic, ranges)).unwrap_or_else(
            |error| {
                let what = format!("{topic}: the group's start is unknown: {error}");
                let fix = "see `keylane status --partitions` after the start";
                vec![Finding::warning("start", what, fix)]
            },
        )
    }

    fn plan<'a>(&'a self, topic: &'a str, ranges: &Ranges, limit: u64) -> Sampled<'a> {
        let newest = reader::newest(ranges, limit);
        let pairs = ranges.iter().zip(&newest);
        let keys = self.watches.of_topic(topic).keys();
        let order = if keys.routing.key.is_none() { self.default_order.as_deref() } else { None };
        Sampled {
            older: pairs.map(|(all, tail)| (all.0, all.1.start..tail.1.start)).collect(),
            newest,
            tally: Tally::new(topic, keys, order, &self.verify),
            fates: Fates::default(),
            states: States::default(),
            partitions: HashMap::new(),
            messages: 0,
            with_schema: 0,
            registry_error: None,
        }
    }

    /// Turns a topic's sample into findings. `read` is the result of the read that covered all of
    /// the reader's topics.
    fn judge(
        &self,
        reader: &mut Reader,
        topic: &str,
        mut sampled: Sampled<'_>,
        mut read: Result<bool, SourceError>,
    ) -> Vec<Finding> {
        if sampled.messages as u64 == reader::length(&sampled.newest) {
            read = Ok(true);
        }
        let mut older = std::mem::take(&mut sampled.older);
        // Read the older ranges if the newest offsets hold no messages, as happens after aborted
        // transactions or a repair of the log.
        if sampled.messages == 0 && matches!(read, Ok(true)) {
            read = reader
                .read(&std::mem::take(&mut older), &mut |message| self.add(&mut sampled, &message));
        }
        let Sampled {
            mut tally,
            fates,
            states,
            partitions,
            messages,
            with_schema,
            registry_error,
            newest,
            ..
        } = sampled;
        if let Some(error) = registry_error {
            let fix = "correct the settings in schema_registry";
            return vec![Finding::fault("schema_registry", format!("{topic}: {error}"), fix)];
        }
        let filled = newest.iter().filter(|(_, range)| !range.is_empty()).count();
        // A partial read is enough only if it covers two partitions (where the topic has two),
        // because the check looks for keys that occur in several partitions.
        let is_enough = messages >= REPEAT_SAMPLE_MIN && partitions.len() >= filled.min(2);
        let extent =
            format!("{messages} messages of {} of {filled} partitions were read", partitions.len());
        let gap = match read {
            Ok(true) => None,
            Ok(false) if is_enough => Some(Finding::passed("sample", format!("{topic}: {extent}"))),
            Err(error) if is_enough && !error.is_fatal() => Some(Finding::warning(
                "sample",
                format!("{topic}: {extent}: {error}"),
                "repeat the check",
            )),
            Ok(false) => return vec![inconclusive(topic, &format!("only {extent} in time"))],
            Err(error) => return vec![inconclusive(topic, &error)],
        };
        if tally.seems_unique() {
            tally.explain_uniqueness(self.rarity(reader, topic, &older, &tally));
        }
        let mut findings = Vec::from_iter(gap.into_iter().chain(fates.finding(topic)));
        if self.is_state.as_ref().is_some_and(|is_state| is_state.applies_to(topic)) {
            findings.push(states.finding(topic, messages));
        }
        if self.is_raw_by_default && with_schema * 20 > messages {
            let what = format!("{topic}: payloads name a schema, and would be posted undecoded");
            let fix =
                "set schema_registry.url, or payload_format to raw if the endpoint decodes them";
            findings.push(Finding::warning("schema_registry", what, fix));
        }
        if messages == 0 || !tally.is_empty() {
            let of_route = self.routes.get(topic).map_or(usize::MAX, |route| route.workers());
            findings.extend(tally.findings(self.concurrency.min(of_route)));
        }
        if self.broker.has_filter() {
            let why = "the sample includes messages that the filter excludes";
            findings = findings.into_iter().map(|finding| finding.downgraded(why)).collect();
        }
        findings
    }

    fn add(&self, sampled: &mut Sampled<'_>, message: &Message) -> ControlFlow<()> {
        if let Err(error) = self.fetch_schemas(message) {
            sampled.registry_error = Some(error);
            return ControlFlow::Break(());
        }
        let next = u16::try_from(sampled.partitions.len()).unwrap_or(u16::MAX);
        let partition = *sampled.partitions.entry(message.queue()).or_insert(next);
        sampled.messages += 1;
        sampled.with_schema += usize::from(crate::schema::is_named_by(message));
        if let Some(is_state) = &self.is_state {
            let watch = self.watches.of(message);
            sampled.states.add(watch.keys(), message, || {
                is_state.accepts(message)
                    && (self.verify)(message).is_ok()
                    && watch.may_be_state(message)
            });
        }
        let fate = self.rehearse(message);
        if fate != Some(Fate::Filtered) {
            sampled.tally.add(partition, message);
        }
        fate.into_iter().for_each(|fate| sampled.fates.add(fate));
        self.continue_if((sampled.messages as u64) < SEARCH_MAX)
    }

    fn rehearse(&self, message: &Message) -> Option<Fate> {
        let rehearsal = self.rehearsal.as_ref()?;
        let routing = &self.watches.of(message).keys().routing;
        if routing.check(message).is_err() || (self.verify)(message).is_err() {
            return Some(Fate::Rejected("it is malformed".to_owned()));
        }
        Some(rehearsal.fate(&Call::rehearsed(routing, message.clone())))
    }

    /// Finds out why no key repeats within the sample.
    fn rarity(
        &self,
        reader: &mut Reader,
        topic: &str,
        older: &Ranges,
        tally: &Tally<'_>,
    ) -> Rarity {
        // Look for evidence that the key is badly chosen. Without it, keys that never repeat may
        // just belong to entities that have had one message each so far.
        let is_suspect = tally.own_keys_repeat();
        if self.watches.of_topic(topic).keys().is_own_key()
            && self.kafka_client().is_some_and(|mut it| start::is_compacted(&mut *it, topic))
        {
            return Rarity::Compacted;
        }
        let mut repeats = 0;
        let read = reader.read(&reader::newest(older, SEARCH_MAX), &mut |message| {
            let is_readable = self.fetch_schemas(&message).is_ok();
            repeats += usize::from(tally.has_key_of(&message));
            self.continue_if(is_readable && !tally.keys_repeat_with(repeats))
        });
        match read {
            _ if tally.keys_repeat_with(repeats) => Rarity::RepeatsEarlier,
            Ok(true) if is_suspect => Rarity::Unique,
            _ => Rarity::Unknown,
        }
    }

    fn fetch_schemas(&self, message: &Message) -> Result<(), BoxError> {
        let registry = &self.watches.common().keys().routing.registry;
        registry.as_ref().map_or(Ok(()), |registry| registry.fetch(message))
    }

    fn continue_if(&self, is_wanted: bool) -> ControlFlow<()> {
        match is_wanted && Instant::now() < self.start + SAMPLE_DEADLINE {
            true => ControlFlow::Continue(()),
            false => ControlFlow::Break(()),
        }
    }
}
