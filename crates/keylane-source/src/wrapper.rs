//! The forwarding of a source's methods, written once for all wrappers.
//!
//! **This is not a stable API.**

use std::sync::Arc;
use std::time::Duration;

use crate::advice::Symptom;
use crate::{
    Commit, DefaultOrder, FetchLimits, Message, MessageTracer, OutputSink, Preparation, QueueId,
    QueueInfo, QueueLocks, SeekTo, Source, SourceError, SourceEvent, SourceInfo, SourceStatus,
    SourceWaker, Traffic, Transactions,
};

mod empty;

pub use empty::EmptySource;

/// A [`Source`] that is built around another one.
///
/// Each method `wrap_NAME` implements the source's method `NAME`, and by default calls that method
/// of the inner source. The source's remaining methods are always forwarded.
pub trait Wrapper: Send {
    type Inner: Source + ?Sized;

    fn inner(&self) -> &Self::Inner;

    fn inner_mut(&mut self) -> &mut Self::Inner;

    fn wrap_prepare(&mut self, preparation: &Preparation) {
        self.inner_mut().prepare(preparation);
    }

    fn wrap_poll(
        &mut self,
        limits: FetchLimits,
        wait: Duration,
        events: &mut Vec<SourceEvent>,
    ) -> Result<(), SourceError> {
        self.inner_mut().poll(limits, wait, events)
    }

    fn wrap_seek(&mut self, queue: QueueId, to: SeekTo) {
        self.inner_mut().seek(queue, to);
    }

    fn wrap_pause(&mut self, queue: QueueId) {
        self.inner_mut().pause(queue);
    }

    fn wrap_resume(&mut self, queue: QueueId) {
        self.inner_mut().resume(queue);
    }

    fn wrap_commit(&mut self, commit: Commit) {
        self.inner_mut().commit(commit);
    }

    fn wrap_look_up_committed(&mut self, queue: QueueId) {
        self.inner_mut().look_up_committed(queue);
    }

    fn wrap_info(&self) -> SourceInfo {
        self.inner().info()
    }

    fn wrap_queue_info(&self, queue: QueueId) -> QueueInfo {
        self.inner().queue_info(queue)
    }

    fn wrap_settle_start(&mut self, queue: QueueId, start: SeekTo) {
        self.inner_mut().settle_start(queue, start);
    }

    fn wrap_confirm_end(&mut self) -> Result<bool, SourceError> {
        self.inner_mut().confirm_end()
    }

    fn wrap_status(&self) -> SourceStatus {
        self.inner().status()
    }

    fn wrap_release(&mut self, queue: QueueId) {
        self.inner_mut().release(queue);
    }

    fn wrap_waker(&self) -> SourceWaker {
        self.inner().waker()
    }

    fn wrap_recycle(&mut self, emptied: Vec<Message>) {
        self.inner_mut().recycle(emptied);
    }

    fn wrap_locks(&mut self) -> Option<&mut dyn QueueLocks> {
        self.inner_mut().locks()
    }

    fn wrap_transactions(&mut self) -> Option<&mut dyn Transactions> {
        self.inner_mut().transactions()
    }

    fn wrap_output_sink(&mut self) -> Option<&mut dyn OutputSink> {
        self.inner_mut().output_sink()
    }

    fn wrap_close(
        &mut self,
        timeout: Duration,
        events: &mut Vec<SourceEvent>,
    ) -> Result<(), SourceError> {
        self.inner_mut().close(timeout, events)
    }
}

impl<S: Source + ?Sized> Wrapper for Box<S> {
    type Inner = S;

    fn inner(&self) -> &S {
        self
    }

    fn inner_mut(&mut self) -> &mut S {
        self
    }
}

#[diagnostic::do_not_recommend]
#[deny(clippy::missing_trait_methods, reason = "a default would hide the source's own method")]
impl<W: Wrapper> Source for W {
    fn prepare(&mut self, preparation: &Preparation) {
        self.wrap_prepare(preparation);
    }

    fn poll(
        &mut self,
        limits: FetchLimits,
        wait: Duration,
        events: &mut Vec<SourceEvent>,
    ) -> Result<(), SourceError> {
        self.wrap_poll(limits, wait, events)
    }

    fn seek(&mut self, queue: QueueId, to: SeekTo) {
        self.wrap_seek(queue, to);
    }

    fn pause(&mut self, queue: QueueId) {
        self.wrap_pause(queue);
    }

    fn resume(&mut self, queue: QueueId) {
        self.wrap_resume(queue);
    }

    fn commit(&mut self, commit: Commit) {
        self.wrap_commit(commit);
    }

    fn look_up_committed(&mut self, queue: QueueId) {
        self.wrap_look_up_committed(queue);
    }

    fn info(&self) -> SourceInfo {
        self.wrap_info()
    }

    fn queue_info(&self, queue: QueueId) -> QueueInfo {
        self.wrap_queue_info(queue)
    }

    fn settle_start(&mut self, queue: QueueId, start: SeekTo) {
        self.wrap_settle_start(queue, start);
    }

    fn default_order(&self) -> Option<Arc<dyn DefaultOrder>> {
        self.inner().default_order()
    }

    fn confirm_end(&mut self) -> Result<bool, SourceError> {
        self.wrap_confirm_end()
    }

    fn status(&self) -> SourceStatus {
        self.wrap_status()
    }

    fn revoke_time(&mut self, wanted: Duration) -> Duration {
        self.inner_mut().revoke_time(wanted)
    }

    fn release(&mut self, queue: QueueId) {
        self.wrap_release(queue);
    }

    fn waker(&self) -> SourceWaker {
        self.wrap_waker()
    }

    fn recycle(&mut self, emptied: Vec<Message>) {
        self.wrap_recycle(emptied);
    }

    fn advice(&self, symptom: Symptom) -> Option<&'static str> {
        self.inner().advice(symptom)
    }

    fn traffic(&self) -> Traffic {
        self.inner().traffic()
    }

    fn locks(&mut self) -> Option<&mut dyn QueueLocks> {
        self.wrap_locks()
    }

    fn transactions(&mut self) -> Option<&mut dyn Transactions> {
        self.wrap_transactions()
    }

    fn output_sink(&mut self) -> Option<&mut dyn OutputSink> {
        self.wrap_output_sink()
    }

    fn tracer(&self) -> Option<Arc<dyn MessageTracer>> {
        self.inner().tracer()
    }

    fn close(
        &mut self,
        timeout: Duration,
        events: &mut Vec<SourceEvent>,
    ) -> Result<(), SourceError> {
        self.wrap_close(timeout, events)
    }
}
