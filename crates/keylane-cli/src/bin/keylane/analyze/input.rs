//! Fills a sample from a file or a topic.

use std::collections::HashMap;

use keylane_cli::csv::Rows;
use keylane_cli::{Failure, Result};
use keylane_source::{Position, TopicClient, read_range};
use xxhash_rust::xxh3::xxh3_64;

use super::sample::Sample;
use crate::output::Progress;

const PROGRESS_EVERY: usize = 4_096;

pub(super) fn csv(mut rows: Rows, limit: u32) -> Result<Sample> {
    let (mut sample, mut progress) = (Sample::default(), Progress::start("reading"));
    let mut indices = HashMap::new();
    while let Some(row) = rows.next_row()? {
        if sample.entries.len() == limit as usize {
            sample.is_partial = true;
            break;
        }
        let next = indices.len();
        let index = *indices.entry(xxh3_64(row.queue)).or_insert(next);
        sample.push(partition(index)?, row.key, row.size());
        if sample.entries.len().is_multiple_of(PROGRESS_EVERY) {
            progress.update(sample.entries.len() as u64, None);
        }
    }
    Ok(sample)
}

/// Each partition contributes in proportion to its offset range, which preserves their imbalance.
pub(super) fn topic(
    client: &mut dyn TopicClient,
    topic: &str,
    limit: u32,
    from_start: bool,
) -> Result<Sample> {
    let (mut sample, mut progress) = (Sample::default(), Progress::start("sampling"));
    let queues = client.queues(topic)?;
    let lengths = queues.iter().map(|(_, range)| u128::from(range.start.distance_to(range.end)));
    let mut unvisited: u128 = lengths.sum();
    let expected = u64::try_from(unvisited.min(limit.into())).ok();
    let mut unassigned = u128::from(limit);
    for (index, (queue, range)) in queues.into_iter().enumerate() {
        let length = u128::from(range.start.distance_to(range.end));
        let share = (length * unassigned / unvisited.max(1)).min(length);
        (unvisited, unassigned) = (unvisited - length, unassigned - share);
        sample.is_partial |= share < length;
        let (index, share) = (partition(index)?, usize::try_from(share).unwrap_or(usize::MAX));
        let newest = Position::new(range.end.get() - share as u64);
        let newest = newest.filter(|newest| !from_start && *newest > range.start);
        let before = sample.entries.len();
        // The newest offsets may hold no messages, as after a repair of the embedded log.
        for start in newest.into_iter().chain([range.start]) {
            for message in read_range(client, queue, start..range.end).take(share) {
                let message = message?;
                sample.push(index, message.key(), message.size());
                if sample.entries.len().is_multiple_of(PROGRESS_EVERY) {
                    progress.update(sample.entries.len() as u64, expected);
                }
            }
            if sample.entries.len() > before {
                break;
            }
        }
    }
    Ok(sample)
}

fn partition(index: usize) -> Result<u16> {
    u16::try_from(index)
        .map_err(|_| Failure::Usage("the input has more than 65,536 partitions".to_owned()))
}
