//! A macro for source wrappers that delegates the methods which they do not change.

/// Implements every method of `Source` except `poll`, `seek`, `pause`, `resume` and `release`, by
/// calling the source in the named field.
macro_rules! forward_source {
    ($source:ident) => {
        fn commit(&mut self, commit: keylane::source::Commit) {
            self.$source.commit(commit);
        }

        fn look_up_committed(&mut self, queue: keylane::QueueId) {
            self.$source.look_up_committed(queue);
        }

        fn prepare(&mut self, preparation: &keylane::source::Preparation) {
            self.$source.prepare(preparation);
        }

        fn settle_start(&mut self, queue: keylane::QueueId, start: keylane::SeekTo) {
            self.$source.settle_start(queue, start);
        }

        fn default_order(&self) -> Option<std::sync::Arc<dyn keylane::source::DefaultOrder>> {
            self.$source.default_order()
        }

        fn confirm_end(&mut self) -> Result<bool, keylane::source::SourceError> {
            self.$source.confirm_end()
        }

        fn status(&self) -> keylane::source::SourceStatus {
            self.$source.status()
        }

        fn revoke_time(&mut self, wanted: std::time::Duration) -> std::time::Duration {
            self.$source.revoke_time(wanted)
        }

        fn waker(&self) -> keylane::source::SourceWaker {
            self.$source.waker()
        }

        fn recycle(&mut self, emptied: Vec<keylane::Message>) {
            self.$source.recycle(emptied);
        }

        fn advice(&self, symptom: keylane::source::advice::Symptom) -> Option<&'static str> {
            self.$source.advice(symptom)
        }

        fn traffic(&self) -> keylane::source::Traffic {
            self.$source.traffic()
        }

        fn locks(&mut self) -> Option<&mut dyn keylane::source::QueueLocks> {
            self.$source.locks()
        }

        fn tracer(&self) -> Option<std::sync::Arc<dyn keylane::source::MessageTracer>> {
            self.$source.tracer()
        }

        fn transactions(&mut self) -> Option<&mut dyn keylane::source::Transactions> {
            self.$source.transactions()
        }

        fn output_sink(&mut self) -> Option<&mut dyn keylane::source::OutputSink> {
            self.$source.output_sink()
        }

        fn close(
            &mut self,
            timeout: std::time::Duration,
            events: &mut Vec<keylane::source::SourceEvent>,
        ) -> Result<(), keylane::source::SourceError> {
            self.$source.close(timeout, events)
        }

        fn info(&self) -> keylane::source::SourceInfo {
            self.$source.info()
        }

        fn queue_info(&self, queue: keylane::QueueId) -> keylane::source::QueueInfo {
            self.$source.queue_info(queue)
        }
    };
}

pub(crate) use forward_source;
