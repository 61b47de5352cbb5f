//! Tells the log and the observer of events.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Instant;

use keylane_source::QueueId;
use parking_lot::Mutex as Plain;

use super::log_limit::LogLimit;
use crate::observer::{Event, Observer};
use crate::pipeline::shared::user_code::panic_text;
use crate::sync::{AtomicBool, Mutex, Ordering};

/// See the module's description.
pub(crate) struct Reports {
    observer: Option<Arc<dyn Observer>>,
    /// Events of the source thread that were not reported yet.
    later: Mutex<Vec<Event>>,
    /// Messages finished too late to count, by queue, that were not reported yet.
    stale: Plain<BTreeMap<QueueId, u64>>,
    /// The end was reported: no event follows it.
    has_ended: AtomicBool,
    log_limit: Plain<LogLimit>,
}

impl Reports {
    pub(super) fn new(observer: Option<Arc<dyn Observer>>) -> Self {
        let (later, stale) = (Mutex::default(), Plain::default());
        Self {
            observer,
            later,
            stale,
            has_ended: AtomicBool::new(false),
            log_limit: Plain::default(),
        }
    }

    /// Keeps an event until [`flush`](Self::flush): an observer may want a lock that is held now.
    pub(crate) fn later(&self, event: Event) {
        self.later.lock().push(event);
    }

    /// Reports the events that were kept. Not to be called under a lock of the engine.
    pub(crate) fn flush(&self) {
        let summaries = std::mem::take(&mut self.log_limit.lock().summaries);
        for (level, line) in summaries {
            log::log!(target: "keylane", level, "{line}");
        }
        let events = std::mem::take(&mut *self.later.lock());
        events.iter().for_each(|event| self.now(event));
    }

    /// Logs an event and tells the observer. Not to be called under a lock of the engine.
    pub(crate) fn now(&self, event: &Event) {
        let level = self.log_limit.lock().level(event);
        log::log!(target: "keylane", level, "{event}");
        let Some(observer) = &self.observer else { return };
        if let Err(panic) = catch_unwind(AssertUnwindSafe(|| observer.event(event))) {
            // Before the log is asked whether it wants to know: the payload is not to be dropped here.
            let what = panic_text(panic);
            log::error!(target: "keylane", "the observer panicked: {what}");
        }
    }

    /// Reports an event of a shard, unless the consumer has ended: a ticket may be dropped long after
    /// that, together with all that belonged to it.
    pub(super) fn of_shard(&self, event: &Event) {
        if !self.has_ended.load(Ordering::Relaxed) {
            self.now(event);
        }
    }

    /// Counts messages that listeners have finished too late.
    pub(super) fn add_stale(&self, messages: impl Iterator<Item = (QueueId, u64)>) {
        let mut stale = self.stale.lock();
        messages.for_each(|(queue, n)| *stale.entry(queue).or_default() += n);
    }

    /// Keeps one event for all of these: calls return one by one.
    pub(crate) fn stale(&self) {
        let stale = std::mem::take(&mut *self.stale.lock());
        if !stale.is_empty() {
            self.later(Event::StaleCompletions { queues: stale.into_iter().collect() });
        }
    }

    /// Summarises repeated log lines, if their period is over.
    pub(crate) fn summarise(&self, now: Instant) {
        self.log_limit.lock().tick(now);
    }

    /// Keeps the last event.
    pub(crate) fn end(&self, summary: String) {
        self.stale();
        self.log_limit.lock().end_period();
        self.has_ended.store(true, Ordering::Relaxed);
        self.later(Event::Stopped { summary });
    }
}
