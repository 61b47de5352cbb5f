//! The first pass over a CSV file.
//!
//! A file is read twice, once to learn its queues and once to write them, so that memory does not
//! grow with it, and so that a bad row is found before anything was written.

use std::collections::{BTreeSet, HashMap};
use std::hash::{BuildHasher, RandomState};
use std::path::Path;

use keylane_cli::csv::{QueueBy, Rows};

use crate::cli::failure;
use crate::outcome::{Ended, Failure};

/// As many as a topic of the embedded log can have.
const QUEUES_MAX: usize = 65_536;

/// What one pass over a file tells.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Survey {
    /// The queues' names, sorted: a queue's index is its place here.
    pub(super) queues: Vec<Vec<u8>>,
    pub(super) rows: u64,
    /// Distinct keys, and rows without one.
    pub(super) keys: u64,
    pub(super) keyless: u64,
    /// Rows of the key that has most; those without one count as one.
    pub(super) busiest_key: u64,
}

/// Reads the first rows (all, without a number) to learn what is in them.
pub(super) fn survey(path: &Path, key: &str, queue: &QueueBy, limit: Option<u64>) -> Ended<Survey> {
    let mut rows = Rows::open(path, key, queue).map_err(failure)?;
    let mut queues = BTreeSet::new();
    let mut keys: HashMap<u64, u64> = HashMap::new();
    let hasher = RandomState::new();
    let (mut count, mut keyless) = (0, 0);
    while limit.is_none_or(|limit| count < limit) {
        let Some(row) = rows.next_row().map_err(failure)? else { break };
        count += 1;
        match row.key {
            None => keyless += 1,
            Some(key) => *keys.entry(hasher.hash_one(key)).or_default() += 1,
        }
        if !queues.contains(row.queue) {
            queues.insert(row.queue.to_vec());
        }
        if queues.len() > QUEUES_MAX {
            return Err(Failure::usage(format!(
                "{}: column {queue} has more than {QUEUES_MAX} different values in its first \
                 {count} rows, which is the limit on queues",
                path.display()
            )));
        }
    }
    if count == 0 {
        return Err(Failure::usage(format!("{} has no rows", path.display())));
    }
    let queues = queues.into_iter().collect();
    let busiest_key = keys.values().copied().max().unwrap_or(0).max(keyless);
    Ok(Survey { queues, rows: count, keys: keys.len() as u64, keyless, busiest_key })
}
