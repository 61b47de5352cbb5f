//! Middleware that observes or changes the engine's calls to a source.
//!
//! A [`Tap`] overrides some calls and forwards all others, including those with a default in
//! [`Source`]. [`Tap::on`] wraps any source and returns a source, so taps can be stacked.
//!
//! ```
//! use std::sync::Arc;
//! use std::sync::atomic::{AtomicU64, Ordering};
//! use std::time::Duration;
//! use keylane_source::{Commit, FetchLimits, QueueId, Source, SourceEvent};
//! use keylane_testkit::script::Script;
//! use keylane_testkit::tap::Tap;
//!
//! /// Counts assignments, and loses every commit.
//! #[derive(Clone, Default)]
//! struct Losing(Arc<AtomicU64>);
//!
//! impl Tap for Losing {
//!     fn event(&mut self, event: &SourceEvent) {
//!         if let SourceEvent::Assigned { .. } = event {
//!             self.0.fetch_add(1, Ordering::Relaxed);
//!         }
//!     }
//!     fn commit(&mut self, _source: &mut dyn Source, _commit: Commit) {}
//! }
//!
//! let queue = QueueId::new("orders", 0);
//! let script = Script::new();
//! script.assign(queue);
//! let losing = Losing::default();
//! let mut source = losing.clone().on(script.source());
//!
//! let (limits, mut events) = (FetchLimits::new(1, 1), Vec::new());
//! source.poll(limits, Duration::ZERO, &mut events)?;
//! assert_eq!((events.len(), losing.0.load(Ordering::Relaxed)), (1, 1));
//! # use keylane_source::{CommitTag, Watermark};
//! # let (watermark, metadata, tag) = (Watermark::ZERO, String::new(), CommitTag(1));
//! # let commit = Commit::new(queue, watermark, metadata, tag);
//! source.commit(commit);
//! assert_eq!(script.committed(queue), None);
//! # Ok::<(), keylane_source::SourceError>(())
//! ```

use std::sync::Arc;
use std::time::Duration;

use keylane_source::wrapper::Wrapper;
use keylane_source::{
    Commit, FetchLimits, LockTag, Output, OutputCheck, Preparation, QueueId, QueueLocks, SeekTo,
    Source, SourceError, SourceEvent, SourceInfo, Transactions,
};

#[cfg(test)]
mod tests;

/// Intercepts the engine's calls to a source; see the [module](self).
///
/// Each method replaces the source's method of the same name, and receives the source so that it
/// can forward the call, which is the default. [`event`](Self::event) and [`closed`](Self::closed)
/// observe the results. The waker and the presence of locks always come from the source.
///
/// The rules of [`Source`] apply: only `poll` and `close` may block.
#[doc(alias("middleware"))]
pub trait Tap: Send {
    /// Wraps a source with this tap.
    fn on<S: Source>(self, source: S) -> Tapped<S, Self>
    where
        Self: Sized,
    {
        Tapped(Pair { source, tap: self, lease: Duration::ZERO, output_max: 0 })
    }

    /// Observes an event from this tap's [`poll`](Self::poll) or [`close`](Self::close), before the
    /// engine does. Default: does nothing.
    fn event(&mut self, _event: &SourceEvent) {}

    /// Intercepts [`Source::poll`].
    ///
    /// # Errors
    ///
    /// By default, the source's errors.
    fn poll(
        &mut self,
        source: &mut dyn Source,
        limits: FetchLimits,
        wait: Duration,
        events: &mut Vec<SourceEvent>,
    ) -> Result<(), SourceError> {
        source.poll(limits, wait, events)
    }

    /// Intercepts [`Source::seek`].
    fn seek(&mut self, source: &mut dyn Source, queue: QueueId, to: SeekTo) {
        source.seek(queue, to);
    }

    /// Intercepts [`Source::pause`].
    fn pause(&mut self, source: &mut dyn Source, queue: QueueId) {
        source.pause(queue);
    }

    /// Intercepts [`Source::resume`].
    fn resume(&mut self, source: &mut dyn Source, queue: QueueId) {
        source.resume(queue);
    }

    /// Intercepts [`Source::commit`].
    fn commit(&mut self, source: &mut dyn Source, commit: Commit) {
        source.commit(commit);
    }

    /// Intercepts [`SourceInfo::metadata_max`](keylane_source::SourceInfo::metadata_max).
    fn metadata_max(&self, source: &dyn Source) -> usize {
        source.info().metadata_max
    }

    /// Intercepts [`Source::look_up_committed`].
    fn look_up_committed(&mut self, source: &mut dyn Source, queue: QueueId) {
        source.look_up_committed(queue);
    }

    /// Intercepts [`Source::prepare`].
    fn prepare(&mut self, source: &mut dyn Source, preparation: &Preparation) {
        source.prepare(preparation);
    }

    /// Intercepts [`Source::settle_start`].
    fn settle_start(&mut self, source: &mut dyn Source, queue: QueueId, start: SeekTo) {
        source.settle_start(queue, start);
    }

    /// Intercepts [`Source::release`].
    fn release(&mut self, source: &mut dyn Source, queue: QueueId) {
        source.release(queue);
    }

    /// Intercepts [`QueueLocks::acquire`], if the source has locks.
    fn acquire(&mut self, locks: &mut dyn QueueLocks, queues: &[QueueId], tag: LockTag) {
        locks.acquire(queues, tag);
    }

    /// Intercepts [`QueueLocks::release`], if the source has locks.
    fn unlock(&mut self, locks: &mut dyn QueueLocks, queues: &[QueueId]) {
        locks.release(queues);
    }

    /// Intercepts [`Transactions::commit`], if the source has transactions.
    fn commit_with(
        &mut self,
        transactions: &mut dyn Transactions,
        commit: Commit,
        outputs: Vec<Output>,
    ) {
        transactions.commit(commit, outputs);
    }

    /// Intercepts [`Source::close`].
    ///
    /// # Errors
    ///
    /// By default, the source's errors.
    fn close(
        &mut self,
        source: &mut dyn Source,
        timeout: Duration,
        events: &mut Vec<SourceEvent>,
    ) -> Result<(), SourceError> {
        source.close(timeout, events)
    }

    /// Called after the source has closed, successfully or not, and its last events were observed.
    /// Default: does nothing.
    fn closed(&mut self) {}
}

/// A source wrapped with a [`Tap`]. Created by [`Tap::on`].
#[derive(Debug)]
pub struct Tapped<S, T>(Pair<S, T>);

/// The source and its tap in one value, which can be borrowed as [`QueueLocks`] or
/// [`Transactions`].
#[derive(Debug)]
struct Pair<S, T> {
    source: S,
    tap: T,
    /// The source's lock lease, cached by the last call of `locks`.
    lease: Duration,
    /// The source's maximum output size, cached by the last call of `transactions`.
    output_max: usize,
}

impl<S, T: Tap> Pair<S, T> {
    fn show(&mut self, events: &[SourceEvent]) {
        events.iter().for_each(|event| self.tap.event(event));
    }
}

impl<S: Source, T: Tap> Wrapper for Tapped<S, T> {
    type Inner = S;

    fn inner(&self) -> &Self::Inner {
        &self.0.source
    }

    fn inner_mut(&mut self) -> &mut Self::Inner {
        &mut self.0.source
    }

    fn wrap_poll(
        &mut self,
        limits: FetchLimits,
        wait: Duration,
        events: &mut Vec<SourceEvent>,
    ) -> Result<(), SourceError> {
        let before = events.len();
        let polled = self.0.tap.poll(&mut self.0.source, limits, wait, events);
        self.0.show(&events[before..]);
        polled
    }

    fn wrap_seek(&mut self, queue: QueueId, to: SeekTo) {
        self.0.tap.seek(&mut self.0.source, queue, to);
    }

    fn wrap_pause(&mut self, queue: QueueId) {
        self.0.tap.pause(&mut self.0.source, queue);
    }

    fn wrap_resume(&mut self, queue: QueueId) {
        self.0.tap.resume(&mut self.0.source, queue);
    }

    fn wrap_commit(&mut self, commit: Commit) {
        self.0.tap.commit(&mut self.0.source, commit);
    }

    fn wrap_look_up_committed(&mut self, queue: QueueId) {
        self.0.tap.look_up_committed(&mut self.0.source, queue);
    }

    fn wrap_prepare(&mut self, preparation: &Preparation) {
        self.0.tap.prepare(&mut self.0.source, preparation);
    }

    fn wrap_settle_start(&mut self, queue: QueueId, start: SeekTo) {
        self.0.tap.settle_start(&mut self.0.source, queue, start);
    }

    fn wrap_release(&mut self, queue: QueueId) {
        self.0.tap.release(&mut self.0.source, queue);
    }

    fn wrap_locks(&mut self) -> Option<&mut dyn QueueLocks> {
        self.0.lease = self.0.source.locks()?.lease();
        Some(&mut self.0)
    }

    fn wrap_transactions(&mut self) -> Option<&mut dyn Transactions> {
        self.0.output_max = self.0.source.transactions()?.output_max();
        Some(&mut self.0)
    }

    fn wrap_close(
        &mut self,
        timeout: Duration,
        events: &mut Vec<SourceEvent>,
    ) -> Result<(), SourceError> {
        let before = events.len();
        let closed = self.0.tap.close(&mut self.0.source, timeout, events);
        self.0.show(&events[before..]);
        self.0.tap.closed();
        closed
    }

    fn wrap_info(&self) -> SourceInfo {
        let mut info = self.0.source.info();
        let limit = self.0.tap.metadata_max(&self.0.source);
        // A tap that changes the limit changes it for all commits.
        if limit != info.metadata_max {
            info.metadata_max = limit;
            info.final_metadata_max = None;
        }
        info
    }
}

#[deny(clippy::missing_trait_methods, reason = "a default would hide the source's own method")]
impl<S: Source, T: Tap> QueueLocks for Pair<S, T> {
    fn lease(&self) -> Duration {
        self.lease
    }

    fn acquire(&mut self, queues: &[QueueId], tag: LockTag) {
        if let Some(locks) = self.source.locks() {
            self.tap.acquire(locks, queues, tag);
        }
    }

    fn release(&mut self, queues: &[QueueId]) {
        if let Some(locks) = self.source.locks() {
            self.tap.unlock(locks, queues);
        }
    }

    fn leave_group(&mut self) {
        if let Some(locks) = self.source.locks() {
            locks.leave_group();
        }
    }
}

#[deny(clippy::missing_trait_methods, reason = "a default would hide the source's own method")]
impl<S: Source, T: Tap> Transactions for Pair<S, T> {
    fn output_max(&self) -> usize {
        self.output_max
    }

    fn commit_bytes_max(&mut self) -> usize {
        self.source.transactions().map_or(usize::MAX, Transactions::commit_bytes_max)
    }

    fn output_check(&mut self) -> Option<Arc<dyn OutputCheck>> {
        self.source.transactions()?.output_check()
    }

    fn commit(&mut self, commit: Commit, outputs: Vec<Output>) {
        if let Some(transactions) = self.source.transactions() {
            self.tap.commit_with(transactions, commit, outputs);
        }
    }
}
