//! One batch of the engine, from its first request to its result. A state machine without clock or
//! I/O.
//!
//! A broker refuses a request that skips a sequence number, so no output overtakes an earlier one.
//! But it accepts any number as a producer's first in a partition: if the first request fails, the
//! second is stored. So a partition that has stored nothing of this producer gets only one output
//! of a batch, and the others are held back until that one is stored.

use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::time::Instant;

use keylane_source::{Output, OutputBatch, QueueId, SourceError, Unsent};

use crate::native::Partitioner;

/// The partitions in which the broker checks one producer's sequence numbers.
#[derive(Debug)]
pub(super) struct Sequenced {
    partitioner: Partitioner,
    topics: HashMap<String, Topic>,
}

#[derive(Debug)]
struct Topic {
    partitions: u32,
    /// The partitions that have stored no output yet.
    unchecked: HashSet<u32>,
}

impl Sequenced {
    pub(super) fn new(partitioner: Partitioner) -> Self {
        Self { partitioner, topics: HashMap::new() }
    }

    pub(super) fn set_partitions(&mut self, name: &str, partitions: u32) {
        if self.topics.get(name).is_none_or(|topic| topic.partitions != partitions) {
            let topic = Topic { partitions, unchecked: (0..partitions).collect() };
            self.topics.insert(name.to_owned(), topic);
        }
    }

    /// Calls `visit` with the index and the partition of each output whose partition is unchecked.
    fn for_unchecked<'a>(&self, outputs: &'a [Output], mut visit: impl FnMut(usize, &'a str, u32)) {
        let mut start = 0;
        for run in outputs.chunk_by(|one, next| one.topic() == next.topic()) {
            let topic = self.topics.get(run[0].topic());
            if let Some(topic) = topic.filter(|topic| !topic.unchecked.is_empty()) {
                for (index, output) in (start..).zip(run) {
                    let by_key = || self.partitioner.select(output.key(), topic.partitions);
                    let partition = output.partition().unwrap_or_else(by_key);
                    if topic.unchecked.contains(&partition) {
                        visit(index, output.topic(), partition);
                    }
                }
            }
            start += run.len();
        }
    }
}

/// A batch in progress.
#[derive(Debug)]
pub(super) struct Flight {
    pub(super) queue: QueueId,
    deadline: Option<Instant>,
    /// The outputs in the order in which they are enqueued, which keeps the order of each partition.
    outputs: Vec<Output>,
    /// Each output's index in the engine's batch.
    indexes: Vec<usize>,
    /// The outputs to enqueue, or in flight. Earlier ones are stored, and later ones held back.
    current: Range<usize>,
    /// The outputs that are the first in their partition: each one's index in the engine's batch,
    /// and its partition.
    openers: Vec<(usize, u32)>,
}

impl Flight {
    pub(super) fn new(batch: OutputBatch, sequenced: &Sequenced) -> Self {
        let OutputBatch { queue, outputs, deadline, .. } = batch;
        let mut openers = Vec::new();
        let mut opened = HashSet::new();
        let mut held = Vec::new();
        sequenced.for_unchecked(&outputs, |index, topic, partition| {
            if opened.insert((topic, partition)) {
                openers.push((index, partition));
            } else {
                held.push(index);
            }
        });
        let current = 0..outputs.len() - held.len();
        let (indexes, outputs) = if held.is_empty() {
            ((0..outputs.len()).collect(), outputs)
        } else {
            let mut all: Vec<_> = outputs.into_iter().enumerate().collect();
            all.sort_by_cached_key(|(index, _)| held.binary_search(index).is_ok());
            all.into_iter().unzip()
        };
        Self { queue, deadline, outputs, indexes, current, openers }
    }

    pub(super) fn current(&self) -> &[Output] {
        &self.outputs[self.current.clone()]
    }

    pub(super) fn is_expired(&self, now: Instant) -> bool {
        self.deadline.is_some_and(|deadline| deadline <= now)
    }

    /// Records the partitions that have stored their first output. `stored` has a flag for each of
    /// the current outputs.
    pub(super) fn record_openers(&mut self, stored: &[bool], sequenced: &mut Sequenced) {
        for (index, partition) in self.openers.drain(..) {
            let Ok(at) = self.indexes[..stored.len()].binary_search(&index) else { continue };
            if stored[at]
                && let Some(topic) = sequenced.topics.get_mut(self.outputs[at].topic())
            {
                topic.unchecked.remove(&partition);
            }
        }
    }

    /// Proceeds to the outputs that were held back, once the current ones are stored. Returns
    /// whether there are any.
    pub(super) fn advance(&mut self) -> bool {
        self.current = self.current.end..self.outputs.len();
        !self.current.is_empty()
    }

    /// Returns the outputs that have to be sent again: those that are not `stored`, and the later
    /// ones of their keys. `stored` is empty if the current outputs were not enqueued.
    pub(super) fn fail(self, stored: &[bool], error: SourceError) -> Unsent {
        let start = self.current.start;
        let mut broken = HashSet::new();
        let mut unsent = Vec::new();
        for (at, output) in self.outputs[start..].iter().enumerate() {
            let key = (output.topic(), output.key());
            if stored.get(at) != Some(&true) || broken.contains(&key) {
                broken.insert(key);
                unsent.push((self.indexes[start + at], output.clone()));
            }
        }
        let mut unsent = Unsent::new(unsent, error);
        unsent.is_in_doubt = !stored.is_empty();
        unsent
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a batch for the two partitions of a topic. Each letter is a key: `a` and `b` go to
    /// the first partition, and `x` to the second.
    fn batch(keys: &str) -> OutputBatch {
        let output = |key: char| {
            Output::to("t").with_key(key.to_string()).with_partition(u32::from(key == 'x'))
        };
        OutputBatch::new(QueueId::new("in", 0), keys.chars().map(output).collect(), None)
    }

    fn keys(flight: &Flight) -> String {
        flight.current().iter().map(|output| char::from(output.key().unwrap()[0])).collect()
    }

    fn sequenced() -> Sequenced {
        let mut sequenced = Sequenced::new(Partitioner::Murmur2);
        sequenced.set_partitions("t", 2);
        sequenced
    }

    fn unsent(flight: Flight, stored: &[bool]) -> Vec<usize> {
        let unsent = flight.fail(stored, SourceError::retryable("refused"));
        let mut indexes: Vec<_> = unsent.outputs.iter().map(|(index, _)| *index).collect();
        indexes.sort_unstable();
        indexes
    }

    #[test]
    fn a_partition_gets_one_output_until_it_has_stored_one() {
        let mut sequenced = sequenced();
        let mut flight = Flight::new(batch("abxax"), &sequenced);
        assert_eq!(keys(&flight), "ax");
        flight.record_openers(&[true, false], &mut sequenced);
        assert_eq!(unsent(flight, &[true, false]), [1, 2, 3, 4]);

        let mut flight = Flight::new(batch("bxxa"), &sequenced);
        assert_eq!(keys(&flight), "bxa");
        flight.record_openers(&[true; 3], &mut sequenced);
        assert!(flight.advance());
        assert_eq!(keys(&flight), "x");
        assert_eq!(unsent(flight, &[]), [2]);

        let mut flight = Flight::new(batch("xxab"), &sequenced);
        assert_eq!(keys(&flight), "xxab");
        assert!(!flight.advance());
    }

    #[test]
    fn a_failed_output_is_repeated_with_the_later_ones_of_its_key() {
        let flight = Flight::new(batch("aabxa"), &Sequenced::new(Partitioner::Murmur2));
        assert_eq!(unsent(flight, &[true, false, true, true, true]), [1, 4]);
    }
}
