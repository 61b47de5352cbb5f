//! A source and a sink that do nothing, for a service that is only checked.

use std::time::Duration;

use keylane::source::{
    Commit, DefaultOrder, FetchLimits, MessageTracer, OutputSink, QueueInfo, QueueLocks, Source,
    SourceError, SourceEvent, SourceInfo, SourceStatus, SourceWaker, Traffic, Transactions,
};
use keylane::{Ack, DeadLetter, DeadLetterSink, QueueId, SeekTo};

pub(crate) struct Inert;

impl Source for Inert {
    fn prepare(&mut self, _: &keylane::source::Preparation) {}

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

    fn settle_start(&mut self, queue: QueueId, _: SeekTo) {
        self.look_up_committed(queue);
    }

    fn default_order(&self) -> Option<std::sync::Arc<dyn DefaultOrder>> {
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

    fn tracer(&self) -> Option<std::sync::Arc<dyn MessageTracer>> {
        None
    }
}

impl DeadLetterSink for Inert {
    /// Drops the acknowledgement, which reports the dead letter as failed.
    fn send(&mut self, _: DeadLetter, _: Ack) {}
}
