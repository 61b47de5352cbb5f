//! Connects a queue's epoch and commits to crash isolation.

use keylane_source::Position;

use super::{Queue, Reading, State};
use crate::pipeline::pull::commit::MetadataRoom;
use crate::pipeline::pull::context::StepContext;
use crate::pipeline::pull::crashes::evidence::{CrashRecord, EpochView, Progress};
use crate::pipeline::shared::turnstile::Turnstile;

impl Queue {
    /// Returns whether the backlog cannot be admitted until a new crash mark is stored.
    pub(in crate::pipeline) fn waits_for_mark(&self) -> bool {
        let first = self.reading().and_then(|reading| reading.backlog.as_slice().first());
        first.is_some_and(|first| {
            first.offset().get() >= self.crashes.admission_limit(&self.commits)
        })
    }

    /// Returns how many characters of metadata the source stores with this queue's next commit.
    pub(super) fn metadata_max(&self, cx: &StepContext<'_>) -> usize {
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
        let room = |most| self.crashes.room_beside_mark(most, self.reading(), &self.commits, cx);
        let whole = room(self.metadata_max(cx));
        let periodic = room(cx.source.info().metadata_max);
        MetadataRoom { whole, for_keys: periodic.min(whole) }
    }

    /// Returns whether a changed mark is still to be stored.
    pub(in crate::pipeline) fn is_mark_pending(&self) -> bool {
        self.crashes.record().is_some_and(CrashRecord::is_dirty)
            && self.reading().is_some_and(|reading| reading.tracker.is_some())
    }

    /// Returns whether crash isolation must check this queue in every step.
    #[inline]
    pub(in crate::pipeline) fn needs_isolation_checks(&self) -> bool {
        self.crashes.record().is_some_and(|evidence| {
            let has_backlog = self.reading().is_some_and(|reading| reading.backlog.len() > 0);
            !evidence.is_at_rest(has_backlog) || !self.state.is_assigned()
        })
    }

    /// Returns the queue's crash isolation state and a view of its epoch, or `None` if there is no
    /// such state or no open epoch.
    pub(in crate::pipeline) fn round<'a>(
        &'a mut self,
        cx: &'a StepContext<'_>,
    ) -> Option<(&'a mut CrashRecord, EpochView<'a>)> {
        let State::Reading(reading) = &self.state else { return None };
        let (epoch, tracker) = (&*reading.epoch, reading.tracker.as_ref()?);
        let round = EpochView { epoch, tracker, shards: cx.shards, now: cx.now };
        Some((self.crashes.record_mut().filter(|_| epoch.is_open())?, round))
    }

    /// Starts a round of crash isolation. Allows the calls listed in the stored mark to run, and
    /// forgets the calls that have ended.
    pub(in crate::pipeline) fn review_calls(&mut self, holds: bool, cx: &mut StepContext<'_>) {
        if let Some(reading) = self.reading() {
            cx.counters.blamed += reading.epoch.turnstile.take_applied();
            reading.epoch.turnstile.wake_on_request(|| cx.source.waker());
        }
        let committed = self.commits.committer().acknowledged().map_or(0, |it| it.get());
        if !self.state.is_assigned() {
            self.crashes.release(cx);
            self.crashes.forget();
        } else if let Some((evidence, round)) = self.round(cx) {
            evidence.review(holds, (committed, cx.config.stall_after), round);
        } else if let Some(record) = self.crashes.record_mut() {
            record.end_epoch();
        }
    }

    /// Ends a round of crash isolation: updates the mark from the queue's progress, and stores it.
    pub(in crate::pipeline) fn advance_mark(&mut self, cx: &mut StepContext<'_>) {
        let end = self.end.latest();
        if let Some(progress) =
            self.reading_mut().and_then(|reading| reading.range_progress(end, cx))
            && let Some((evidence, round)) = self.round(cx)
        {
            evidence.advance(&progress, round);
        }
        // A changed mark is stored directly in a file, or by sending a commit.
        self.crashes.save(cx);
        self.crashes.confirm(&mut self.commits);
        if self.is_mark_pending() {
            self.commit(cx);
        }
    }
}

impl State {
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
}

impl Reading {
    fn range_progress(&mut self, end: Option<Position>, cx: &StepContext<'_>) -> Option<Progress> {
        let watermark = self.watermark()?.get();
        let first = self.backlog.as_slice().first().map(|first| first.offset().get());
        Some(Progress {
            watermark,
            next: first.unwrap_or(0).max(self.tracker.as_ref()?.position().get()),
            has_backlog: first.is_some(),
            end: end.map(|end| end.max(self.backlog_end).get()),
            finished: self.accounted.0,
            commit_interval: cx.config.commit_interval,
        })
    }
}
