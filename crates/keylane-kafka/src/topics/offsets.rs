//! Reads and stores a group's offsets from outside the group.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use keylane_source::{
    Commit, CommitTag, Committed, QueueId, Source, SourceError, SourceEvent, SourceStatus,
    Watermark,
};

use super::{LIMITS, LOOKUP_TIMEOUT, fatal};
use crate::{KafkaSource, KafkaSourceBuilder, acl};

/// A source with fixed partitions that never seeks, so it fetches nothing.
pub(super) struct GroupOffsets {
    source: KafkaSource,
    committed: HashMap<QueueId, Option<Watermark>>,
}

impl GroupOffsets {
    pub(super) fn open(
        builder: KafkaSourceBuilder,
        queues: &[QueueId],
    ) -> Result<Self, SourceError> {
        let builder = builder.set("allow.auto.create.topics", "false");
        let source = builder.assign(queues.iter().map(|it| (it.topic(), it.index()))).build();
        let mut offsets = Self { source: source.map_err(fatal)?, committed: HashMap::new() };
        let mut found = HashMap::new();
        offsets.poll_until("read the group's offsets", |event| {
            if let SourceEvent::Assigned { queue, committed, .. } = event {
                match committed {
                    Committed::At { watermark, .. } => found.insert(queue, Some(watermark)),
                    Committed::Failed(error) => return Err(error),
                    _ => found.insert(queue, None),
                };
            }
            Ok(found.len() == queues.len())
        })?;
        offsets.committed = found;
        Ok(offsets)
    }

    pub(super) fn committed(&self, queue: QueueId) -> Option<Watermark> {
        self.committed.get(&queue).copied().flatten()
    }

    pub(super) fn commit(&mut self, offsets: &[(QueueId, Watermark)]) -> Result<(), SourceError> {
        for (tag, &(queue, watermark)) in (0..).map(CommitTag).zip(offsets) {
            self.source.commit(Commit::new(queue, watermark, String::new(), tag));
        }
        let mut pending = offsets.len();
        self.poll_until("store the group's offsets", |event| {
            if let SourceEvent::CommitResult { result, .. } = event {
                result?;
                pending -= 1;
            }
            Ok(pending == 0)
        })
    }

    fn poll_until(
        &mut self,
        operation: &str,
        mut is_done: impl FnMut(SourceEvent) -> Result<bool, SourceError>,
    ) -> Result<(), SourceError> {
        let (start, mut events) = (Instant::now(), Vec::new());
        while start.elapsed() < LOOKUP_TIMEOUT {
            let polled = self.source.poll(LIMITS, Duration::from_millis(100), &mut events);
            for event in events.drain(..) {
                if is_done(event)? {
                    return Ok(());
                }
            }
            polled.or_else(|error| if error.is_fatal() { Err(error) } else { Ok(()) })?;
            // A denied group has no coordinator, so its requests would only time out.
            if let SourceStatus::Trouble(cause) = self.source.status() {
                let error = SourceError::retryable(format!("{operation}: {cause}"));
                if acl::is_named_by(&error) {
                    return Err(error);
                }
            }
        }
        let cause = match self.source.status() {
            SourceStatus::Trouble(cause) => format!(": {cause}"),
            _ => String::new(),
        };
        Err(SourceError::retryable(format!(
            "{operation}: no response in {LOOKUP_TIMEOUT:?}{cause}"
        )))
    }
}

impl Drop for GroupOffsets {
    fn drop(&mut self) {
        // Ignore errors: the result of each commit has already been reported.
        _ = self.source.close(Duration::from_millis(200), &mut Vec::new());
    }
}
