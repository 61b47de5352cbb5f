//! Reports retries as health problems. Each cause is one problem, however many shards and keys it
//! affects. Retries that persist are reported as an error.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::time::{Duration, Instant};

use super::{LETTER_OVERDUE, SourceLoop};
use crate::health::{Problem, ProblemKind};
use crate::pipeline::shard::Retries;

/// The number of causes that get their own health problem. All other causes share a single problem.
const NAMED: usize = 5;

impl SourceLoop {
    /// Returns one problem for all keys that have been failing for at least the `after` duration.
    /// The problem names the oldest failure.
    pub(super) fn failing_keys_problem(&self, now: Instant, after: Duration) -> Option<Problem> {
        let mut keys = 0;
        let (lasting, Retries { cause, example, .. }) = (self.shards.iter())
            .filter_map(|cell| {
                cell.shard.lock().reports().failing(now, after, after.min(LETTER_OVERDUE))
            })
            .inspect(|(_, retries)| keys += retries.keys)
            .max_by_key(|(lasting, _)| *lasting)?;
        let what = format!("keys that keep failing: {keys}, such as {example}");
        Some(Problem { cause, lasting, ..Problem::new(ProblemKind::KeyFailing, None, what) })
    }

    /// Appends one retry problem per cause. Also sets the cause of existing problems that quote one
    /// of the errors.
    pub(super) fn add_retry_problems(&self, problems: &mut Vec<Problem>) {
        let mut by_cause = BTreeMap::new();
        for cell in self.shards.iter() {
            let found = cell.shard.lock().reports().backing_off();
            for retries in found {
                match by_cause.entry(retries.cause.clone()) {
                    Entry::Vacant(entry) => _ = entry.insert((Some(cell.index), retries)),
                    Entry::Occupied(entry) => {
                        let (only_shard, known) = entry.into_mut();
                        *only_shard = None;
                        known.keys += retries.keys;
                    }
                }
            }
        }
        let mut causes: Vec<_> = by_cause.into_values().collect();
        causes.sort_by_key(|(_, retries)| Reverse(retries.keys));
        let others: usize = causes.iter().skip(NAMED).map(|(_, retries)| retries.keys).sum();
        for (shard, retries) in causes.into_iter().take(NAMED) {
            let quotes =
                [format!("error: {}", retries.error), format!("error: {:?}", retries.error)];
            for problem in problems.iter_mut().filter(|it| it.cause.is_none()) {
                if !retries.error.is_empty() && quotes.iter().any(|it| problem.what.contains(it)) {
                    problem.cause.clone_from(&retries.cause);
                }
            }
            let shard = shard.map(|shard| format!("shard {shard}: ")).unwrap_or_default();
            let (keys, example) = (retries.keys, retries.example);
            let wait = if keys == 1 { "key waits" } else { "keys wait" };
            let what = format!(
                "{shard}{keys} {wait} for a retry: {example} \
                 (in a service, `keylane unblock` ends the wait)"
            );
            problems.push(Problem {
                cause: retries.cause,
                ..Problem::new(ProblemKind::Retry, None, what)
            });
        }
        if others > 0 {
            let what = format!("keys that wait for a retry after other errors: {others}");
            problems.push(Problem::new(ProblemKind::Retry, None, what));
        }
    }
}
