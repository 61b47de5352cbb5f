//! Connects the [window](Window) to the workers, the queues and the budget.

use std::sync::Arc;
use std::time::Instant;

use crate::config::Config;
use crate::listener::Factory;
use crate::pipeline::flow::permits::Permits;
use crate::pipeline::pull::budget::Budget;
use crate::pipeline::pull::queues::Queues;
use crate::pipeline::pull::window::Window;

/// The window of a consumer that sizes it by time.
pub(super) struct Sizing {
    window: Window,
    workers: Workers,
    /// The last admission left messages that a larger window would have taken.
    is_full: bool,
}

/// What limits the messages in calls.
struct Workers {
    /// `None` with an async listener.
    threads: Option<usize>,
    permits: Option<Arc<Permits>>,
    messages_per_call: usize,
}

impl Workers {
    fn capacity(&self) -> usize {
        let permits = self.permits.as_ref().map(|permits| permits.limit());
        let calls = self.threads.into_iter().chain(permits).min().unwrap_or(usize::MAX);
        calls.saturating_mul(self.messages_per_call)
    }
}

impl Sizing {
    /// `None` if the window is fixed.
    pub(super) fn new(config: &Config, factory: &Factory, now: Instant) -> Option<Self> {
        // An orderly listener's batch has one key, so it fills from parked messages.
        let fills_batches = !factory.per_message && !factory.one_lane;
        let workers = Workers {
            threads: factory.futures.is_none().then_some(config.shards),
            permits: factory.permits.clone(),
            messages_per_call: if fills_batches { config.batch_max } else { 1 },
        };
        config.has_timed_window().then(|| {
            let window = Window::new(config.in_flight_max, workers.capacity(), now);
            Self { window, workers, is_full: false }
        })
    }

    pub(super) fn is_full(&self) -> bool {
        self.is_full
    }

    /// Takes the result of a sweep of a full window: whether a worker is idle or cannot fill its batch.
    pub(super) fn swept(&mut self, lacks_messages: bool) {
        self.window.sample(self.workers.capacity(), lacks_messages);
    }

    /// Applies the window's size before an admission.
    pub(super) fn resize(&mut self, budget: &mut Budget, queues: &Queues) {
        if self.window.size() != budget.window() {
            budget.resize(self.window.size(), queues.used());
        }
    }

    /// Takes the state after an admission. `finished` counts the messages since the start.
    pub(super) fn admitted(
        &mut self,
        budget: &Budget,
        queues: &Queues,
        finished: u64,
        now: Instant,
    ) {
        self.window.measure(finished, now);
        self.is_full = budget.is_narrowed() && queues.await_growth(budget);
    }
}
