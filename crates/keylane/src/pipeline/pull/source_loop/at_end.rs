//! The option `stop_at_end`: decides when a backfill is complete, or cannot be completed.

use std::time::{Duration, Instant};

use keylane_source::{Source, SourceError, SourceStatus};

use super::{SourceLoop, TICK};
use crate::pipeline::pull::queue::Queue;
use crate::pipeline::shared::gate::GateState;
use crate::text::without_keys;

/// How often `stop_at_end` checks whether all queues have reached their end.
pub(super) const END_CHECK: Duration = Duration::from_millis(50);

/// How long all queues must have been at their end: a group may assign queues in several steps.
const END_SETTLES: Duration = Duration::from_millis(250);

/// How long a member without queues waits before it stops, and the longest wait for a missing
/// topic.
const END_WITHOUT_QUEUES: Duration = Duration::from_secs(30);

/// The maximum number of blocked keys whose message is named in the error for an incomplete backfill.
const KEYS_NAMED: usize = 5;

/// The stop reason that is reported when `stop_at_end` completes.
pub(crate) const AT_END: &str = "every queue has reached its end";

/// Tracks how long all of the member's queues have been at their end.
#[derive(Debug, Default)]
pub(super) struct AtEnd {
    /// The time since which all queues have been at their end while the source was working. The
    /// flag is whether this member had any queues.
    idle: Option<(Instant, bool)>,
    /// Since when the source has been unable to confirm the end.
    failing_since: Option<Instant>,
    is_reached: bool,
    /// The number of finished messages, and when it last changed.
    progress: Option<(u64, Instant)>,
    /// Whether messages have waited behind a failing one since the breaker opened, so that giving up
    /// that one may let the backfill continue.
    has_blocked_messages: bool,
}

/// The state of a member whose queues are all finished.
struct Finished {
    is_working: bool,
    has_queues: bool,
    confirmed: Result<bool, SourceError>,
}

impl AtEnd {
    /// Returns whether the backfill is complete.
    pub(super) fn is_reached(&self) -> bool {
        self.is_reached
    }

    /// Records that a queue has not reached its end, and returns for how long no message has
    /// finished.
    fn record_unfinished(&mut self, finished: u64, now: Instant) -> Duration {
        let unchanged = self.progress.filter(|(before, _)| *before == finished);
        let since = unchanged.map_or(now, |(_, since)| since);
        let has_blocked_messages = self.has_blocked_messages;
        *self = Self { progress: Some((finished, since)), has_blocked_messages, ..Self::default() };
        now.saturating_duration_since(since)
    }

    /// Returns the result of the backfill, or `None` while it is undecided. `timeout` is how long
    /// an error must persist to become the result.
    fn decide(
        &mut self,
        Finished { is_working, has_queues, confirmed }: Finished,
        timeout: Duration,
        now: Instant,
    ) -> Option<Result<(), SourceError>> {
        let idle = self.idle.filter(|idle| idle.1 == has_queues).unwrap_or((now, has_queues));
        self.idle = is_working.then_some(idle);
        self.failing_since = confirmed.is_err().then(|| self.failing_since.unwrap_or(now));
        let wait = if has_queues { END_SETTLES } else { END_WITHOUT_QUEUES };
        match confirmed {
            Ok(is_confirmed) => (is_confirmed && now >= self.idle?.0 + wait).then_some(Ok(())),
            Err(error) => (now >= self.failing_since? + timeout).then_some(Err(error)),
        }
    }
}

impl SourceLoop {
    pub(super) fn stop_at_end(&mut self, source: &mut dyn Source, now: Instant) {
        if !self.config.stop_at_end || self.shared.ending.requested().is_some() {
            return;
        }
        if !self.queues.iter_mut().all(|queue| queue.is_at_end().unwrap_or(true)) {
            let readings = self.queues.iter().filter_map(Queue::reading);
            let finished = readings.map(|reading| reading.finished()).sum();
            let stalled_for = self.at_end.record_unfinished(finished, now);
            if stalled_for >= TICK.min(self.config.stall_after)
                && self.queues.iter().all(Queue::is_admitted_to_end)
            {
                self.extend_remainders(|_, _| true);
            }
            let by_breaker = self.blocked_by_breaker(now);
            if let Some(reason) = by_breaker.or_else(|| self.blocked_by_budget(stalled_for)) {
                self.stop_incomplete(reason);
            }
            return;
        }
        let finished = Finished {
            is_working: matches!(self.health.status().0, SourceStatus::Working),
            has_queues: self.queues.iter().any(|queue| !queue.state.is_gone()),
            confirmed: source.confirm_end(),
        };
        let timeout = END_WITHOUT_QUEUES.min(self.config.stall_after);
        match self.at_end.decide(finished, timeout, now) {
            Some(Ok(())) => {
                let failure = self.queues.iter_mut().find_map(|queue| queue.is_at_end().err());
                self.fatal = self.fatal.take().or(failure);
                self.at_end.is_reached = true;
                self.shared.request_stop(AT_END);
            }
            Some(Err(error)) => self.stop_incomplete(error.to_string()),
            None => {}
        }
    }

    fn stop_incomplete(&mut self, reason: String) {
        self.shared.request_stop(&format!("the end cannot be reached: {reason}"));
        self.incomplete = Some(reason);
    }

    /// Describes the invalid messages that keep a backfill from ending: they wait for tokens, and no
    /// message is left or can be admitted whose success would add one.
    fn blocked_by_budget(&self, stalled_for: Duration) -> Option<String> {
        if stalled_for < self.config.stall_after || self.shared.gate.state() != GateState::Open {
            return None;
        }
        let admits_no_more = |queue: &Queue| {
            queue.is_admitted_to_end() || queue.state.is_at_barrier() || queue.has_backlog()
        };
        let is_blocked = self.queues.iter().all(admits_no_more)
            && self.shards.iter().all(|cell| cell.shard.lock().only_awaits_tokens());
        if !is_blocked {
            return None;
        }
        without_keys(|| Some(self.budget_problem()?.to_string()))
    }

    /// Returns how long the breaker may be open before the backfill fails. If messages wait behind a
    /// failing one, that includes the time until one message is given up, and a time for the next to
    /// succeed.
    fn open_time_limit(&mut self) -> Duration {
        let stall_after = self.config.stall_after;
        let period =
            if self.flow().is_breaker_open() { self.flow().impasse_period() } else { None };
        let has_barrier = self.queues.iter().any(|queue| queue.state.is_at_barrier());
        self.at_end.has_blocked_messages = period.is_some()
            && (self.at_end.has_blocked_messages
                || self
                    .shards
                    .iter()
                    .any(|cell| cell.shard.lock().has_blocking_candidate(has_barrier)));
        match period {
            Some(period) if self.at_end.has_blocked_messages => {
                stall_after.max(period + period.min(stall_after))
            }
            _ => stall_after,
        }
    }

    /// Describes the failing keys that keep a backfill from ending because the breaker is open. The
    /// failure policy does not apply while the breaker is open, and no further message is left to
    /// show whether the keys or the downstream service are at fault.
    fn blocked_by_breaker(&mut self, now: Instant) -> Option<String> {
        let limit = self.open_time_limit();
        let (config, flow) = (&self.config, self.flow());
        let expires = config.flow.breaker()?.open_time_max.is_some();
        if !flow.limits_failures || expires || self.shared.gate.state() != GateState::Open {
            return None;
        }
        let breaker = flow.breaker_problem(now).filter(|it| it.lasting >= Some(limit))?;
        if !self
            .queues
            .iter()
            .all(|queue| queue.is_admitted_to_end() || queue.state.is_at_barrier())
        {
            return None;
        }
        let keys = self.blocked_keys(None, KEYS_NAMED, now);
        let keys = keys.iter().map(|key| format!("{} offset {}", key.queue, key.offset));
        let keys = keys.collect::<Vec<_>>().join(", ");
        Some(format!("only failing messages are left, such as {keys}: {breaker}"))
    }
}
