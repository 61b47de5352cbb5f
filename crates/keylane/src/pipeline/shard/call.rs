//! The messages of one listener call.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use keylane_source::Message;
use smallvec::SmallVec;

use super::billing::Billing;
use super::held::Held;
use super::keys::LaneRef;
use super::progress::Progress;
use super::settle::split::Batching;
use crate::pipeline::flow::admission::Flow;
use crate::pipeline::flow::cancel::{Abort, CancelReason, CancelSignal, Interruption};
use crate::pipeline::in_memory;
use crate::pipeline::shared::Shared;
use crate::pipeline::shared::chunk::{Entry, LaneId, LaneName, Run, Tag};
use crate::pipeline::shared::epoch::Epoch;
use crate::pipeline::shared::gate::Gate;
use crate::pipeline::shared::tenant::Tenant;
use crate::time::Clock;

/// A call with a timeout may start further messages only for this long after its start. Those
/// messages share one deadline, so a timeout can be late by this much.
const DEADLINE_SLACK: Duration = Duration::from_millis(1);

/// Messages that are handed to a listener together, in order.
///
/// A running call is shared read-only with the shard, which reports on it and may cut it. A single
/// message is stored inline: with many tasks, each further allocation is a cache miss.
#[derive(Debug, Default)]
pub(crate) struct Call {
    pub(crate) messages: SmallVec<Message, 1>,
    pub(crate) tags: SmallVec<Tag, 1>,
    /// Groups of consecutive messages that share an epoch and a page of completion bits.
    pub(crate) runs: SmallVec<Run, 1>,
    /// The stored lanes that have messages in this call.
    pub(super) lanes: SmallVec<LaneRef, 1>,
    /// The call's sequence number within its shard.
    pub(crate) number: u64,
    /// The call's slot among the shard's running calls.
    pub(super) place: usize,
    pub(super) progress: Progress,
    /// How many messages the listener has received. Only the thread or task that runs the call
    /// writes this.
    delivered: AtomicUsize,
    /// Set if this call continues the blocking message of a call that was [cut](super::fill::cut). The
    /// value is the start time of the original call. The original call has already counted the
    /// message as delivered.
    pub(super) cut_from: Option<Instant>,
    /// Aborts the call's future, if it has one.
    pub(crate) abort: Abort,
    /// `Some` if a newer message of the call's key may interrupt the call.
    pub(crate) interruption: Option<Arc<Interruption>>,
    /// How many calls of these messages were interrupted in a row.
    pub(super) restarts: u8,
    /// When the call times out. Flow control clears this when it admits the next call.
    pub(super) deadline: OnceLock<Instant>,
    /// When the rate limit tokens of the call's keys expire. Starting a message after that could
    /// exceed its key's rate.
    pub(super) tokens_until: Option<Instant>,
    pub(super) billing: Billing,
    /// The restriction on which messages may share this call. It is the same for all its messages.
    pub(super) batching: Batching,
}

impl Call {
    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.messages.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    pub(super) fn clear(&mut self) {
        self.messages.clear();
        self.tags.clear();
        self.runs.clear();
        self.lanes.clear();
        self.progress = Progress::default();
        (*self.delivered.get_mut(), self.cut_from) = (0, None);
        self.batching = Batching::Normal;
        self.abort.reset();
        self.interruption = None;
        self.restarts = 0;
    }

    /// Appends one entry of `run`.
    #[inline(always)]
    pub(super) fn push(&mut self, entry: Entry, run: &Run) {
        match self.runs.last_mut() {
            Some(last) if Arc::ptr_eq(&last.page, &run.page) => last.len += 1,
            _ => self.runs.push(Run { len: 1, ..run.clone() }),
        }
        self.messages.push(entry.message);
        self.tags.push(entry.tag);
    }

    /// Appends several entries at once. `messages` is their number, and `run` gives the epoch and
    /// the page of completion bits that they share.
    pub(super) fn append(
        &mut self,
        entries: impl Iterator<Item = Entry>,
        messages: usize,
        run: &Run,
    ) {
        if messages == 1 {
            return entries.for_each(|entry| self.push(entry, run));
        }
        match self.runs.last_mut() {
            Some(last) if Arc::ptr_eq(&last.page, &run.page) => last.len += messages,
            _ => self.runs.push(Run { len: messages, ..run.clone() }),
        }
        // Use `Vec`s, because a `SmallVec` checks on each push whether its elements are inline.
        let mut all = std::mem::take(&mut self.messages).into_vec();
        let mut tags = std::mem::take(&mut self.tags).into_vec();
        all.reserve(messages);
        tags.reserve(messages);
        entries.for_each(|Entry { message, tag }| {
            all.push(message);
            tags.push(tag);
        });
        (self.messages, self.tags) = (all.into(), tags.into());
    }

    pub(super) fn push_held(&mut self, held: Held) {
        match self.runs.last_mut() {
            Some(last) if Arc::ptr_eq(&last.page, &held.page) => last.len += 1,
            _ => self.runs.push(Run { epoch: held.epoch, page: held.page, len: 1 }),
        }
        self.restarts = self.restarts.max(held.restarts);
        self.messages.push(held.message);
        self.tags.push(held.tag);
    }

    /// Returns the [`Run`] (a group of consecutive messages) that contains the message at `index`.
    #[inline]
    pub(crate) fn run(&self, index: usize) -> &Run {
        let mut end = 0;
        let run = self.runs.iter().find(|run| {
            end += run.len;
            index < end
        });
        run.expect("the runs cover all messages")
    }

    /// Returns the epoch of each message.
    pub(super) fn epochs(&self) -> impl Iterator<Item = &Epoch> {
        self.runs.iter().flat_map(|run| std::iter::repeat_n(&*run.epoch, run.len))
    }

    /// Returns whether the message at `index` belongs to the lane with this name and epoch.
    pub(super) fn shares_lane(&self, index: usize, name: LaneName<&[u8]>, epoch: &Epoch) -> bool {
        self.run(index).epoch.number == epoch.number && self.lane_name(index) == name
    }

    pub(crate) fn lane(&self, index: usize) -> LaneId {
        self.tags[index].lane(&self.messages[index], &self.run(index).epoch)
    }

    pub(super) fn lane_name(&self, index: usize) -> LaneName<&[u8]> {
        self.tags[index].lane_name(&self.messages[index], &self.run(index).epoch)
    }

    /// Returns the reason of the first cancelled message, if there is one.
    pub(crate) fn cancel_reason(&self, gate: &Gate) -> Option<CancelReason> {
        let of_queue = self.runs.iter().find_map(|run| CancelReason::of(gate, &run.epoch));
        of_queue.or_else(|| self.interruption.as_ref()?.reason())
    }

    pub(crate) fn is_interrupted(&self) -> bool {
        self.interruption.as_ref().is_some_and(|interruption| interruption.reason().is_some())
    }

    /// Returns the cancellation signal of the message at `index`.
    pub(crate) fn cancel_signal(&self, shared: &Arc<Shared>, index: usize) -> CancelSignal {
        let signal = CancelSignal::new(shared, &self.run(index).epoch);
        signal.with_interruption(self.interruption.as_ref())
    }

    /// [Reports](CancelReason::report) the reason for which the message at `index` is cancelled.
    pub(crate) fn report_cancel_reason(&self, index: usize, gate: &Gate) -> Option<CancelReason> {
        CancelReason::report(gate, &self.run(index).epoch, self.messages[index].offset())
    }

    /// Returns whether the listener has read [`CancelReason::Lost`] for the message at `index`.
    fn has_reported_loss(&self, index: usize) -> bool {
        self.run(index).epoch.reported_losses.contains(self.messages[index].offset())
    }

    /// Returns whether the listener has read [`CancelReason::Lost`] for any of the messages.
    #[inline]
    pub(crate) fn has_reported_any_loss(&self) -> bool {
        self.runs.iter().any(|run| !run.epoch.reported_losses.is_empty())
            && (0..self.len()).any(|index| self.has_reported_loss(index))
    }

    #[inline]
    pub(crate) fn deadline(&self) -> Option<Instant> {
        self.deadline.get().copied()
    }

    /// Starts the timeout. Messages that are handled one by one share a deadline, which therefore
    /// includes [`DEADLINE_SLACK`].
    pub(crate) fn start_timeout(&self, timeout: Duration, per_message: bool, now: Instant) {
        let slack = if per_message && self.len() > 1 { DEADLINE_SLACK } else { Duration::ZERO };
        self.deadline.get_or_init(|| now + timeout + slack);
    }

    /// Returns whether the call may start its next message. The result is false if flow control has
    /// to admit each message, the rate limit tokens have expired, or less than the full timeout is
    /// left.
    #[inline(always)]
    pub(crate) fn may_continue(&self, flow: &Flow, clock: Clock) -> bool {
        let timed = self.deadline().and_then(|at| Some((at, flow.timeout_of(&self.messages[0])?)));
        let is_in_time = |now| {
            timed.is_none_or(|(deadline, timeout)| now + timeout <= deadline)
                && self.tokens_until.is_none_or(|until| now <= until)
        };
        let has_time_limit = timed.is_some() || self.tokens_until.is_some();
        !flow.is_metered() && (!has_time_limit || is_in_time(clock.now()))
    }

    pub(super) fn inherit_deadline(&self, original: &Self) {
        if let Some(deadline) = original.deadline() {
            self.deadline.get_or_init(|| deadline);
        }
    }

    /// Returns the key of a pseudo-randomly chosen message, as a sample for the hot key statistics.
    pub(super) fn sample_key(&self) -> Option<&[u8]> {
        // Hash the call's number, so that the sample does not follow a periodic pattern of keys.
        let spread = self.number.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
        self.routing_key(in_memory(spread) % self.len())
    }

    /// Returns the tenant of the first message.
    #[inline]
    pub(super) fn tenant(&self) -> Option<&Tenant> {
        self.tags.first()?.tenant()
    }

    pub(super) fn routing_key(&self, index: usize) -> Option<&[u8]> {
        self.tags[index].routing_key(&self.messages[index])
    }

    /// Returns which attempt this call is for the message at `index`, counted from one.
    #[inline]
    pub(crate) fn attempt(&self, index: usize) -> u32 {
        self.messages[index]
            .broker_redeliveries()
            .saturating_add(self.tags[index].failed_attempts())
            .saturating_add(1)
    }

    /// Counts messages as they are handed to the listener.
    #[inline]
    pub(crate) fn count_delivered(&self, messages: usize) {
        self.delivered.store(self.delivered.load(Ordering::Relaxed) + messages, Ordering::Relaxed);
    }

    /// Returns whether the listener has received at least one of the call's messages.
    pub(super) fn has_started(&self) -> bool {
        self.cut_from.is_some() || self.delivered() > 0
    }

    /// Returns whether the listener has received all of the call's messages.
    pub(super) fn is_delivered(&self) -> bool {
        self.cut_from.is_some() || self.delivered() >= self.len() as u64
    }

    pub(super) fn delivered(&self) -> u64 {
        self.delivered.load(Ordering::Relaxed) as u64
    }

    /// Advances to the message at `index`, which must be the first or the next one. Returns false
    /// if the call was [cut](Self::cut), so that the message no longer belongs to it.
    #[inline]
    pub(crate) fn advance_to(&self, index: usize) -> bool {
        index == 0 || self.progress.next()
    }

    /// Returns the index of the message that the listener is handling, for reports and for panics.
    pub(crate) fn cursor(&self) -> usize {
        self.progress.place().min(self.len().saturating_sub(1))
    }

    /// Marks a running call as cut at the message that the listener is handling. Returns that
    /// message's index, and a copy of the whole call for the shard to settle.
    pub(super) fn cut(&self) -> Option<(usize, Self)> {
        let looked_at = self.progress.cut()?;
        let all = Self {
            messages: self.messages.clone(),
            tags: self.tags.clone(),
            runs: self.runs.clone(),
            lanes: self.lanes.clone(),
            number: self.number,
            place: self.place,
            billing: self.billing.clone(),
            ..Self::default()
        };
        Some((looked_at, all))
    }

    pub(super) fn is_cut(&self) -> bool {
        self.progress.is_cut()
    }
}

/// A cursor over a call's groups of consecutive messages of one epoch. It avoids searching the
/// groups again for each message.
#[derive(Default)]
pub(crate) struct RunCursor {
    run: usize,
    end: usize,
}

impl RunCursor {
    /// Returns the group that contains the message at `index`. Indexes must be passed in ascending
    /// order.
    #[inline]
    pub(crate) fn at<'a>(&mut self, runs: &'a [Run], index: usize) -> &'a Run {
        if self.end == 0 {
            self.end = runs[0].len;
        }
        while index >= self.end {
            self.run += 1;
            self.end += runs[self.run].len;
        }
        self.current(runs)
    }

    /// Returns the group that [`at`](Self::at) returned last.
    #[inline]
    pub(crate) fn current<'a>(&self, runs: &'a [Run]) -> &'a Run {
        &runs[self.run]
    }
}
