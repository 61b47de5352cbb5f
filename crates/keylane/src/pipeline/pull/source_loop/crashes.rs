//! The source loop's part of crash isolation.

use std::time::Instant;

use keylane_source::Source;

use super::SourceLoop;
use crate::metrics::CrashMetrics;

impl SourceLoop {
    #[inline]
    pub(super) fn isolate(&mut self, source: &mut dyn Source, now: Instant) {
        let Some(mut isolator) = self.isolator.take() else { return };
        let (queues, mut cx) = self.queues_and_context(source, now);
        isolator.step(queues, &mut cx);
        self.isolator = Some(isolator);
    }

    pub(super) fn crash_metrics(&self) -> CrashMetrics {
        let assigned = self.queues.iter().filter(|queue| queue.state.is_assigned());
        let all = assigned.filter_map(|queue| queue.crashes.record());
        CrashMetrics {
            isolated_queues: all.clone().filter(|evidence| evidence.is_isolated()).count() as u64,
            suspects: all.map(|evidence| evidence.suspects()).sum(),
            blamed: self.counters.blamed,
        }
    }
}
