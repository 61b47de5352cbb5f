//! The handover of a revoked queue to its next owner: the queue is [levelled](super::level), its
//! calls end, the listener's `on_revoked` hooks return, the last commit is stored, and the queue is
//! released.

use std::sync::Arc;
use std::time::{Duration, Instant};

use keylane_source::{QueueId, ResetCause};

use super::deadlines::{Deadlines, grace};
use super::drain::Drain;
use super::{EpochProgress, Queue, Reading, State};
use crate::health::{Problem, ProblemKind};
use crate::observer::Event;
use crate::pipeline::execute::cell::ShardCell;
use crate::pipeline::pull::commit::Redelivered;
use crate::pipeline::pull::context::StepContext;
use crate::pipeline::shared::epoch::Phase;
use crate::report::QueueReport;

/// How often a revocation checks whether the `on_revoked` hooks have returned.
const HOOK_POLL: Duration = Duration::from_millis(5);
/// How long a release waits for a commit that only repeats what the broker has acknowledged. It
/// allows for a slow link, but the group must not wait long for a commit that adds nothing.
const REPEAT_TIMEOUT: Duration = Duration::from_secs(3);

/// The state of a revoked queue that is being handed back to the group.
#[derive(Debug)]
pub(crate) struct Closing {
    /// The epoch that is closing. `None` if there is nothing to commit.
    pub(super) reading: Option<Reading>,
    pub(super) drain: Drain,
    deadlines: Box<Deadlines>,
    /// The shards whose `on_revoked` has not returned.
    hooks: Vec<usize>,
    /// When the hooks are next checked. `None` while running calls are still awaited.
    hooks_at: Option<Instant>,
    /// The deadline of the final commit. `None` while calls or hooks are still awaited.
    commit_until: Option<Instant>,
}

impl Closing {
    pub(super) fn next_due(&self, commit_due_at: Option<Instant>) -> Instant {
        let Some(until) = self.commit_until else {
            return self.hooks_at.unwrap_or(self.drain.until());
        };
        commit_due_at.map_or(until, |at| at.min(until))
    }

    /// Returns whether all `on_revoked` hooks have returned or timed out. The wait for running
    /// calls must be over.
    fn poll_hooks(&mut self, queue: QueueId, cx: &StepContext<'_>) -> bool {
        let Self { hooks, drain, deadlines, .. } = self;
        hooks.retain(|&index| {
            let Some(cell) = cx.shards.get(index) else { return false };
            let shard = cell.shard.lock();
            // Do not wait for a shard that has exited: its listener has received `on_stop` instead
            // of `on_revoked`.
            if !shard.hooks.owes(queue) || cell.has_exited() {
                return false;
            }
            // The hook runs only after the listener's current call, which may be for any queue.
            let stalled_after = cx.config.stalled_after();
            let is_stuck = (shard.in_flight().has_call_of(queue) && drain.has_given_up_on(index))
                || shard.in_flight().has_stalled_call(stalled_after, cx.now)
                || cell.has_stalled_hook(stalled_after, cx.now);
            drop(shard);
            if is_stuck || cx.now >= deadlines.calls {
                cx.report(Event::HookTimedOut { queue, shard: index });
                return false;
            }
            cell.notify(); // A paused consumer's pool task runs hooks only when notified.
            true
        });
        self.hooks_at = Some(cx.now + HOOK_POLL);
        self.hooks.is_empty()
    }

    /// Fences and drops the epoch, so that nothing more is committed. Returns the epoch's progress,
    /// or the `left` argument if there was no epoch.
    pub(super) fn end_reading(&mut self, left: EpochProgress) -> EpochProgress {
        let Some(mut reading) = self.reading.take() else { return left };
        reading.epoch.move_to(Phase::Fenced);
        reading.progress()
    }
}

impl Queue {
    /// Handles the revocation of the queue: pauses it, sets the deadlines, and starts levelling.
    /// Levelling finishes all messages that precede the newest started message.
    pub(super) fn revoke(&mut self, cx: &mut StepContext<'_>) {
        if matches!(self.state, State::Closing(_)) || self.revocation.is_some() {
            return;
        }
        cx.report(Event::Revoking { queue: self.id });
        cx.source.pause(self.id); // Further fetches would be discarded.
        self.revocation = Some(Deadlines::request(cx.source, cx.config, cx.now));
        self.continue_revocation(cx);
    }

    /// Continues levelling a revoked queue, which finishes all messages that precede the newest
    /// started message. Once levelling is over, begins to close the queue.
    pub(super) fn continue_revocation(&mut self, cx: &mut StepContext<'_>) {
        // Skip levelling if the broker has queue locks but this consumer does not use them, because
        // the next owner is then already consuming.
        let is_taken = !cx.config.queue_locks && cx.source.locks().is_some();
        if let Some(deadlines) = self.revocation
            && (is_taken || self.level(deadlines.calls, cx))
        {
            self.begin_closing(cx);
        }
    }

    /// Ends the epoch of a revoked queue, even if levelling is incomplete. Does nothing unless a
    /// revocation is pending.
    pub(super) fn begin_closing(&mut self, cx: &mut StepContext<'_>) {
        let Some(deadlines) = self.revocation.take() else { return };
        let time = deadlines.calls.saturating_duration_since(cx.now);
        let drain = self
            .end_epoch(Phase::Closing, time, cx)
            .within(deadlines.setting, grace(cx.config, self.id, cx.now));
        let owing = cx.shards.iter().filter(|cell| cell.shard.lock().hooks.owes(self.id));
        let hooks = owing.map(|cell| cell.index).collect();
        let reading = match std::mem::replace(&mut self.state, State::Gone) {
            State::Reading(reading) => Some(reading),
            _ => None,
        };
        let (deadlines, hooks_at, commit_until) = (Box::new(deadlines), None, None);
        self.state =
            State::Closing(Closing { reading, drain, deadlines, hooks, hooks_at, commit_until });
    }

    /// Handles an offset reset of a closing queue. Its offsets are no longer valid, so its progress
    /// is discarded rather than committed over the reset.
    pub(super) fn reset_closing(&mut self, cause: ResetCause, cx: &mut StepContext<'_>) {
        let State::Closing(closing) = &mut self.state else { return };
        if closing.reading.is_some() {
            self.last_progress =
                EpochProgress { watermark: None, ..closing.end_reading(self.last_progress) };
            cx.report(Event::Reset { queue: self.id, cause });
        }
    }

    /// Returns a health problem if the handover of the revoked queue has lasted for at least the
    /// `after` duration. A slow final commit is reported separately.
    pub(in crate::pipeline) fn handover_problem(
        &self,
        now: Instant,
        after: Duration,
    ) -> Option<Problem> {
        let (deadlines, waits_for) = match &self.state {
            State::Closing(Closing { commit_until: Some(_), .. }) => return None,
            State::Closing(it) if it.hooks_at.is_some() => (*it.deadlines, "`on_revoked`"),
            State::Closing(it) => (*it.deadlines, "running calls or dead letters"),
            _ => (self.revocation?, "levelling"),
        };
        let (id, lasting) = (self.id, now.saturating_duration_since(deadlines.began));
        let what =
            format!("{id}: its handover waits for {waits_for} (limit: `{}`)", deadlines.setting);
        (lasting >= after)
            .then(|| Problem::new(ProblemKind::Handover, Some(id), what).lasting(lasting))
    }

    /// Releases the queue during a stop, if the stop only waits for other queues' work. Returns the
    /// queue's entry in the stop report once it is released. No call may start any more.
    pub(in crate::pipeline) fn release_if_idle(
        &mut self,
        cx: &mut StepContext<'_>,
    ) -> Option<QueueReport> {
        let id = self.id;
        let epoch = self.reading()?.epoch.number;
        let is_done = |cell: &Arc<ShardCell>| {
            let has_stopped = !cell.owes_stop_hook() || !cell.shard.lock().hooks.has_seen(epoch);
            has_stopped && cx.shards.busy_with(cell.index, id).is_none()
        };
        let is_held = matches!(self.state, State::Reading(_)) && self.lock.is_wanted();
        if !is_held || self.revocation.is_some() || !cx.shards.iter().all(is_done) {
            return None;
        }
        self.crashes.release(cx);
        self.commit(cx);
        if !self.is_ready_for_handover(cx) {
            return None;
        }
        let report = self.report(cx.shards, cx.config)?;
        self.fence(cx);
        self.lock.release(true, &self.commits, cx);
        self.mark_gone();
        cx.source.release(id);
        Some(report)
    }

    /// Returns whether the release must still wait for the final commit, whose deadline is `until`.
    fn awaits_final_commit(&mut self, mut until: Instant, cx: &StepContext<'_>) -> bool {
        if self.is_ready_for_handover(cx) {
            // A repeated commit would fail if its queue were released first.
            let Some(sent_at) = self.commits.committer().pending_since() else { return false };
            until = until.min(sent_at + REPEAT_TIMEOUT);
            if let State::Closing(closing) = &mut self.state {
                closing.commit_until = Some(until);
            }
        }
        cx.now < until
    }

    /// Advances the handover of a revoked queue: waits for running calls, then for the hooks, then
    /// commits and releases the queue.
    pub(super) fn close(&mut self, cx: &mut StepContext<'_>) {
        let State::Closing(closing) = &mut self.state else { return };
        // Set the flag before checking the shards, so that a call that ends afterwards wakes this
        // thread.
        cx.shared.signals.wait_for_calls(true);
        if !closing.drain.poll(cx) || !closing.poll_hooks(self.id, cx) {
            return;
        }
        let latest = closing.deadlines.commit(cx.config, cx.now);
        let (until, timed_out) =
            (*closing.commit_until.get_or_insert(latest), closing.drain.has_timed_out());
        self.crashes.release(cx);
        self.commit(cx);
        if self.awaits_final_commit(until, cx) {
            return;
        }
        // Keep the lock if a call is running, because it could overlap with the next owner's.
        let is_idle = !timed_out;
        let EpochProgress { watermark, unfinished, .. } = self.progress();
        let (queue, committed) = (self.id, self.commits.committer().acknowledged());
        let Redelivered { messages, is_bound } = self.redelivered(cx.shards, cx.config);
        let option = cx.source.info().metadata_option;
        if messages > 0 {
            cx.report(Event::WillRedeliver { queue: Some(queue), messages, is_bound, option });
        }
        self.lock.release(is_idle, &self.commits, cx);
        self.mark_gone();
        cx.source.release(queue);
        cx.report(Event::Revoked { queue, watermark, committed, unfinished });
    }
}
