//! Stands between the engine and its source: notes when messages were pulled, and, asked to break a
//! guarantee, commits too much.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use keylane_source::{Commit, QueueId, Source, SourceEvent, Watermark};
use keylane_testkit::tap::Tap;

use super::timeline::Timeline;

/// What it does to commits, the recorder below it sees.
pub(super) struct Pulls {
    pub(super) pulled: Arc<Timeline>,
    /// Whether the next commit is to pass messages that are not finished.
    pub(super) commits_too_much: bool,
    /// Whether a later run may resume this one.
    pub(super) is_resumable: bool,
    /// Behind the last message that was pulled, of each queue.
    pub(super) ends: HashMap<QueueId, u64>,
}

impl Tap for Pulls {
    fn event(&mut self, event: &SourceEvent) {
        if let SourceEvent::Fetched(fetch) = event
            && let Some(first) = fetch.messages.first()
        {
            self.pulled.note(fetch.queue, first.offset(), Instant::now());
            self.ends.insert(fetch.queue, fetch.position.get());
        }
    }

    /// A run that goes on after a kill could not tell a message that was finished before from one that
    /// is lost: so what lies above the committed offsets comes again.
    fn metadata_max(&self, source: &dyn Source) -> usize {
        if self.is_resumable { 0 } else { source.metadata_max() }
    }

    fn commit(&mut self, source: &mut dyn Source, mut commit: Commit) {
        if std::mem::take(&mut self.commits_too_much) {
            // The next message alone may be finished by now; all that was pulled is not.
            let pulled = self.ends.get(&commit.queue).copied().unwrap_or_default();
            let passed = Watermark::new(pulled.max(commit.watermark.get() + 1));
            commit.watermark = passed.unwrap_or(commit.watermark);
        }
        source.commit(commit);
    }
}
