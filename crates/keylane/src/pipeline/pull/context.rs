//! The context that the source thread passes to its queues during a step, which is the work between
//! two polls.

use std::sync::Arc;
use std::time::Instant;

use hdrhistogram::Histogram;
use keylane_source::{QueueId, Source};

use super::key_watch::KeyWatch;
use super::numbers::{Counters, Numbers};
use super::routing_pace::RoutingPace;
use crate::config::Config;
use crate::observer::Event;
use crate::pipeline::execute::shards::Shards;
use crate::pipeline::pull::backpressure::Backpressure;
use crate::pipeline::route::order::Order;
use crate::pipeline::route::router::Router;
use crate::pipeline::shared::Shared;

/// The current time, and the parts of the source loop that a queue may use during one step.
pub(crate) struct StepContext<'a> {
    pub(crate) source: &'a mut dyn Source,
    pub(crate) now: Instant,
    pub(crate) config: &'a Config,
    pub(crate) shared: &'a Arc<Shared>,
    pub(crate) backpressure: &'a mut Backpressure,
    pub(crate) order: &'a mut Order,
    pub(crate) keys: &'a mut KeyWatch,
    pub(crate) pace: Option<&'a mut RoutingPace>,
    pub(crate) router: &'a mut Router,
    pub(crate) shards: &'a mut Shards,
    pub(crate) numbers: &'a mut Numbers,
    pub(crate) counters: &'a mut Counters,
    /// Commit latency from request to acknowledgement, in microseconds.
    pub(crate) commit_us: &'a mut Histogram<u64>,
    /// Whether the consumer is shutting down, in which case new fetches are discarded.
    pub(crate) is_stopping: bool,
}

impl StepContext<'_> {
    /// Records that fetched messages of total size `bytes` are no longer needed. Each time such
    /// sizes add up to a quarter of the byte budget, that counts as one *turnover*. Shards use the
    /// number of turnovers to decide when to copy waiting messages, so that their fetch buffers can
    /// be freed.
    pub(super) fn count_finished(&mut self, bytes: usize) {
        if self.backpressure.count_finished(bytes) {
            self.shared.count_turnover();
        }
    }

    /// Resumes a queue at the source, or pauses it if the consumer is stopping or backpressure has
    /// suspended all fetching.
    pub(crate) fn pause_or_resume(&mut self, queue: QueueId) {
        if self.is_stopping || self.backpressure.holds_fetches() {
            self.source.pause(queue);
        } else {
            self.source.resume(queue);
        }
    }

    /// Queues an event for the observer. It is delivered after the step, when no lock is held.
    pub(crate) fn report(&self, event: Event) {
        self.shared.reports.defer(event);
    }
}
