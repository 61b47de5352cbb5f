//! The invariants of one queue, and accessors for the simulator.

use keylane_source::Watermark;

use super::{Queue, Reading, State};
use crate::config::Config;
use crate::pipeline::audit::{Audited, ensure};
use crate::pipeline::shared::epoch::{Epoch, Phase};

impl Queue {
    /// Checks that the queue's backlog, share of the budget and span are consistent and within
    /// limits.
    pub(crate) fn audit(&self, config: &Config) -> Audited {
        let Self { id, state: State::Reading(reading), .. } = self else { return Ok(()) };
        if !self.state.has_budget() {
            return Ok(());
        }
        let waits = reading.backlog.len() > 0;
        ensure!(waits == reading.paused, "{id}: backlog {waits}, paused {}", reading.paused);
        let most = config.queue_max();
        let used = reading.account.in_flight();
        ensure!(used <= most || config.parks(), "{id}: {used} messages in flight, {most} allowed");
        let Some(tracker) = &reading.tracker else { return Ok(()) };
        let (messages, _) = reading.epoch.finished();
        let unseen = messages - reading.accounted.0;
        let unfinished = tracker.unfinished();
        ensure!(
            used as u64 == unfinished + unseen,
            "{id}: the budget has {used} messages, but {unfinished} are unfinished and {unseen} \
             were finished since"
        );
        let (span, most) = (tracker.span(), config.span_max);
        let has_canaries = config.failure.give_up_after.is_some();
        ensure!(
            span <= most || tracker.was_extended() || has_canaries,
            "{id}: a span of {span}, {most} allowed"
        );
        Ok(())
    }

    pub(crate) fn epoch(&self) -> Option<&Epoch> {
        Some(&self.reading()?.epoch)
    }

    /// Returns the start offset of the epoch, and the inherited list of finished messages to skip.
    pub(crate) fn inherited(&self) -> Option<(u64, &crate::pipeline::pull::commit::Ahead)> {
        self.reading().map(|reading| (reading.start.get(), reading.inherited.list()))
    }

    pub(crate) fn spill_index(&self, messages_max: usize) -> usize {
        self.reading().map_or(0, |reading| reading.account.spill_index(messages_max))
    }

    /// Returns the number of unfinished messages if the epoch is open, and otherwise 0, because the
    /// shards may have dropped them.
    pub(crate) fn open_messages(&self) -> u64 {
        let open = |reading: &&Reading| reading.epoch.phase() == Phase::Open;
        let tracker = self.reading().filter(open).and_then(|reading| reading.tracker.as_ref());
        tracker.map_or(0, |tracker| tracker.unfinished())
    }

    /// Returns the acknowledged watermark, if the queue is being read and the value is not in
    /// doubt.
    pub(crate) fn acknowledged(&self) -> Option<Watermark> {
        let is_sure =
            matches!(self.state, State::Reading(_)) && !self.commits.committer().is_in_doubt();
        is_sure.then(|| self.commits.committer().acknowledged())?
    }

    /// Returns `Some` if the engine is restarting the queue's epoch. The inner value is the seek
    /// target if an operator's seek caused the restart.
    pub(crate) fn pending_restart(&self) -> Option<Option<keylane_source::SeekTo>> {
        Some(self.reading()?.restart.as_ref()?.seek)
    }

    /// Returns the committed offset, if the queue has refused the stored list.
    pub(crate) fn refusal(&self) -> Option<Watermark> {
        self.state.refused_at()
    }

    /// Returns whether the source thread or a shard has seen the epoch's lease expire.
    pub(crate) fn has_expired_lease(&self) -> bool {
        let has_expired = self.epoch().is_some_and(|epoch| epoch.phase() == Phase::Expired);
        self.state.suspended_epoch().is_some() || (has_expired && self.lease.until().is_some())
    }

    /// Returns whether fetched messages wait for a commit that withdraws the stored metadata.
    pub(crate) fn waits_for_withdrawal(&self) -> bool {
        self.commits.is_withdrawing() && self.reading().is_some_and(|it| it.backlog.len() > 0)
    }

    /// Returns the end offset from which the lag is computed, if the queue is being read.
    pub(crate) fn known_end(&self) -> Option<keylane_source::EndOffset> {
        matches!(self.state, State::Reading(_)).then_some(self.end.reported())
    }

    /// Returns whether the queue is being read, but has not delivered a message yet.
    pub(crate) fn has_read_nothing(&self) -> bool {
        self.reading().is_some_and(|reading| reading.tracker.is_none())
    }

    /// Returns the shards whose calls the closing queue waits for, or `None` if it is not waiting.
    pub(crate) fn waits_for_shards(&self) -> Option<&[usize]> {
        match &self.state {
            State::Closing(closing) => closing.drain.busy(),
            _ => None,
        }
    }
}
