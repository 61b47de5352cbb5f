//! A source that does nothing.

use std::sync::Arc;
use std::time::Duration;

use crate::{
    Commit, DefaultOrder, FetchLimits, MessageTracer, OutputSink, Preparation, QueueId, QueueInfo,
    QueueLocks, SeekTo, Source, SourceError, SourceEvent, SourceInfo, SourceStatus, SourceWaker,
    Traffic, Transactions,
};

/// A working source without queues, locks or outputs.
///
/// A stand-in for a broker [wraps](super::Wrapper) it, and implements only the methods it needs.
#[derive(Debug, Clone, Copy, Default)]
pub struct EmptySource;

impl Source for EmptySource {
    fn prepare(&mut self, _: &Preparation) {}

    fn poll(
        &mut self,
        _: FetchLimits,
        wait: Duration,
        _: &mut Vec<SourceEvent>,
    ) -> Result<(), SourceError> {
        // Sleep only briefly, because this source's waker cannot interrupt the sleep.
        std::thread::sleep(wait.min(Duration::from_millis(20)));
        Ok(())
    }

    fn seek(&mut self, _: QueueId, _: SeekTo) {}

    fn pause(&mut self, _: QueueId) {}

    fn resume(&mut self, _: QueueId) {}

    fn commit(&mut self, _: Commit) {}

    fn look_up_committed(&mut self, _: QueueId) {}

    fn release(&mut self, _: QueueId) {}

    fn waker(&self) -> SourceWaker {
        SourceWaker::noop()
    }

    fn close(&mut self, _: Duration, _: &mut Vec<SourceEvent>) -> Result<(), SourceError> {
        Ok(())
    }

    fn info(&self) -> SourceInfo {
        SourceInfo::default()
    }

    fn queue_info(&self, _: QueueId) -> QueueInfo {
        QueueInfo::default()
    }

    fn settle_start(&mut self, _: QueueId, _: SeekTo) {}

    fn default_order(&self) -> Option<Arc<dyn DefaultOrder>> {
        None
    }

    fn confirm_end(&mut self) -> Result<bool, SourceError> {
        Ok(true)
    }

    fn status(&self) -> SourceStatus {
        SourceStatus::Working
    }

    fn revoke_time(&mut self, wanted: Duration) -> Duration {
        wanted
    }

    fn traffic(&self) -> Traffic {
        Traffic::default()
    }

    fn locks(&mut self) -> Option<&mut dyn QueueLocks> {
        None
    }

    fn transactions(&mut self) -> Option<&mut dyn Transactions> {
        None
    }

    fn output_sink(&mut self) -> Option<&mut dyn OutputSink> {
        None
    }

    fn tracer(&self) -> Option<Arc<dyn MessageTracer>> {
        None
    }
}
