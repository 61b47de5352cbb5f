//! A real shard with its flow control. This module stands in for the source thread, the shard's
//! thread and the dead-letter sink.

use std::sync::Arc;
use std::time::{Duration, Instant};

use keylane_source::{Message, Position, QueueId, SourceWaker};

use super::history::Listener;
use crate::config::{CircuitBreaker, Config, DeadLetterBudget, FailurePolicy};
use crate::listener::{IntoListener, OrderlyStatus, listen};
use crate::outcome::Outcome;
use crate::pipeline::ShardCell;
use crate::pipeline::flow::admission::Flow;
use crate::pipeline::flow::permits::Permit;
use crate::pipeline::pull::tracker::Tracker;
use crate::pipeline::route::order::lay_out;
use crate::pipeline::shard::{Call, Next, Verdicts};
use crate::pipeline::shared::chunk::{ChunkBuilder, Extra, Route, Tag};
use crate::pipeline::shared::effects::Effects;
use crate::pipeline::shared::epoch::{Epoch, Phase};
use crate::pipeline::shared::history::FailureHistory;

pub(super) const QUEUES: usize = 4;
/// The only queue of the second topic.
pub(super) const OTHER_TOPIC: usize = 3;
/// The payload that `route_by` rejects.
pub(super) const UNROUTABLE: &str = "?";
/// The recommended policy is scaled down, so that short histories reach its limits.
pub(super) const BURST: u32 = 2;
pub(super) const BREAKER_FAILURES: u32 = 4;
pub(super) const GIVE_UP_AFTER: Duration = Duration::from_secs(20);
const BACKOFF_MAX: Duration = Duration::from_secs(4);
const BACKOFF_FIRST: Duration = Duration::from_millis(200);

struct Queue {
    id: QueueId,
    history: Arc<FailureHistory>,
    /// `None` while the queue is not assigned.
    reading: Option<(Arc<Epoch>, Tracker)>,
}

pub(super) struct Member {
    cell: Arc<ShardCell>,
    flow: Arc<Flow>,
    queues: [Queue; QUEUES],
    epochs: u64,
    pub(super) call: Arc<Call>,
    pub(super) verdicts: Verdicts,
    permit: Option<Permit>,
    out: Effects,
}

impl Member {
    pub(super) fn new(listener: Listener) -> Self {
        let policy = FailurePolicy::default().backoff(BACKOFF_FIRST, BACKOFF_MAX).jitter(0.0);
        let failure = match listener {
            Listener::Each | Listener::Orderly => policy.give_up_after(GIVE_UP_AFTER),
            Listener::OrderlyWithoutRetries => policy.attempts_max(1),
        };
        let batch_max = if listener == Listener::Each { 1 } else { 4 };
        let mut config = Config { shards: 1, batch_max, failure, seed: 1, ..Config::default() };
        config.channel_capacity = 1;
        config.stall_after = GIVE_UP_AFTER;
        config.flow.circuit_breaker =
            Some(CircuitBreaker::default().failures(BREAKER_FAILURES).probe_interval(BACKOFF_MAX));
        config.flow.dead_letter_budget = Some(DeadLetterBudget::default().burst(BURST));
        // The listener only selects the shard's settings. The caller supplies the verdicts.
        let factory = match listener {
            Listener::Each => listen::each(|_, _| Ok(Outcome::Done)).into_factory(),
            _ => listen::orderly(|_, _| OrderlyStatus::Success).into_factory(),
        };
        let factory = factory.expect("it is valid");
        let flow = factory.flow_control(&config, &SourceWaker::noop());
        let queue = |index| Queue {
            id: QueueId::new(
                if index as usize == OTHER_TOPIC { "other" } else { "promises" },
                index,
            ),
            history: Arc::default(),
            reading: None,
        };
        Self {
            cell: lay_out(&config, true, &factory, &flow).cells.remove(0),
            flow,
            queues: [0, 1, 2, 3].map(queue),
            epochs: 0,
            call: Arc::default(),
            verdicts: Verdicts::default(),
            permit: None,
            out: Effects::default(),
        }
    }

    pub(super) fn id(&self, queue: usize) -> QueueId {
        self.queues[queue].id
    }

    pub(super) fn owns(&self, queue: usize) -> bool {
        self.queues[queue].reading.is_some()
    }

    pub(super) fn assign(&mut self, slot: usize) {
        self.epochs += 1;
        let queue = &mut self.queues[slot];
        let mut epoch = Epoch::new(queue.id, self.epochs, slot, None);
        epoch.history = Arc::clone(&queue.history);
        queue.reading = Some((Arc::new(epoch), Tracker::new(Position::ZERO)));
    }

    pub(super) fn revoke_all(&mut self, now: Instant) {
        let mut shard = self.cell.shard.lock();
        for (epoch, _) in self.queues.iter_mut().filter_map(|queue| queue.reading.take()) {
            epoch.move_to(Phase::Closing);
            shard.save_failures(&epoch, now);
            shard.end_epoch(epoch.number, epoch.queue);
        }
        self.flow.tick(now, Duration::ZERO, true);
    }

    /// Passes messages of an assigned queue to the shard.
    pub(super) fn fetch(&mut self, queue: usize, messages: Vec<Message>, now: Instant) {
        let Some((epoch, tracker)) = &mut self.queues[queue].reading else { return };
        let mut chunk = ChunkBuilder::default();
        for message in messages {
            let bit = tracker.register(message.offset(), 0, now);
            let tag = if message.payload() == Some(UNROUTABLE.as_bytes()) {
                let extra = Extra { error: Some("no such field".into()), ..Extra::default() };
                Tag::new(Route::Unroutable, bit, Some(Arc::new(extra)))
            } else {
                Tag::new(Route::Key, bit, None)
            };
            chunk.push(message, tag, epoch, tracker.page());
        }
        if let Some(chunk) = chunk.take(now) {
            self.cell.shard.lock().offer(chunk);
        }
    }

    /// Runs the source thread's periodic work for flow control.
    pub(super) fn tick(&self, is_idle: bool, now: Instant) {
        self.flow.tick(now, Duration::ZERO, is_idle);
    }

    pub(super) fn next_due(&self) -> Option<Instant> {
        self.flow.next_due()
    }

    pub(super) fn next_call(&mut self, now: Instant) -> Next {
        let Self { cell, flow, call, permit, out, .. } = self;
        let next = cell.shard.lock().next_call_if(now, call, out, |_| {
            *permit = flow.permits.acquire(0, 1, cell);
            permit.is_some()
        });
        if next != Next::Call {
            *permit = None;
        }
        next
    }

    pub(super) fn settle(&mut self, now: Instant) {
        self.cell.shard.lock().settle(&mut self.call, &mut self.verdicts, now, &mut self.out);
        self.permit = None;
    }

    /// Stores the dead letters that the shard has sent, and returns their messages.
    pub(super) fn store_letters(&mut self, now: Instant) -> Vec<Message> {
        let letters = std::mem::take(&mut self.out).letters;
        let store = |(id, letter): (_, keylane_source::DeadLetter)| {
            self.cell.shard.lock().settle_letter(id, Ok(()), now, &mut self.out);
            letter.message
        };
        letters.into_iter().map(store).collect()
    }

    /// Returns whether health reports the dead-letter budget, with the command that lifts it.
    pub(super) fn names_the_command(&self) -> bool {
        self.cell.shard.lock().reports().over_budget().is_some()
    }

    pub(super) fn lift_budget(&mut self, now: Instant) {
        for (epoch, tracker) in self.queues.iter().filter_map(|queue| queue.reading.as_ref()) {
            epoch.lift_budget(tracker.position());
        }
        let was_open = self.flow.expire_breaker(now);
        self.cell.shard.lock().retry_over_budget(was_open);
    }
}
