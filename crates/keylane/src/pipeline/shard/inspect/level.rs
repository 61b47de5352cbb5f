//! Reports a shard's progress while a queue is handed over: which messages have started, which
//! cannot finish, and how long to wait for the rest.
//!
//! Before the handover, *levelling* sets a *ceiling* just above the newest message that has
//! started. Shards run the unfinished messages below it, the *gaps*, and none above it. The
//! watermark then reaches the ceiling, and the next owner repeats nothing.

use std::time::{Duration, Instant};

use keylane_source::{Offset, QueueId};

use crate::control::TenantState;
use crate::pipeline::flow::admission::Flow;
use crate::pipeline::in_memory;
use crate::pipeline::shard::Shard;
use crate::pipeline::shard::in_flight::{Active, InFlight};
use crate::pipeline::shard::lane::{Lane, LaneState, Reason, Wait};
use crate::pipeline::shared::chunk::Tag;
use crate::pipeline::shared::epoch::Epoch;
use crate::time::LONGEST;

/// The time that a stalled or timed-out call gets to notice its cancellation.
pub(crate) const CANCEL_GRACE: Duration = Duration::from_millis(500);

/// A message that has failed this often is not expected to finish. The limit is this high because
/// among thousands of messages, one often fails twice by chance. Five failures in a row have a
/// chance of 1 in 100,000, even if a tenth of the calls fail.
const FAILURES_MAX: u32 = 5;

/// A message that has been postponed for this long is not expected to finish. There is no count of
/// postponements, so the limit is a time: about as long as [`FAILURES_MAX`] failures take at the
/// default backoff.
const POSTPONED_MAX: Duration = Duration::from_millis(1_500);

/// The result of one scan of the shards, for an epoch that is being levelled.
#[derive(Debug)]
pub(crate) struct LevelScan {
    now: Instant,
    /// The deadline of the levelling.
    until: Instant,
    stalled_after: Duration,
    /// The lowest offset that is not expected to finish in time.
    pub(crate) blocked_at: u64,
    /// The number of messages below the ceiling that the listener or the sink has received.
    pub(crate) delivered: u64,
    /// The age of the oldest call or ticket that has not stalled.
    pub(crate) oldest: Duration,
    /// The highest mean call duration of any shard.
    pub(crate) typical_call: Duration,
    /// The highest number of unfinished messages below the ceiling in any one lane.
    pub(crate) longest_lane: usize,
    /// The longest time needed for a sequence of messages below the ceiling that cannot run in
    /// parallel. Such a sequence is the messages of one key, or of one shard whose work cannot be
    /// stolen.
    pub(crate) serial_time: Duration,
    /// The listener time that all unfinished messages below the ceiling need.
    pub(crate) total_time: Duration,
    /// The number of running calls, over all queues.
    pub(crate) running: usize,
    /// The concurrency limit.
    pub(crate) permits: usize,
    pub(crate) has_hooks: bool,
}

/// How long a revocation waits for work in flight, unless `revoke_timeout` is set.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Grace {
    pub(crate) began: Instant,
    /// A dead letter that had already been in flight for this long when the revocation began gets
    /// only [`CANCEL_GRACE`].
    pub(crate) stalled_after: Duration,
    /// Calls and tickets are awaited until they have timed out. Without a timeout, even a stalled
    /// call may be healthy, and must not overlap with the next owner's.
    pub(crate) call_timeout: Option<Duration>,
    pub(crate) letters: Duration,
}

impl LevelScan {
    pub(crate) fn new(now: Instant, until: Instant, stalled_after: Duration) -> Self {
        Self {
            now,
            until,
            stalled_after,
            blocked_at: u64::MAX,
            delivered: 0,
            oldest: Duration::ZERO,
            typical_call: Duration::ZERO,
            longest_lane: 0,
            serial_time: Duration::ZERO,
            total_time: Duration::ZERO,
            running: 0,
            permits: usize::MAX,
            has_hooks: false,
        }
    }

    fn block(&mut self, offset: Offset) {
        self.blocked_at = self.blocked_at.min(offset.get());
    }
}

/// Returns whether the message's next attempt is expected to fail too.
fn keeps_failing(tag: &Tag, now: Instant) -> bool {
    match tag.postponed_at() {
        Some(since) => now >= since + POSTPONED_MAX,
        // A failure that was not counted as an attempt indicates an outage, and the outage is
        // likely to continue.
        None => tag.last_error().is_some() && !(1..FAILURES_MAX).contains(&tag.failed_attempts()),
    }
}

/// Returns the lowest offset in the lane that is not expected to finish before `until`.
fn blocked_offset(lane: &Lane, now: Instant, until: Instant) -> Option<Offset> {
    // A message that awaits the listener's `Commit` may never be committed. The `Commit` may belong
    // to a later message, which lies above the ceiling and will not run.
    let kept = lane.kept.first().map(|held| held.message.offset());
    let discarded = lane.rest.discarded().map(|(first, _)| first);
    let waits = match &lane.state {
        LaneState::Blocked(Wait::Timer { at, reason: Reason::Backoff | Reason::Throttled(_) }) => {
            *at >= until
        }
        LaneState::Blocked(_) => true,
        _ => false,
    };
    let first = lane.first().filter(|first| waits || keeps_failing(&first.tag, now));
    kept.into_iter().chain(first.map(|first| first.message.offset())).chain(discarded).min()
}

impl Shard {
    /// Adds the time that this shard needs for its `gaps`, the unfinished messages below the
    /// epoch's ceiling.
    pub(crate) fn estimate(&self, epoch: &Epoch, gaps: usize, scan: &mut LevelScan) {
        let call = match self.settings.has_futures {
            // `Pace` ignores futures that wait, so use the statistics of all calls.
            true => self.stats.busy.div_f64(self.stats.call_us.len().max(1) as f64),
            false => self.typical_call(),
        };
        let per_call = if self.settings.per_message { 1 } else { self.settings.batch_max };
        let time = |messages: usize, per_call| call.mul_f64(messages.div_ceil(per_call) as f64);
        let ceiling = epoch.ceiling().expect("the levelling has fixed a ceiling");
        let lanes = self.lanes.iter().filter(|lane| lane.epoch == epoch.number);
        let longest = lanes.map(|lane| lane.rest.count_below(ceiling)).max().unwrap_or(0);
        let of_key = time(longest, per_call.min(self.settings.per_lane()));
        // An orderly listener's calls have one key each and may not be full, so use their mean
        // size.
        let mean_size = in_memory(self.stats.delivered.div_ceil(self.stats.call_us.len().max(1)));
        let size = if self.settings.one_lane { mean_size.clamp(1, per_call) } else { per_call };
        // Subtract one call, because the running call may be nearly over.
        let of_shard = time(gaps, size).saturating_sub(call);
        let serial = if self.settings.is_pinned() { of_key.max(of_shard) } else { of_key };

        scan.typical_call = scan.typical_call.max(call);
        scan.longest_lane = scan.longest_lane.max(longest);
        scan.serial_time = scan.serial_time.max(serial);
        scan.total_time += of_shard;
        scan.running += self.in_flight.calls().len();
        scan.has_hooks |= self.settings.has_hooks;
        scan.permits = self.flow.shared.permits.limit();
    }

    /// Adds to the scan this shard's messages in flight, and the messages that cannot finish.
    pub(crate) fn scan(&self, epoch: &Epoch, scan: &mut LevelScan) {
        let now = scan.now;
        let is_pinned = self.settings.is_pinned();
        if self.no_listener.is_some()
            || self.flow.shared.is_suspended(now)
            || (is_pinned && self.in_flight.has_stalled_call(scan.stalled_after, now))
        {
            // The shard cannot run, so assume that nothing can finish: its unfinished messages may
            // still be in its channel, at unknown offsets.
            scan.blocked_at = 0;
        }
        let is_own = |of: &Epoch| of.number == epoch.number;
        for Active { message, tag, since, .. } in
            self.in_flight.messages().filter(|active| is_own(active.epoch))
        {
            let age = now.saturating_duration_since(since);
            if age >= scan.stalled_after || keeps_failing(tag, now) {
                scan.block(message.offset());
            } else {
                scan.oldest = scan.oldest.max(age);
            }
        }
        // Count only calls whose messages have all reached the listener. An undelivered message
        // would still be dropped from its call when the epoch ends.
        let calls = self.in_flight.calls().filter(|(call, _)| call.is_delivered());
        let called = calls.flat_map(|(call, _)| call.messages.iter().zip(call.epochs()));
        let delivered =
            called.chain(self.in_flight.outside().map(|active| (active.message, active.epoch)));
        let gaps = delivered
            .filter(|(message, of)| is_own(of) && epoch.is_below_ceiling(message.offset()));
        scan.delivered += gaps.count() as u64;

        for lane in self.lanes.iter().filter(|lane| lane.epoch == epoch.number) {
            if let Some(offset) = blocked_offset(lane, now, scan.until) {
                scan.block(offset);
            }
        }
        let tenants = self.tenants.iter().flat_map(|tenants| tenants.iter());
        for tenant in tenants.filter(|tenant| tenant.denied > Some(TenantState::Limited)) {
            let lanes = tenant.ready_lanes().filter_map(|at| self.lanes.first_of(at));
            let first = lanes.chain(tenant.backlogs.iter().filter_map(|backlog| backlog.front()));
            for held in first.filter(|held| is_own(&held.epoch)) {
                scan.block(held.message.offset());
            }
        }
    }
}

impl InFlight {
    /// Returns until when a revocation should wait for this shard's work in flight for the queue,
    /// and the name of the setting that determines that time.
    pub(crate) fn awaited_until(
        &self,
        queue: QueueId,
        grace: Grace,
    ) -> Option<(Instant, &'static str)> {
        let Grace { began, stalled_after, call_timeout, letters } = grace;
        let own = self.messages().filter(|active| active.epoch.queue == queue);
        let until = |active: Active<'_>| match (active.letter, call_timeout) {
            (Some(_), _) if began >= active.since + stalled_after => {
                (began + CANCEL_GRACE, "stall_after")
            }
            (Some(_), _) => (began + letters, "revoke_timeout"),
            (None, Some(timeout)) => (overdue_at(active.since, timeout, began), "call_timeout"),
            (None, None) => (began + LONGEST, "call_timeout"),
        };
        own.map(until).max()
    }

    /// Returns whether all work in flight consists of calls and tickets that have timed out, and
    /// have ignored their cancellation at the time `cancelled_at`.
    pub(crate) fn is_overdue(&self, flow: &Flow, cancelled_at: Instant, now: Instant) -> bool {
        self.messages().all(|active| {
            let is_over = |timeout| now >= overdue_at(active.since, timeout, cancelled_at);
            active.letter.is_none() && flow.timeout_of(active.message).is_some_and(is_over)
        })
    }
}

/// Returns when a handover stops waiting for a call that started at `since`.
fn overdue_at(since: Instant, timeout: Duration, cancelled_at: Instant) -> Instant {
    (since + timeout).max(cancelled_at) + CANCEL_GRACE
}
