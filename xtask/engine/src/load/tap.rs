//! A tap between the engine and its source. It records when messages are pulled, and implements
//! `--break commit` by committing too far.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use keylane_source::{Commit, QueueId, Source, SourceEvent, Watermark};
use keylane_testkit::tap::Tap;

use super::timeline::Timeline;

/// The load generator's tap. The recorder sits between this tap and the source, and so sees the
/// commits that the tap has altered.
pub(super) struct Pulls {
    pub(super) pulled: Arc<Timeline>,
    /// Whether the next commit must pass unfinished messages on purpose.
    pub(super) commits_too_much: bool,
    /// Whether a later run may resume this one.
    pub(super) is_resumable: bool,
    /// The position after the last pulled message of each queue.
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

    /// Disables commit metadata in resumable runs, so that everything above the committed offsets
    /// is redelivered. Otherwise a resumed run could not distinguish a previously finished message
    /// from a lost message.
    fn metadata_max(&self, source: &dyn Source) -> usize {
        if self.is_resumable { 0 } else { source.info().metadata_max }
    }

    fn commit(&mut self, source: &mut dyn Source, mut commit: Commit) {
        if std::mem::take(&mut self.commits_too_much) {
            // The next message may have finished by now, so commit everything that was pulled.
            let pulled = self.ends.get(&commit.queue).copied().unwrap_or_default();
            let passed = Watermark::new(pulled.max(commit.watermark.get() + 1));
            commit.watermark = passed.unwrap_or(commit.watermark);
        }
        source.commit(commit);
    }
}
