//! Explains why commits stay in doubt after a transaction has ended without a result.
//!
//! Their outcome is looked up until it is known. Each lookup may fail quickly, so no single request
//! becomes overdue.

use std::collections::HashMap;

use keylane_source::QueueId;

use super::FAILING_AFTER;

/// The partitions whose commit may or may not be stored.
#[derive(Debug, Default)]
pub(super) struct InDoubt(HashMap<QueueId, Lookups>);

#[derive(Debug, Default)]
struct Lookups {
    ticks: u64,
    last_failure: Option<String>,
}

impl InDoubt {
    pub(super) fn on_failed_lookup(&mut self, queue: QueueId, cause: String) {
        self.0.entry(queue).or_default().last_failure = Some(cause);
    }

    /// Counts a tick for the partitions that are still in doubt. Returns the overdue partitions,
    /// each with the reason.
    pub(super) fn tick(&mut self, queues: &[QueueId]) -> Vec<(QueueId, String)> {
        self.0.retain(|queue, _| queues.contains(queue));
        let mut overdue = Vec::new();
        for &queue in queues {
            let lookups = self.0.entry(queue).or_default();
            lookups.ticks += 1;
            if lookups.ticks > FAILING_AFTER {
                let cause = lookups.last_failure.as_deref();
                let cause = cause.unwrap_or("look up the committed offset: no response");
                overdue.push((queue, format!("a transaction may have committed or not: {cause}")));
            }
        }
        overdue
    }
}
