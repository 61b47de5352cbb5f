//! Verifies the topics and partitions of outputs before they are sent.
//!
//! librdkafka would hold an output for a missing topic for seconds, and then fail the outputs
//! around it too. With this check, only the batch or commit that contains the output fails, and only
//! once. After that, the engine checks each new output against the topics with a known problem. A
//! message whose output goes to such a topic is postponed at first. Once the problem has lasted for
//! [`GRACE`], the message fails instead.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use keylane_source::{Output, QueueId};

use super::rejections::{Missing, Rejections};
use crate::acl;
use crate::config::is_topic_name;
use crate::native::Code;
use crate::producer::KafkaProducer;

/// How long the first commit waits for a topic that the broker may be creating automatically.
const CREATION_WAIT: Duration = Duration::from_secs(1);
/// How long metadata may take to reach every broker.
pub(super) const GRACE: Duration = Duration::from_secs(5);
pub(crate) const RECHECK_EVERY: Duration = Duration::from_millis(500);
pub(super) const METADATA_TIMEOUT: Duration = Duration::from_secs(2);

/// A topic's number of partitions, or why it cannot be written to.
pub(super) type Partitions = Result<u32, Code>;

/// A topic that is missing or lacks a partition.
struct Suspect {
    /// The highest partition that an output has named.
    partition: u32,
    since: Instant,
    checked_at: Instant,
}

#[derive(Default)]
pub(crate) struct Destinations {
    known: HashMap<String, Partitions>,
    suspects: HashMap<String, Suspect>,
    /// When a metadata request last timed out. No request is sent for a short time afterwards, so
    /// that an outage does not delay every commit.
    timed_out_at: Option<Instant>,
    rejections: Arc<Rejections>,
}

impl Destinations {
    pub(crate) fn new(rejections: Arc<Rejections>) -> Self {
        Self { rejections, ..Self::default() }
    }

    /// Checks that each output's topic and partition exist. If no metadata response arrives, the
    /// outputs are accepted, and sending them reports the outage.
    pub(crate) fn verify(
        &mut self,
        producer: &KafkaProducer,
        outputs: &[Output],
    ) -> Result<(), String> {
        let is_same = |one: &Output, next: &Output| {
            one.topic() == next.topic() && one.partition() == next.partition()
        };
        for output in outputs.chunk_by(is_same).map(|run| &run[0]) {
            let (topic, partition) = (output.topic(), output.partition().unwrap_or(0));
            let cached = self.known.get(topic).map(|found| check(output, *found));
            match (cached, self.suspects.get_mut(topic)) {
                (Some(Ok(())), _) => continue,
                (Some(error), Some(suspect)) => {
                    suspect.partition = suspect.partition.max(partition);
                    return error;
                }
                _ => check_name(topic)?,
            }
            if self.timed_out_at.is_some_and(|at| at.elapsed() < METADATA_TIMEOUT) {
                continue;
            }
            let since = Instant::now();
            let Some(found) = await_topic(producer, topic, since) else {
                self.timed_out_at = Some(Instant::now());
                continue;
            };
            self.known.insert(topic.to_owned(), found);
            if let Err(error) = check(output, found) {
                let suspect = Suspect { partition, since, checked_at: since };
                self.suspects.insert(topic.to_owned(), suspect);
                self.rejections.set_missing(topic, Some(Missing { found, is_confirmed: false }));
                return Err(error);
            }
        }
        Ok(())
    }

    /// Returns the number of partitions of a topic that was just verified.
    pub(super) fn partitions(&self, topic: &str) -> Result<u32, String> {
        let found = self.known.get(topic).and_then(|found| found.ok()).filter(|count| *count > 0);
        found.ok_or_else(|| format!("look up output topic {topic:?}: no response"))
    }

    /// Selects a partition for each verified output that has neither a key nor a partition. They all
    /// get the same one, which keeps the order of `input`, their messages' queue.
    pub(crate) fn place_keyless(
        &self,
        outputs: &mut [Output],
        input: QueueId,
    ) -> Result<(), String> {
        for output in outputs.iter_mut().filter(|output| is_unplaced(output)) {
            let partition = input.index() % self.partitions(output.topic())?;
            *output = output.clone().with_partition(partition);
        }
        Ok(())
    }

    /// Forgets which topics were verified. After a failed output, any of them may have been
    /// deleted.
    pub(crate) fn forget_verified(&mut self) {
        self.known.retain(|topic, _| self.suspects.contains_key(topic));
    }

    /// Looks up the missing topic or partition that was checked least recently, if a check is due.
    pub(crate) fn recheck(&mut self, producer: &KafkaProducer) {
        let due =
            self.suspects.iter_mut().filter(|(_, it)| it.checked_at.elapsed() >= RECHECK_EVERY);
        let Some((topic, suspect)) = due.min_by_key(|(_, it)| it.checked_at) else { return };
        let found = producer.partition_count(topic, METADATA_TIMEOUT);
        suspect.checked_at = Instant::now();
        let (topic, Some(found)) = (topic.clone(), found) else { return };
        if found.is_ok_and(|count| suspect.partition < count) {
            self.suspects.remove(&topic);
            self.rejections.set_missing(&topic, None);
        } else {
            let is_confirmed = suspect.since.elapsed() >= GRACE;
            self.rejections.set_missing(&topic, Some(Missing { found, is_confirmed }));
        }
        self.known.insert(topic, found);
    }
}

/// Returns whether librdkafka would select a random partition for the output.
pub(crate) fn is_unplaced(output: &Output) -> bool {
    output.key().is_none() && output.partition().is_none()
}

fn await_topic(producer: &KafkaProducer, topic: &str, since: Instant) -> Option<Partitions> {
    loop {
        let found = producer.partition_count(topic, METADATA_TIMEOUT)?;
        if found != Err(Code::UNKNOWN_TOPIC) || since.elapsed() >= CREATION_WAIT {
            return Some(found);
        }
        std::thread::sleep(CREATION_WAIT / 10);
    }
}

pub(super) fn check(output: &Output, found: Partitions) -> Result<(), String> {
    let topic = output.topic();
    match (found, output.partition()) {
        (Err(code), _) => {
            Err(format!("output topic {topic:?}: {code}{}", acl::to_produce(code, topic)))
        }
        (Ok(count), Some(partition)) if partition >= count => {
            Err(format!("output topic {topic:?} has no partition {partition}"))
        }
        _ => Ok(()),
    }
}

/// Rejects topic names that cannot be sent at all. The broker validates the rest.
pub(super) fn check_name(topic: &str) -> Result<(), String> {
    if !is_topic_name(topic) {
        return Err(format!("output topic {topic:?} is not a valid name"));
    }
    Ok(())
}
