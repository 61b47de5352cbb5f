//! The invariants of the source thread and of all shards together, and accessors for the simulator.

use std::time::Instant;

use keylane_source::{QueueId, Watermark};

use super::{BACKLOG_POLL_TIMEOUT, SourceLoop};
use crate::health::Problem;
use crate::pipeline::audit::{Audited, ensure};
use crate::pipeline::execute::cell::ShardCell;
use crate::pipeline::pull::backpressure::{Limit, Used};
use crate::pipeline::pull::queue::{Queue, Reading};
use crate::pipeline::pull::tracker::Tracker;
use crate::pipeline::shard::OVERHEAD;
use crate::pipeline::shared::gate::GateState;

impl SourceLoop {
    /// Checks the invariants. `deep` adds the expensive checks of the shards.
    pub(crate) fn audit(&self, deep: bool) -> Audited {
        self.audit_budget()?;
        if self.stopping.is_none() {
            // A stop drops the queues' backlogs, so the queues' invariants hold only until then.
            self.queues.iter().try_for_each(|queue| queue.audit(&self.config))?;
        }
        let counters = &self.counters;
        let taken = counters.admitted + counters.repeated;
        ensure!(counters.pulled >= taken, "{taken} were taken of {} pulled", counters.pulled);
        self.router.audit()?;
        if deep {
            self.audit_shards()?;
        }
        Ok(())
    }

    /// Checks guarantee G5 (bounded memory): the budget's total equals the sum of its queues, and
    /// is within the limit.
    fn audit_budget(&self) -> Audited {
        let all = self.queues.iter().filter_map(|queue| Some(queue.reading()?.account.used()));
        let add = |sum: Used, used: Used| Used {
            messages: sum.messages + used.messages,
            bytes: sum.bytes + used.bytes,
        };
        let (total, sum) = (self.backpressure.total(), all.fold(Used::default(), add));
        ensure!(total == sum, "the budget says {total:?}, its queues use {sum:?}");
        let queues = self.queues.iter().filter(|queue| queue.state.is_assigned()).count();
        let most = self.config.in_flight_max.get() + queues.saturating_sub(1);
        if self.config.parks() {
            return self.audit_bytes();
        }
        ensure!(total.messages <= most, "{} messages in flight, {most} allowed", total.messages);
        Ok(())
    }

    /// Checks the byte limit of guarantee G5 when messages can be parked. The bound allows some
    /// excess, because the budget never refuses three things: outputs, the first message of a newly
    /// assigned queue, and a key's next messages from the spill file.
    fn audit_bytes(&self) -> Audited {
        let outputs = self.queues.iter().filter_map(Queue::reading);
        let outputs: usize = outputs.map(|reading| reading.account.output_bytes()).sum();
        let bytes = self.backpressure.total().bytes - outputs;
        let max = self.config.in_flight_bytes_max;
        // Spilling can raise the bytes in flight. If a message counted against `in_flight_max`, its
        // part of the index is added only when it is spilled. G5 allows the index of one window.
        let index =
            self.queues.iter().map(|queue| queue.spill_index(self.config.in_flight_max.get()));
        let index: usize = index.sum();
        let most = max + 400 + self.config.spill.as_ref().map_or(0, |_| max / 4 + index);
        ensure!(
            bytes <= most || self.stopping.is_some(),
            "{bytes} bytes in flight besides outputs, {most} allowed"
        );
        Ok(())
    }

    /// Returns the budget's counters, for the run's digest.
    pub(crate) fn budget_numbers(&self) -> [usize; 6] {
        self.backpressure.numbers()
    }

    /// Returns the queue problems of a health report, for the run's digest.
    pub(crate) fn queue_problems(&self, now: Instant) -> Vec<Problem> {
        let mut problems = Vec::new();
        for queue in self.queues.iter() {
            queue.problems(now, self.config.stall_after, &mut problems);
        }
        problems
    }

    pub(crate) fn queues(&self) -> &crate::pipeline::pull::queues::Queues {
        &self.queues
    }

    /// Returns the epoch and the next crash mark of each queue that is under crash isolation.
    pub(crate) fn crash_marks(&self) -> impl Iterator<Item = (QueueId, u64, String)> {
        let open = self.queues.iter().filter(|queue| queue.state.turnstile().is_some());
        open.filter_map(|it| Some((it.id, it.reading()?.epoch.number, it.crashes.record()?.text())))
    }

    pub(crate) fn restarts(
        &self,
    ) -> std::collections::BTreeMap<QueueId, Option<keylane_source::SeekTo>> {
        self.queues.iter().filter_map(|queue| Some((queue.id, queue.pending_restart()?))).collect()
    }

    pub(crate) fn expired_leases(&self) -> impl Iterator<Item = QueueId> {
        self.queues.iter().filter(|queue| queue.has_expired_lease()).map(|queue| queue.id)
    }

    pub(crate) fn waits_for_withdrawal(&self) -> bool {
        self.queues.iter().any(|queue| queue.waits_for_withdrawal())
    }

    /// Describes the messages that wait although a worker is idle and no limit is near. Guarantee
    /// G7 (isolation) forbids such waits. Also returns the source loop's step count.
    pub(crate) fn starved(&self, is_idle: bool, steals: bool) -> (Vec<String>, u64) {
        let (mut starved, config) = (Vec::new(), &self.config);
        let is_throttled = || self.shards.iter().any(|cell| cell.shard.lock().driver.needs_permit);
        if !is_idle || self.shared.gate.state() != GateState::Open || is_throttled() {
            return (starved, self.numbers.step);
        }
        for cell in self.shards.iter().filter(|_| steals && config.parks()) {
            let call = cell.shard.lock().possible_call();
            starved.extend(call.map(|call| format!("call {call} of shard {} waits", cell.index)));
        }
        let trackers =
            || self.queues.iter().filter_map(|it| Some((it, it.reading()?.tracker.as_ref()?)));
        let unfinished: u64 = trackers().map(|(_, tracker)| tracker.unfinished()).sum();
        let parked: usize = self.shards.iter().map(|it| it.shard.lock().behind_their_key()).sum();
        let has_room = config.parks()
            && config.in_flight_bytes_max >= OVERHEAD // Or not even one message can be parked.
            && unfinished < (parked + config.queue_max() / 4) as u64
            && self.backpressure.total().bytes < config.in_flight_bytes_max / 8;
        for (queue, tracker) in trackers().filter(|(it, _)| it.has_backlog()) {
            let is_held = queue.state.is_at_barrier() || queue.waits_for_mark();
            let Some(reading) = queue.reading().filter(|_| !is_held) else { continue };
            let waits = || format!("{} is not read beyond {}", queue.id, tracker.position());
            let limit = reading.account.limit();
            if !limit.is_some_and(|limit| self.is_hard_limit(limit, reading, tracker)) {
                starved.push(format!("{} at no hard limit", waits()));
            } else if limit == Some(Limit::ParkedMemory) {
                continue; // It counts the overhead of each message, which `has_room` does not.
            }
            let fits = !self.is_hard_limit(Limit::Bytes, reading, tracker);
            if has_room && fits && tracker.span() < config.span_max {
                starved.push(format!("{} at {limit:?}", waits()));
            }
        }
        (starved, self.numbers.step)
    }

    /// Returns whether a limit is really reached according to the options, when the engine reports
    /// that this limit holds messages back. While a worker is idle, a queue's backlog must either
    /// be at such a limit, or be admitted soon.
    fn is_hard_limit(&self, limit: Limit, reading: &Reading, tracker: &Tracker) -> bool {
        let (config, total) = (&self.config, self.backpressure.total());
        match limit {
            Limit::Window => false,
            Limit::Messages => {
                let queues = self.queues.iter().filter(|queue| queue.state.is_assigned()).count();
                let reserve = (config.in_flight_max.get() / 2 / queues).min(config.queue_max());
                reading.account.used().messages >= reserve
                    || total.messages >= config.in_flight_max.get()
            }
            Limit::Bytes => {
                let next = reading.backlog.as_slice().first().map_or(0, |it| it.size());
                total.bytes + next > config.in_flight_bytes_max / 2
            }
            Limit::ParkedMemory => {
                total.bytes + total.messages * OVERHEAD >= config.in_flight_bytes_max / 32 * 15
            }
            Limit::Span => tracker.span() >= config.span_max,
        }
    }

    /// Checks each shard's invariants, and guarantee G3 (at least once): every unfinished message
    /// is in the router or a shard.
    fn audit_shards(&self) -> Audited {
        let mut there = self.router.in_hand() as u64;
        let mut stops = self.shared.ending.requested().is_some();
        for cell in self.shards.iter() {
            let shard = cell.shard.lock();
            let index = cell.index;
            shard.audit().map_err(|wrong| format!("shard {index}: {wrong}"))?;
            there += shard.messages() as u64;
            stops |= shard.has_stopped();
        }
        let unfinished: u64 = self.queues.iter().map(Queue::open_messages).sum();
        ensure!(
            stops || there >= unfinished,
            "{unfinished} messages are unfinished, but only {there} can be found"
        );
        Ok(())
    }

    /// Returns the epoch and the watermark of each queue that is being read.
    pub(crate) fn watermarks(&mut self) -> impl Iterator<Item = (QueueId, u64, Watermark)> {
        self.queues.iter_mut().filter_map(|queue| {
            let epoch = queue.reading()?.epoch.number;
            Some((queue.id, epoch, queue.state.watermark()?))
        })
    }

    /// Returns the acknowledged watermark of each queue that is being read.
    pub(crate) fn acknowledged(&self) -> impl Iterator<Item = (QueueId, Watermark)> {
        self.queues.iter().filter_map(|queue| Some((queue.id, queue.acknowledged()?)))
    }

    /// Returns whether the queue is being read, but has not delivered a message yet.
    pub(crate) fn has_read_nothing(&self, id: QueueId) -> bool {
        self.queues.iter().any(|queue| queue.id == id && queue.has_read_nothing())
    }

    /// Checks for lost wake-ups: while the source thread and the shards are idle, no work may be
    /// ready. `waits` returns whether a shard is idle, and `until` is the deadline of the source
    /// thread's poll.
    pub(crate) fn audit_rest(
        &self,
        now: Instant,
        until: Instant,
        waits: impl Fn(&ShardCell) -> bool,
    ) -> Audited {
        self.router.audit_rest()?;
        let admits = self.shared.gate.admits();
        for cell in self.shards.iter().filter(|cell| admits && waits(cell)) {
            let (shard, index) = (cell.shard.lock(), cell.index);
            let forgotten = shard.is_forgotten(now);
            ensure!(
                !forgotten,
                "shard {index} waits, though it has something to call: {}",
                shard.waits_for(now)
            );
        }
        let over = self.shared.gate.state() == GateState::Closed;
        let late = self.shards.iter().find(|cell| over && waits(cell));
        if let Some(cell) = late {
            return Err(format!("shard {} waits, though nothing will come", cell.index));
        }
        for queue in self.queues.iter() {
            let Some(shards) = queue.waits_for_shards() else { continue };
            let is_busy = |&shard: &usize| self.shards.busy_with(shard, queue.id).is_some();
            ensure!(shards.iter().any(is_busy), "{} ends, and waits for no call", queue.id);
        }
        let all_wait = self.shards.iter().all(|cell| waits(cell));
        let freed = all_wait && self.shared.has_progress() && self.queues.have_backlogs();
        let soon = until <= now + BACKLOG_POLL_TIMEOUT;
        ensure!(!freed || soon, "budget is free, messages wait for it, and no thread was woken");
        Ok(())
    }

    /// Checks that no state is left over after all messages have been handled.
    pub(crate) fn audit_end(&self) -> Audited {
        self.audit(true)?;
        let total = self.backpressure.total();
        ensure!(total == Used::default(), "{total:?} in flight, though everything is finished");
        ensure!(self.router.in_hand() == 0, "{} messages wait to be sent", self.router.in_hand());
        for cell in self.shards.iter() {
            let (shard, index) = (cell.shard.lock(), cell.index);
            let (lanes, messages) = (shard.reports().lanes_held(), shard.messages());
            ensure!(
                lanes == 0,
                "shard {index} holds {lanes} lanes back: {:?}",
                shard.reports().backing_off()
            );
            ensure!(messages == 0, "shard {index} has {messages} messages");
        }
        Ok(())
    }
}
