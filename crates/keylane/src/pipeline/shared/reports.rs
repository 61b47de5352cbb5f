//! Reports events to the log and to the user's observer.

use std::any::Any;
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Instant;

use keylane_source::QueueId;
use log::Level;
use parking_lot::Mutex as Plain;

use super::log_limit::LogLimit;
use crate::observer::{Event, Observer};
use crate::pipeline::shared::user_code::panic_text;
use crate::report::StopReport;
use crate::sync::{AtomicBool, Mutex, Ordering};
use crate::text::without_keys;

/// The consumer's event reporter. It can defer events until no engine lock is held.
pub(crate) struct Reports {
    observer: Option<Arc<dyn Observer>>,
    /// The source thread's deferred events, which the next `flush` reports.
    deferred: Mutex<Vec<Event>>,
    /// For each queue, the unreported number of messages that finished after their epoch had ended.
    stale: Plain<BTreeMap<QueueId, u64>>,
    /// Whether the consumer has stopped. Events from shards are dropped from then on.
    has_ended: AtomicBool,
    log_limit: Plain<LogLimit>,
    logs_keys: bool,
}

impl Reports {
    pub(super) fn new(observer: Option<Arc<dyn Observer>>) -> Self {
        let (deferred, stale) = (Mutex::default(), Plain::default());
        Self {
            observer,
            deferred,
            stale,
            has_ended: AtomicBool::new(false),
            log_limit: Plain::default(),
            logs_keys: false,
        }
    }

    pub(crate) fn set_log_keys(&mut self, enable: bool) {
        self.logs_keys = enable;
    }

    /// Runs `format` for a text that will be logged, which omits keys unless `log_keys` is set.
    pub(crate) fn for_log<T>(&self, format: impl FnOnce() -> T) -> T {
        if self.logs_keys { format() } else { without_keys(format) }
    }

    /// Defers a log line that has no event until [`flush`](Self::flush).
    pub(crate) fn defer_line(&self, level: Level, line: String) {
        self.log_limit.lock().summaries.push((level, line));
    }

    /// Defers an event until [`flush`](Self::flush), because the observer may need a lock that the
    /// caller holds.
    pub(crate) fn defer(&self, event: Event) {
        self.deferred.lock().push(event);
    }

    /// Reports the deferred events and log summaries. Must not be called under an engine lock.
    pub(crate) fn flush(&self) {
        let summaries = std::mem::take(&mut self.log_limit.lock().summaries);
        for (level, line) in summaries {
            log::log!(target: "keylane", level, "{line}");
        }
        let events = std::mem::take(&mut *self.deferred.lock());
        events.iter().for_each(|event| self.now(event));
    }

    /// Logs an event, and passes it to the observer. Must not be called under an engine lock.
    pub(crate) fn now(&self, event: &Event) {
        self.log(event);
        let Some(observer) = &self.observer else { return };
        if let Err(panic) = catch_unwind(AssertUnwindSafe(|| observer.event(event))) {
            self.log_panic("the observer", panic);
        }
    }

    /// Logs a panic of user code that can panic for every message. The observer is not told.
    pub(crate) fn log_panic(&self, what: &'static str, panic: Box<dyn Any + Send>) {
        self.log(&Event::HookPanicked { what, error: panic_text(panic) });
    }

    fn log(&self, event: &Event) {
        let level = self.log_limit.lock().level(event);
        log::log!(target: "keylane", level, "{}", self.for_log(|| event.to_string()));
    }

    /// Reports a shard's event, unless the consumer has stopped. A ticket can be dropped, and cause
    /// events, long after the stop.
    pub(super) fn report_from_shard(&self, event: &Event) {
        if !self.has_ended.load(Ordering::Relaxed) {
            self.now(event);
        }
    }

    /// Counts messages that finished after their epoch had ended.
    pub(super) fn add_stale(&self, messages: impl Iterator<Item = (QueueId, u64)>) {
        let mut stale = self.stale.lock();
        messages.for_each(|(queue, n)| *stale.entry(queue).or_default() += n);
    }

    /// Defers a single event for all late completions so far, instead of one for each call.
    pub(crate) fn stale(&self) {
        let stale = std::mem::take(&mut *self.stale.lock());
        if !stale.is_empty() {
            self.defer(Event::StaleCompletions { queues: stale.into_iter().collect() });
        }
    }

    /// Prepares the summaries of suppressed log lines, if the current period has ended.
    pub(crate) fn summarise(&self, now: Instant) {
        self.for_log(|| self.log_limit.lock().tick(now));
    }

    /// Defers the final `Stopped` event, after any pending late completions and log summaries.
    pub(crate) fn end(&self, report: &StopReport) {
        self.stale();
        self.for_log(|| self.log_limit.lock().end_period());
        self.has_ended.store(true, Ordering::Relaxed);
        let summary = std::fmt::from_fn(|f| report.describe(f));
        self.defer(Event::Stopped { summary: self.for_log(|| summary.to_string()) });
    }
}
