//! Loads and stores a queue's *crash mark*: the record from which the next owner finds a message
//! that kills the process.

use std::io;

use keylane_source::{Message, QueueId, SeekTo, SourceError};

use super::Reading;
use crate::observer::Event;
use crate::pipeline::pull::commit::Commits;
use crate::pipeline::pull::context::StepContext;
use crate::pipeline::pull::crashes::MarkStore;
use crate::pipeline::pull::crashes::evidence::CrashRecord;
use crate::pipeline::pull::crashes::mark::{RESERVED, join, split};
use crate::pipeline::shared::epoch::Epoch;

/// After this many consecutive commit failures, messages are admitted without a stored crash mark.
const FAILURES_MAX: u32 = 3;

fn store<'a>(cx: &StepContext<'a>) -> Option<&'a dyn MarkStore> {
    cx.config.isolation.as_ref()?.store.as_deref()
}

/// The crash isolation state of one assignment of a queue.
#[derive(Debug)]
pub(crate) struct CrashState {
    queue: QueueId,
    /// `None` if crash isolation is off, or before the first epoch.
    record: Option<Box<CrashRecord>>,
}

impl CrashState {
    pub(super) fn new(queue: QueueId) -> Self {
        Self { queue, record: None }
    }

    pub(crate) fn record(&self) -> Option<&CrashRecord> {
        self.record.as_deref()
    }

    pub(crate) fn record_mut(&mut self) -> Option<&mut CrashRecord> {
        self.record.as_deref_mut()
    }

    /// Drops the record of a queue that is no longer assigned.
    pub(super) fn forget(&mut self) {
        self.record = None;
    }

    /// Takes over the crash mark in inherited commit metadata.
    pub(super) fn inherit(&mut self, metadata: &str, cx: &StepContext<'_>) {
        if cx.config.isolation.is_some() && store(cx).is_none() {
            self.adopt(&split(metadata).1, cx);
        }
    }

    fn adopt(&mut self, mark: &str, cx: &StepContext<'_>) {
        #[expect(clippy::cast_possible_truncation, reason = "the seed is random")]
        let (record, crashes) = CrashRecord::inherit(mark, cx.config.seed as u32, cx.now);
        self.record = Some(Box::new(record));
        if let Some(crashes) = crashes {
            cx.report(Event::CrashDetected { queue: self.queue, crashes });
        }
    }

    pub(super) fn begin_epoch(&mut self, from: SeekTo, cx: &StepContext<'_>) {
        if cx.config.isolation.is_some() && self.record.is_none() {
            let loaded = store(cx).map_or(Ok(String::new()), |store| store.load(self.queue));
            self.adopt(loaded.as_deref().unwrap_or_default(), cx);
            self.note_store_result(loaded.map(drop), cx);
        }
        let start = match from {
            SeekTo::Position(position) => Some(position.get()),
            SeekTo::Earliest => Some(0),
            _ => None,
        };
        if let Some(record) = &mut self.record {
            record.begin_epoch(start);
        }
    }

    fn note_store_result(&mut self, result: io::Result<()>, cx: &StepContext<'_>) {
        let Some(record) = &mut self.record else { return };
        let before = std::mem::replace(&mut record.error, result.err().map(|it| it.to_string()));
        if let Some(error) = record.error.as_ref().filter(|_| before.is_none()) {
            let error = SourceError::retryable(format!("crash mark: {error}"));
            cx.report(Event::QueueTrouble { queue: self.queue, error });
        }
    }

    /// Checks a fetch for messages that the crash mark lists, before they are admitted.
    pub(super) fn find_suspects(
        &mut self,
        messages: &[Message],
        epoch: &Epoch,
        cx: &StepContext<'_>,
    ) {
        let Some(record) = &mut self.record else { return };
        for event in record.fetched(messages, epoch, cx.config.hide_keys) {
            cx.report(event);
        }
    }

    /// Returns the offset below which the stored crash mark allows admission.
    pub(super) fn admission_limit(&self, commits: &Commits) -> u64 {
        match &self.record {
            Some(record) if commits.committer().failures() < FAILURES_MAX => record.limit(),
            _ => u64::MAX,
        }
    }

    /// Returns how many of the `most` characters of commit metadata the mark leaves.
    pub(super) fn room_beside_mark(
        &self,
        most: usize,
        reading: Option<&Reading>,
        commits: &Commits,
        cx: &StepContext<'_>,
    ) -> usize {
        if self.record.is_none() || store(cx).is_some() {
            return most;
        }
        // With transactional outputs, the room reserved for the crash mark must leave enough for
        // the stored list of finished messages. An owner without crash marks may have written a
        // longer list, and shortening it would duplicate outputs.
        let has_outputs = reading.is_some_and(|it| it.epoch.outputs.is_transactional());
        let stored = if has_outputs { commits.committer().stored().list().len() } else { 0 };
        (most - RESERVED.min(most / 2)).max(stored).min(most)
    }

    /// Adds the crash mark to commit metadata. If the result exceeds `most` characters, the queue
    /// continues without storing the mark.
    pub(super) fn with_mark(
        &mut self,
        metadata: String,
        most: usize,
        cx: &StepContext<'_>,
    ) -> String {
        let Some(record) = self.record.as_mut().filter(|_| store(cx).is_none()) else {
            return metadata;
        };
        let marked = join(&metadata, record.text());
        if marked.len() > most {
            record.stored();
            return metadata;
        }
        marked
    }

    /// Records the crash mark as stored if the broker has acknowledged its current text.
    pub(super) fn confirm(&mut self, commits: &mut Commits) {
        let Some(record) = self.record.as_mut().filter(|it| it.is_dirty()) else { return };
        if commits.committer().failures() > 0 {
            commits.mark_unconfirmed(); // The failed commit may have replaced the stored mark.
        } else if !commits.committer().is_in_flight()
            && commits.committer().stored().mark() == record.text()
        {
            record.stored();
        }
    }

    /// Stores a changed mark in its file, unless marks are stored in commit metadata.
    pub(super) fn save(&mut self, cx: &StepContext<'_>) {
        let Some(record) = self.record.as_mut().filter(|record| record.is_dirty()) else { return };
        let Some(store) = store(cx) else { return };
        let result = store.save(self.queue, &record.text());
        record.stored();
        self.note_store_result(result, cx);
    }

    /// Closes the crash mark, to record that the queue was released without a crash. A mark in
    /// commit metadata is stored by the next commit.
    pub(crate) fn release(&mut self, cx: &StepContext<'_>) {
        if let Some(record) = &mut self.record {
            record.release();
        }
        self.save(cx);
    }
}
