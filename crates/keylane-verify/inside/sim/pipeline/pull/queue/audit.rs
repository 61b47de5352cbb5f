//! What holds for one queue.

use keylane_source::Watermark;

use super::{Queue, Reading, State};
use crate::config::Config;
use crate::pipeline::audit::{Audited, ensure};
use crate::pipeline::shared::epoch::{Epoch, Phase};

impl Queue {
    /// Its backlog, its part of the budget and its span are what they should be.
    pub(crate) fn audit(&self, config: &Config) -> Audited {
        let Self { id, state: State::Reading(reading), .. } = self else { return Ok(()) };
        if !self.has_budget() {
            return Ok(());
        }
        let waits = reading.backlog.len() > 0;
        ensure!(waits == reading.paused, "{id}: backlog {waits}, paused {}", reading.paused);
        let most = config.queue_max();
        let used = reading.account.in_flight();
        ensure!(used <= most || config.parks(), "{id}: {used} messages in flight, {most} allowed");
        let Some(tracker) = &reading.tracker else { return Ok(()) };
        let (messages, _) = reading.epoch.finished();
        let unseen = messages - reading.seen.0;
        let unfinished = tracker.unfinished();
        ensure!(
            used as u64 == unfinished + unseen,
            "{id}: the budget has {used} messages, but {unfinished} are unfinished and {unseen} \
             were finished since"
        );
        let (span, most) = (tracker.span(), config.span_max);
        ensure!(span <= most || !config.span_is_explicit, "{id}: a span of {span}, {most} allowed");
        Ok(())
    }

    pub(crate) fn epoch(&self) -> Option<&Epoch> {
        Some(&self.reading()?.epoch)
    }

    /// Where its epoch started, and the list that it skips.
    pub(crate) fn inherited(&self) -> Option<(u64, &crate::pipeline::pull::commit::Ahead)> {
        self.reading().map(|reading| (reading.start.get(), reading.inherited.list()))
    }

    pub(crate) fn spilled_messages(&self) -> usize {
        self.reading().map_or(0, |reading| reading.account.spilled_messages())
    }

    /// Messages in flight in an epoch that has not ended: of one that has, they may have been dropped.
    pub(crate) fn open_messages(&self) -> u64 {
        let open = |reading: &&Reading| reading.epoch.phase() == Phase::Open;
        let tracker = self.reading().filter(open).and_then(|reading| reading.tracker.as_ref());
        tracker.map_or(0, |tracker| tracker.unfinished())
    }

    /// The watermark that the broker has acknowledged, while the queue is read and there is no doubt.
    pub(crate) fn acknowledged(&self) -> Option<Watermark> {
        let is_sure =
            matches!(self.state, State::Reading(_)) && !self.commits.committer().is_in_doubt();
        is_sure.then(|| self.commits.committer().acknowledged())?
    }

    /// Whether the engine is ending its epoch, and where an operator wants it to continue.
    pub(crate) fn pending_restart(&self) -> Option<Option<keylane_source::SeekTo>> {
        Some(self.reading()?.restart.as_ref()?.seek)
    }

    /// Whether the source thread or a shard has seen its epoch's lease expire.
    pub(crate) fn has_expired_lease(&self) -> bool {
        let has_expired = self.epoch().is_some_and(|epoch| epoch.phase() == Phase::Expired);
        self.suspended_epoch().is_some() || (has_expired && self.lease.is_some())
    }

    /// Whether fetched messages wait for a commit that withdraws the stored list.
    pub(crate) fn waits_for_withdrawal(&self) -> bool {
        self.commits.is_withdrawing() && self.reading().is_some_and(|it| it.backlog.len() > 0)
    }

    /// The end that its lag is computed from, while it is read.
    pub(crate) fn known_end(&self) -> Option<keylane_source::EndOffset> {
        matches!(self.state, State::Reading(_)).then_some(self.end)
    }

    /// Whether it is read, and has brought nothing so far.
    pub(crate) fn has_read_nothing(&self) -> bool {
        self.reading().is_some_and(|reading| reading.tracker.is_none())
    }

    /// The shards whose calls it waits for at its end. `None`: it waits for none.
    pub(crate) fn waits_for_shards(&self) -> Option<&[usize]> {
        match &self.state {
            State::Closing(closing) => closing.drain.busy(),
            _ => None,
        }
    }
}
