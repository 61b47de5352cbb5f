//! Flushes the listener's outputs between the periodic commits, so that they are readable soon.
//!
//! After a quiet time, a flush follows its request at once. Under load, flushes keep an interval,
//! in which the outputs of all queues collect into large requests.

use std::time::{Duration, Instant};

use keylane_source::Source;

use super::SourceLoop;

/// The time between two flushes without transactions. A flush costs a request for each destination
/// queue, or one sync of the embedded log.
const SEND_INTERVAL: Duration = Duration::from_millis(20);

impl SourceLoop {
    /// Returns when the next flush is due, if one was requested.
    pub(super) fn next_flush(&self) -> Option<Instant> {
        self.shared.signals.is_flush_requested().then_some(self.flush_at)
    }

    pub(super) fn flush_outputs(&mut self, source: &mut dyn Source, now: Instant) {
        if self.next_flush().is_none_or(|at| now < at) {
            return;
        }
        self.shared.signals.begin_flush();
        let interval = source.transactions().and(self.config.transaction_interval);
        self.flush_at = now + interval.unwrap_or(SEND_INTERVAL);
        let (queues, mut cx) = self.queues_and_context(source, now);
        queues.flush_outputs(&mut cx);
    }
}
