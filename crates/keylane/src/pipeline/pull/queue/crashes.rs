//! Connects a queue to its crash isolation state, [`Evidence`], and stores its *crash mark*: the
//! record from which the next owner finds a message that kills the process.

use std::io;

use keylane_source::{Message, SeekTo, SourceError};

use super::{Queue, State};
use crate::observer::Event;
use crate::pipeline::pull::commit::MetadataRoom;
use crate::pipeline::pull::context::StepContext;
use crate::pipeline::pull::crashes::MarkStore;
use crate::pipeline::pull::crashes::evidence::{EpochView, Evidence, Progress};
use crate::pipeline::pull::crashes::mark::{RESERVED, join, split};
use crate::pipeline::shared::turnstile::Turnstile;

/// After this many consecutive commit failures, messages are admitted without a stored crash mark.
const FAILURES_MAX: u32 = 3;

fn store<'a>(cx: &StepContext<'a>) -> Option<&'a dyn MarkStore> {
    cx.config.isolation.as_ref()?.store.as_deref()
}

impl Queue {
    /// Extracts the crash mark from inherited commit metadata, and returns the remaining metadata.
    pub(super) fn inherit_mark(&mut self, metadata: &str, cx: &StepContext<'_>) -> String {
        let (rest, mark) = split(metadata);
        if cx.config.isolation.is_some() && store(cx).is_none() {
            self.adopt(&mark, cx);
        }
        rest
    }

    fn adopt(&mut self, mark: &str, cx: &StepContext<'_>) {
        #[expect(clippy::cast_possible_truncation, reason = "the seed is random")]
        let (evidence, crashes) = Evidence::inherit(mark, cx.config.seed as u32, cx.now);
        self.evidence = Some(Box::new(evidence));
        if let Some(crashes) = crashes {
            cx.report(Event::CrashDetected { queue: self.id, crashes });
        }
    }

    pub(super) fn begin_evidence(&mut self, from: SeekTo, cx: &StepContext<'_>) {
        if cx.config.isolation.is_some() && self.evidence.is_none() {
            let loaded = store(cx).map_or(Ok(String::new()), |store| store.load(self.id));
            self.adopt(loaded.as_deref().unwrap_or_default(), cx);
            self.note_store_result(loaded.map(drop), cx);
        }
        let start = match from {
            SeekTo::Position(position) => Some(position.get()),
            SeekTo::Earliest => Some(0),
            _ => None,
        };
        self.evidence.iter_mut().for_each(|evidence| evidence.begin_epoch(start));
    }

    fn note_store_result(&mut self, result: io::Result<()>, cx: &StepContext<'_>) {
        let Some(evidence) = &mut self.evidence else { return };
        let before = std::mem::replace(&mut evidence.error, result.err().map(|it| it.to_string()));
        if let Some(error) = evidence.error.as_ref().filter(|_| before.is_none()) {
            let error = SourceError::retryable(format!("crash mark: {error}"));
            cx.report(Event::QueueTrouble { queue: self.id, error });
        }
    }

    /// Checks a fetch for messages that the crash mark lists, before they are admitted.
    pub(super) fn find_suspects(&mut self, messages: &[Message], cx: &StepContext<'_>) {
        let (Some(evidence), State::Reading(reading)) = (&mut self.evidence, &self.state) else {
            return;
        };
        let events = evidence.fetched(messages, &reading.epoch, cx.config.hide_keys);
        events.into_iter().for_each(|event| cx.report(event));
    }

    /// Returns the offset below which the stored crash mark allows admission.
    pub(super) fn marked_to(&self) -> u64 {
        let evidence =
            self.evidence.as_ref().filter(|_| self.commits.committer().failures() < FAILURES_MAX);
        evidence.map_or(u64::MAX, |evidence| evidence.limit())
    }

    /// Returns whether the backlog cannot be admitted until a new crash mark is stored.
    pub(in crate::pipeline) fn waits_for_mark(&self) -> bool {
        let first = self.reading().and_then(|reading| reading.backlog.as_slice().first());
        first.is_some_and(|first| first.offset().get() >= self.marked_to())
    }

    /// Returns how many characters of metadata the source stores with this queue's next commit.
    fn metadata_max(&self, cx: &StepContext<'_>) -> usize {
        let is_revoked = self.revocation.is_some() || matches!(self.state, State::Closing(_));
        let info = cx.source.info();
        match info.final_metadata_max {
            Some(limit) if is_revoked || cx.is_stopping => limit,
            _ => info.metadata_max,
        }
    }

    /// Returns how many characters of commit metadata are available after reserving room for the
    /// mark.
    pub(super) fn metadata_room(&self, cx: &StepContext<'_>) -> MetadataRoom {
        let whole = self.room_beside_mark(self.metadata_max(cx), cx);
        let periodic = self.room_beside_mark(cx.source.info().metadata_max, cx);
        MetadataRoom { whole, for_keys: periodic.min(whole) }
    }

    fn room_beside_mark(&self, most: usize, cx: &StepContext<'_>) -> usize {
        if self.evidence.is_none() || store(cx).is_some() {
            return most;
        }
        // With transactional outputs, the room reserved for the crash mark must leave enough for
        // the stored list of finished messages. An owner without crash marks may have written a
        // longer list, and shortening it would duplicate outputs.
        let has_outputs = self.reading().is_some_and(|it| it.epoch.outputs.is_transactional());
        let stored = if has_outputs { self.commits.committer().stored().list().len() } else { 0 };
        (most - RESERVED.min(most / 2)).max(stored).min(most)
    }

    /// Adds the crash mark to commit metadata. If the mark does not fit, the queue continues
    /// without storing the mark.
    pub(super) fn with_mark(&mut self, metadata: String, cx: &StepContext<'_>) -> String {
        let most = self.metadata_max(cx);
        let Some(evidence) = self.evidence.as_mut().filter(|_| store(cx).is_none()) else {
            return metadata;
        };
        let marked = join(&metadata, evidence.text());
        if marked.len() > most {
            evidence.stored();
            return metadata;
        }
        marked
    }

    /// Records the crash mark as stored if the broker has acknowledged its current text.
    pub(super) fn confirm_mark(&mut self) {
        let Some(evidence) = self.evidence.as_mut().filter(|it| it.is_dirty()) else { return };
        if self.commits.committer().failures() > 0 {
            self.commits.mark_unconfirmed(); // The failed commit may have replaced the stored mark.
        } else if !self.commits.committer().is_in_flight()
            && self.commits.committer().stored().mark() == evidence.text()
        {
            evidence.stored();
        }
    }

    /// Stores a changed crash mark: directly in a file, or by sending a commit.
    pub(in crate::pipeline) fn store_mark(&mut self, cx: &mut StepContext<'_>) {
        let Some(evidence) = self.evidence.as_mut().filter(|it| it.is_dirty()) else { return };
        if let Some(store) = store(cx) {
            let result = store.save(self.id, &evidence.text());
            evidence.stored();
            return self.note_store_result(result, cx);
        }
        self.confirm_mark();
        if self.is_mark_pending() {
            self.commit(cx);
        }
    }

    /// Returns whether a changed mark is still to be stored.
    pub(in crate::pipeline) fn is_mark_pending(&self) -> bool {
        self.evidence().is_some_and(Evidence::is_dirty)
            && self.reading().is_some_and(|reading| reading.tracker.is_some())
    }

    /// Closes the crash mark, to record that the queue was released without a crash. A mark in
    /// commit metadata is stored by the next commit.
    pub(in crate::pipeline) fn release_mark(&mut self, cx: &mut StepContext<'_>) {
        self.evidence.iter_mut().for_each(|evidence| evidence.release());
        if store(cx).is_some() {
            self.store_mark(cx);
        }
    }

    /// Returns whether crash isolation must check this queue in every step.
    #[inline]
    pub(in crate::pipeline) fn needs_isolation_checks(&self) -> bool {
        self.evidence().is_some_and(|evidence| {
            let has_backlog = self.reading().is_some_and(|reading| reading.backlog.len() > 0);
            !evidence.is_at_rest(has_backlog) || !self.is_assigned()
        })
    }

    pub(in crate::pipeline) fn evidence(&self) -> Option<&Evidence> {
        self.evidence.as_deref()
    }

    pub(in crate::pipeline) fn evidence_mut(&mut self) -> Option<&mut Evidence> {
        self.evidence.as_deref_mut()
    }

    /// Returns whether a barrier may be in flight or the backlog waits at a change of lanes, in which
    /// case no further message of the queue can run.
    pub(in crate::pipeline) fn runs_barrier(&self) -> bool {
        self.reading().is_some_and(|reading| {
            let first = reading.backlog.as_slice().first();
            let barriers = &reading.barriers;
            barriers.may_run() || first.is_some_and(|first| barriers.changes.holds(first))
        })
    }

    /// Returns the epoch's turnstile, which keeps messages from running during crash isolation.
    /// Returns `None` if the queue has no open epoch.
    pub(in crate::pipeline) fn turnstile(&self) -> Option<&Turnstile> {
        self.reading().filter(|it| it.epoch.is_open()).map(|it| &it.epoch.turnstile)
    }

    /// Returns the queue's crash isolation state and a view of its epoch, or `None` if there is no
    /// such state or no open epoch.
    pub(in crate::pipeline) fn round<'a>(
        &'a mut self,
        cx: &'a StepContext<'_>,
    ) -> Option<(&'a mut Evidence, EpochView<'a>)> {
        let State::Reading(reading) = &self.state else { return None };
        let (epoch, tracker) = (&*reading.epoch, reading.tracker.as_ref()?);
        let round = EpochView { epoch, tracker, shards: cx.shards, now: cx.now };
        Some((self.evidence.as_deref_mut().filter(|_| epoch.is_open())?, round))
    }

    /// Starts a round of crash isolation. Allows the calls listed in the stored mark to run, and
    /// forgets the calls that have ended.
    pub(in crate::pipeline) fn review_calls(&mut self, holds: bool, cx: &mut StepContext<'_>) {
        if let Some(reading) = self.reading() {
            cx.counters.blamed += reading.epoch.turnstile.take_applied();
            reading.epoch.turnstile.wake_on_request(|| cx.source.waker());
        }
        let committed = self.commits.committer().acknowledged().map_or(0, |it| it.get());
        if !self.is_assigned() {
            self.release_mark(cx);
            self.evidence = None;
        } else if let Some((evidence, round)) = self.round(cx) {
            evidence.review(holds, (committed, cx.config.stall_after), round);
        } else {
            self.evidence.iter_mut().for_each(|evidence| evidence.end_epoch());
        }
    }

    /// Ends a round of crash isolation: updates the mark from the queue's progress, and stores it.
    pub(in crate::pipeline) fn advance_mark(&mut self, cx: &mut StepContext<'_>) {
        if let Some(progress) = self.range_progress(cx)
            && let Some((evidence, round)) = self.round(cx)
        {
            evidence.advance(&progress, round);
        }
        self.store_mark(cx);
    }

    fn range_progress(&mut self, cx: &StepContext<'_>) -> Option<Progress> {
        let watermark = self.watermark()?.get();
        let reading = self.reading()?;
        let first = reading.backlog.as_slice().first().map(|first| first.offset().get());
        Some(Progress {
            watermark,
            next: first.unwrap_or(0).max(reading.tracker.as_ref()?.position().get()),
            has_backlog: first.is_some(),
            end: self.ends.map(|ends| ends.latest().max(reading.backlog_end).get()),
            finished: reading.accounted.0,
            commit_interval: cx.config.commit_interval,
        })
    }

    pub(super) fn crash_problem(&self) -> Option<String> {
        self.evidence()?.problem(self.id, self.reading()?.tracker.as_ref())
    }
}
