//! The messages of a run, in production order: read from a file, or synthetic. Every pass over them
//! yields the same messages.

use std::collections::HashMap;

use bytes::Bytes;
use keylane_cli::text::printable;
use keylane_harness::workload::{Keys, Sizes, Workload as MadeUp};
use keylane_source::{Offset, QueueId};

use super::balances::{Balances, DELAY_COLUMN};
use super::input;
use super::plan::{Input, Plan, RunPlan, Synthetic};
use crate::cli::failure;
use crate::outcome::{Ended, Failure};
use crate::shape::{self, Shape};

/// Describes a run's messages before they are produced.
#[derive(Debug, Clone)]
pub(super) struct Workload {
    input: Input,
    seed: u64,
    /// The number of rows to take from each queue, if the run uses only a sample of a file.
    slice: Option<input::RowCounts>,
    pub(super) shape: Option<Shape>,
    /// Messages that belong to neither a burst nor a failing key.
    pub(super) others: u64,
    /// The queues' names in the input, by index.
    pub(super) queues: Vec<Vec<u8>>,
    pub(super) messages: u64,
    pub(super) keys: u64,
    pub(super) keyless: u64,
    /// The number of messages of the most frequent key. All keyless messages count as one key.
    pub(super) busiest_key: u64,
}

/// One message to produce.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Item {
    /// The index of the message's queue.
    pub(super) queue: u32,
    pub(super) key: Option<Bytes>,
    pub(super) payload: Bytes,
}

impl Workload {
    /// Scans the input to count its queues, keys and messages.
    pub(super) fn new(plan: &Plan, run: RunPlan) -> Ended<Self> {
        let (input, seed, shape) = (plan.input.clone(), plan.seed, plan.shape);
        match &plan.input {
            Input::File { file, key, queue, .. } => {
                let survey = input::survey(file, key, queue, run)?;
                if run.exact && run.messages.is_some_and(|wanted| wanted > survey.rows) {
                    return Err(Failure::usage(format!(
                        "--messages {} is more than {} has: {} rows",
                        run.messages.unwrap_or_default(),
                        file,
                        survey.rows
                    )));
                }
                let input::Survey { queues, is_slice, rows, keys, keyless, busiest_key } = survey;
                Ok(Self {
                    input,
                    seed,
                    shape,
                    others: rows,
                    queues: queues.keys().cloned().collect(),
                    slice: is_slice.then_some(queues),
                    messages: rows,
                    keys,
                    keyless,
                    busiest_key,
                })
            }
            Input::Synthetic(synthetic) => {
                let messages = run.messages.unwrap_or_default();
                let queues = (0..synthetic.queues).map(|n| n.to_string().into_bytes()).collect();
                let (keys, keyless, busiest_key) = (0, 0, 0);
                let mut workload = Self {
                    input,
                    seed,
                    shape,
                    others: 0,
                    slice: None,
                    queues,
                    messages,
                    keys,
                    keyless,
                    busiest_key,
                };
                let mut keys: HashMap<_, u64> = HashMap::new();
                workload.each(|item| {
                    *keys.entry(item.key).or_default() += 1;
                    Ok(())
                })?;
                let others = keys.iter().filter(|(key, _)| shape::is_other(key.as_deref()));
                workload.others = others.map(|(_, count)| count).sum();
                workload.keys = keys.len() as u64;
                workload.busiest_key = keys.into_values().max().unwrap_or(0);
                Ok(workload)
            }
        }
    }

    /// Returns the test kit's generator of synthetic messages, or `None` if the input is a file.
    pub(super) fn synthetic_workload(&self, topic: &str) -> Option<MadeUp> {
        let Input::Synthetic(Synthetic { queues, keys, skew, hot_key, payload }) = self.input
        else {
            return None;
        };
        let keys = match (hot_key, skew) {
            (hot, _) if hot > 0.0 => Keys::hot(keys.into(), hot),
            (_, skew) if skew > 0.0 => Keys::zipf(keys.into(), skew),
            _ => Keys::uniform(keys.into()),
        };
        let synthetic_workload =
            MadeUp::new(self.seed).queues(topic, queues).messages(self.messages);
        Some(synthetic_workload.keys(keys).sizes(Sizes::Fixed(payload as usize)))
    }

    /// Returns a queue's name in printable form.
    pub(super) fn queue_name(&self, index: usize) -> String {
        match self.queues.get(index).map(|name| printable(name, usize::MAX)) {
            None => format!("queue {index}"),
            Some(name) if name.is_empty() => "(empty)".to_owned(),
            Some(name) => name,
        }
    }

    /// Returns a text that identifies the workload: equal texts mean equal messages.
    pub(super) fn fingerprint(&self) -> String {
        let Self { input, seed, messages, .. } = self;
        match input {
            Input::File { file, key, queue, .. } => format!(
                "{messages} rows of {}, key {key}, queue {queue}{}",
                file.name(),
                if self.slice.is_some() { ", a share of each queue" } else { "" }
            ),
            Input::Synthetic(synthetic) => {
                format!("{messages} synthetic messages, seed {seed}, {synthetic:?}")
            }
        }
    }

    /// Passes each message to `take` in order, and stops at its first error.
    pub(super) fn each(&self, mut take: impl FnMut(Item) -> Ended) -> Ended {
        match &self.input {
            Input::Synthetic(synthetic) => self.each_synthetic(synthetic.keys, take),
            Input::File { file, key, queue, .. } => {
                let mut rows = file.rows(key, queue)?;
                let mut text = Vec::new();
                let (mut taken, mut left) = (0, self.slice.clone());
                while taken < self.messages {
                    let Some(row) = rows.next_row().map_err(failure)? else {
                        return Err(Failure::Other(format!(
                            "{file} has become shorter while it was read"
                        )));
                    };
                    let name = row.queue;
                    if left.as_mut().is_some_and(|left| !input::take_row(left, name)) {
                        continue;
                    }
                    taken += 1;
                    let queue = self.queues.binary_search_by(|known| known[..].cmp(name));
                    let Some(queue) = queue.ok().and_then(|index| u32::try_from(index).ok()) else {
                        return Err(Failure::Other(format!(
                            "{file} has changed while it was read"
                        )));
                    };
                    row.write_to(&mut text);
                    take(Item {
                        queue,
                        key: row.key.map(Bytes::copy_from_slice),
                        payload: Bytes::copy_from_slice(&text),
                    })?;
                }
                Ok(())
            }
        }
    }

    /// Generates synthetic messages round-robin across the queues, so that they grow evenly.
    fn each_synthetic(&self, keys: u32, mut take: impl FnMut(Item) -> Ended) -> Ended {
        let Some(synthetic_workload) = self.synthetic_workload("load") else { return Ok(()) };
        let queues = u32::try_from(self.queues.len()).unwrap_or(u32::MAX);
        for number in 0..self.messages {
            let queue = u32::try_from(number % u64::from(queues)).unwrap_or(0);
            let offset = Offset::new(number / u64::from(queues)).unwrap_or(Offset::MAX);
            let message = synthetic_workload.message(QueueId::new("load", queue), offset);
            let (key, payload) = (message.key_bytes().cloned(), message.payload_bytes().cloned());
            let placed = self.shape.and_then(|shape| shape.place(number, queues, keys, self.seed));
            let (queue, key) = placed.map_or((queue, key), |(queue, key)| (queue, Some(key)));
            take(Item { queue, key, payload: payload.unwrap_or_default() })?;
        }
        Ok(())
    }

    /// Computes the balances of the first `counts[queue]` messages of each queue, in order. Returns
    /// `None` unless the input is the flights data.
    pub(super) fn balances(&self, counts: &[u64]) -> Ended<Option<Balances>> {
        let Input::File { file, key, queue, flights: true } = &self.input else { return Ok(None) };
        let column = file.rows(key, queue)?.column("dep_delay");
        if column != Some(DELAY_COLUMN) {
            return Err(Failure::Other(format!("{file}: dep_delay is not column {DELAY_COLUMN}")));
        }
        let mut balances = Balances::new(self.queues.len());
        let mut left = counts.to_vec();
        self.each(|item| {
            let left = left.get_mut(item.queue as usize).filter(|left| **left > 0);
            if let Some(left) = left {
                *left -= 1;
                let applied = balances.apply(
                    item.queue,
                    item.key.as_deref().unwrap_or_default(),
                    &item.payload,
                );
                applied.map_err(|error| Failure::other(file, error))?;
            }
            Ok(())
        })?;
        Ok(Some(balances))
    }
}
