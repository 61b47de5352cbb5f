//! Answers the queries of the consumer's handle: metrics, health, and the messages that hold
//! watermarks back. Nothing here waits for a listener, so it works while shards are stuck.

use std::time::{Duration, Instant};

use bytes::Bytes;
use keylane_source::SourceStatus;

use super::SourceLoop;
use crate::control::{LIFT_BUDGET, TenantState, TenantStatus};
use crate::health::{Health, Problem, ProblemKind, SourceState};
use crate::metrics::{FlowMetrics, Latency, Metrics, ShardMetrics};
use crate::pipeline::shard::{ShardStats, Sweep};
use crate::pipeline::shared::gate::GateState;
use crate::report::{Holding, HoldingState};
#[cfg(feature = "metrics")]
use crate::telemetry::Exported;
use crate::telemetry::{HotKey, hottest};

mod causes;
mod runnable;

/// A group join, the handover of a revoked queue, or a retry that takes this long is a problem,
/// unless `stall_after` is shorter.
pub(super) const OVERDUE: Duration = Duration::from_secs(10);
/// A dead letter that is pending for this long is a problem. This is shorter than `OVERDUE`,
/// because in a rebalance a pending dead letter delays the queue twice: once under the old owner,
/// and again under the new owner.
const LETTER_OVERDUE: Duration = Duration::from_secs(5);

fn is_failing(tenant: &TenantStatus) -> bool {
    tenant.state == TenantState::Failing
}

impl SourceLoop {
    pub(crate) fn metrics(&mut self, now: Instant) -> Metrics {
        self.metrics_and_stats(now).0
    }

    /// Returns the metrics, and the combined shard statistics from which they are computed.
    fn metrics_and_stats(&mut self, now: Instant) -> (Metrics, ShardStats) {
        let mut all = ShardStats::total();
        let (mut shards, mut sweep) = (Vec::new(), Sweep::default());
        for cell in self.shards.iter() {
            let shard = cell.shard.lock();
            all.add(shard.stats());
            let parked = shard.sweep(&mut sweep);
            shards.push(ShardMetrics {
                shard: cell.index,
                delivered: shard.delivered(),
                waiting: (cell.waiting() + shard.waiting() + parked) as u64,
                parked: parked as u64,
                overflow: self.router.overflow_of(cell.index) as u64,
                running: shard.in_flight().running() as u64,
                lanes_held: shard.reports().lanes_held() as u64,
                busy: shard.stats().busy,
            });
        }
        let (unix, tenants) = (self.shared.clock.unix(), self.tenant_loads(now));
        let assigned = self.queues.iter_mut().filter(|queue| queue.state.is_assigned());
        let mut queues: Vec<_> = assigned.map(|queue| queue.metrics(&sweep, now, unix)).collect();
        queues.sort_by_key(|queue| queue.queue);
        let mut metrics = Metrics {
            pulled: self.counters.pulled,
            repeated: self.counters.repeated,
            fetched_bytes: self.counters.traffic.fetched_bytes,
            discarded_bytes: self.counters.traffic.discarded_bytes,
            finished_before: self.counters.finished_before,
            admitted: self.counters.admitted,
            delivered: shards.iter().map(|shard| shard.delivered).sum(),
            succeeded: all.succeeded,
            failed: all.failed,
            panicked: all.panicked,
            skipped: all.skipped,
            dead_lettered: all.dead_lettered,
            superseded: all.superseded,
            stale_completions: all.stale,
            commits: self.counters.commits,
            commit_failures: self.counters.commit_failures,
            in_flight: queues.iter().map(|queue| queue.in_flight).sum(),
            in_flight_bytes: self.backpressure.total().bytes as u64,
            in_flight_max: self.counters.in_flight_max as u64,
            in_flight_bytes_max: self.counters.in_flight_bytes_max as u64,
            backlog: queues.iter().map(|queue| queue.backlog).sum(),
            overflow: self.router.overflow() as u64,
            lanes_held: shards.iter().map(|shard| shard.lanes_held).sum(),
            parked: queues.iter().map(|queue| queue.parked).sum(),
            spilled: queues.iter().map(|queue| queue.spilled).sum(),
            spilled_bytes: sweep.epochs.values().map(|it| it.spilled.bytes as u64).sum(),
            hand_off: Latency::of(&all.hand_off_us),
            call: Latency::of(&all.call_us),
            call_buckets: Latency::buckets(&all.call_us),
            commit: Latency::of(&self.commit_us),
            hot_keys: self.hot_keys(now),
            flow: FlowMetrics {
                postponed: all.postponed,
                key_throttled: all.throttled,
                tenants_failing: tenants.values().filter(|it| is_failing(&it.1)).count() as u64,
                ..self.flow().metrics(now)
            },
            paused: self.shared.gate.state() == GateState::Paused,
            crashes: self.crash_metrics(),
            runnable: 0,
            source_thread_busy: self.utilization.share(),
            queues,
            shards,
        };
        metrics.runnable = self.runnable(&metrics, &tenants);
        (metrics, all)
    }

    /// Collects the metrics, the health and the histograms for the metrics exporter.
    #[cfg(feature = "metrics")]
    pub(crate) fn exported(&mut self, now: Instant) -> Exported {
        let (metrics, stats) = self.metrics_and_stats(now);
        Exported {
            metrics,
            health: self.sample_health(now, |_| false),
            polls: self.numbers.step,
            queue_wait_us: stats.hand_off_us,
            call_us: stats.call_us,
            commit_us: self.commit_us.clone(),
        }
    }

    /// Returns the keys that took the most listener time in the last minute.
    pub(super) fn hot_keys(&self, now: Instant) -> Vec<HotKey> {
        let mut keys: Vec<(Option<Bytes>, Duration)> = Vec::new();
        for cell in self.shards.iter() {
            let shard = cell.shard.lock();
            let copy = |(key, time): (Option<&[u8]>, _)| (key.map(Bytes::copy_from_slice), time);
            if self.config.routing().is_some() {
                // A routing key belongs to one shard, so the overall hottest keys are among the
                // hottest keys of each shard.
                let own = hottest(shard.hot_keys(now), false);
                keys.extend(own.iter().map(|hot| copy((hot.key.bytes(), hot.busy))));
            } else {
                keys.extend(shard.hot_keys(now).map(copy));
            }
        }
        let keys = keys.iter().map(|(key, time)| (key.as_deref(), *time));
        hottest(keys, self.config.hide_keys)
    }

    /// Returns the message that holds back the watermark, for each queue with unfinished messages.
    pub(crate) fn holding(&mut self, now: Instant) -> Vec<Holding> {
        let Self { queues, order, shards, .. } = self;
        let mut all: Vec<_> = queues
            .iter_mut()
            .filter_map(|queue| {
                let first = queue.reading_mut()?.first_unfinished()?;
                let (offset, place) = (first.message.offset, first.message.outbox);
                let place = order.shard_of(queue.slot, place);
                let found = shards.find(place, first.epoch, offset);
                let mut holding = Holding {
                    queue: queue.id,
                    offset,
                    shard: place,
                    state: HoldingState::Waiting,
                    age: now.saturating_duration_since(first.message.registered_at),
                    key: None,
                    routing_key: None,
                    key_busy: None,
                    attempts: None,
                    last_error: None,
                    span: first.span,
                };
                if let Some((shard, it)) = found {
                    (holding.shard, holding.routing_key) = (Some(shard), Some(it.routing_key));
                    holding.key_busy = Some(shards.key_busy(shard, it.raw_key.as_ref(), now));
                    (holding.state, holding.last_error) = (it.state, it.last_error);
                    (holding.key, holding.attempts) = (Some(it.key), Some(it.attempts));
                }
                Some(holding)
            })
            .collect();
        all.sort_by_key(|holding| holding.queue);
        all
    }

    pub(crate) fn health(&self, now: Instant) -> Health {
        self.sample_health(now, |_| true)
    }

    /// Returns health, in which a problem may lack its text unless its kind `needs_text`. Every
    /// stalled call is a problem, so formatting all of them in each periodic sample would keep the
    /// source thread from polling.
    pub(super) fn sample_health(
        &self,
        now: Instant,
        needs_text: impl Fn(ProblemKind) -> bool,
    ) -> Health {
        let (status, since) = self.health.status();
        let source_for = now.saturating_duration_since(since);
        let mut problems = Vec::from_iter(self.health.problem(now));
        let overdue = OVERDUE.min(self.config.stall_after);
        let what = match status {
            SourceStatus::Trouble(error) => Some(format!("the source is unavailable: {error}")),
            SourceStatus::Joining if source_for >= overdue => {
                Some("no response to the request to join the group".to_owned())
            }
            _ => None,
        };
        if let Some(what) = what {
            problems.push(Problem::new(ProblemKind::Source, None, what).lasting(source_for));
        }
        problems.extend(self.flow().problems(now));
        problems.extend(self.keys.missing_field());
        problems.extend(self.tenant_problems(now));
        let after = self.config.stall_after;
        self.queues.iter().for_each(|queue| queue.problems(now, after, &mut problems));
        let problem = |kind| move |what| Problem::new(kind, None, what);
        problems.extend(
            self.backpressure
                .spill_problem(now)
                .map(str::to_owned)
                .map(problem(ProblemKind::Spill)),
        );
        problems.extend(self.stalls.runtime_problem());
        self.list_problems(now, needs_text, &mut problems);
        for cell in self.shards.iter() {
            let shard = cell.shard.lock();
            problems.extend(shard.listener_error().map(problem(ProblemKind::Listener)));
            problems
                .extend(shard.reports().refused_letters().map(problem(ProblemKind::DeadLetter)));

            let letter = shard.reports().overdue_letter(now, overdue.min(LETTER_OVERDUE));
            problems.extend(letter.map(problem(ProblemKind::Retry)));
        }
        problems.extend(self.budget_problem());
        self.add_retry_problems(&mut problems);
        problems.extend(self.failing_keys_problem(now, overdue));
        // Add the problems of revoked queues last. If the list is truncated, it then keeps the
        // underlying causes of those problems.
        problems
            .extend(self.queues.iter().filter_map(|queue| queue.handover_problem(now, overdue)));
        let ready = self.why_not_ready().is_none();
        Health { live: true, ready, source: self.source_state(), source_for, problems }
    }

    pub(super) fn source_state(&self) -> SourceState {
        match self.health.status().0 {
            SourceStatus::Trouble(_) => SourceState::Trouble,
            SourceStatus::Joining => SourceState::Joining,
            _ if self.queues.iter().all(|queue| queue.state.is_gone()) => SourceState::Idle,
            _ => SourceState::Working,
        }
    }

    pub(super) fn budget_problem(&self) -> Option<Problem> {
        let over_budget =
            self.shards.iter().filter_map(|cell| cell.shard.lock().reports().over_budget());
        let (keys, example) = over_budget.reduce(|all, next| (all.0 + next.0, all.1))?;
        let what = format!(
            "the dead-letter budget is used up; fix the cause, or, if the messages themselves are \
             invalid, dead-letter them with {LIFT_BUDGET}, and raise `dead_letter_budget.share` if \
             so many are usual; keys that keep retrying: {keys}, such as {example}"
        );
        Some(Problem::new(ProblemKind::DeadLetterBudget, None, what))
    }
}
