//! Carries out an operator's requests.

use std::sync::Arc;
use std::time::Instant;

use keylane_source::{Offset, QueueId, SeekTo};

use super::SourceLoop;
use crate::config::Rule;
use crate::control::{Action, BlockedKey, ControlError, SelectsKey};
use crate::observer::Event;
use crate::pipeline::execute::cell::ShardCell;
use crate::pipeline::route::order::Order;
use crate::pipeline::shared::Shared;
use crate::pipeline::shared::effects::Effects;

/// The effects of an action, to be published when no lock is held.
pub(crate) struct Applied(Arc<ShardCell>, Effects);

impl Applied {
    pub(crate) fn publish(mut self, shared: &Shared) {
        shared.apply_effects(&self.0, &mut self.1);
        self.0.notify();
        shared.signals.wake();
    }
}

impl SourceLoop {
    pub(crate) fn blocked_keys(
        &self,
        after: Option<(QueueId, Offset)>,
        limit: usize,
        now: Instant,
    ) -> Vec<BlockedKey> {
        let mut keys = Vec::new();
        for cell in self.shards.iter() {
            keys.extend(cell.shard.lock().blocked_keys(after, limit, now));
        }
        keys.sort_unstable_by_key(|key| (key.queue, key.offset));
        keys.truncate(limit);
        keys
    }

    /// Returns the first unfinished message of the selected keys in each queue.
    pub(crate) fn first_messages(&self, selects: SelectsKey<'_>, now: Instant) -> Vec<BlockedKey> {
        let mut found = Vec::new();
        // Any one shard can describe the chunks that the router still has.
        let mut unsent = self.router.unsent();
        for cell in self.shards.iter() {
            // In concurrent mode the shards share one channel, whose messages one of them would get.
            if !matches!(self.order, Order::Concurrent) && self.check_running().is_ok() {
                cell.empty_channel(&self.shared.signals);
            }
            found.extend(cell.shard.lock().messages_of(selects, &mut unsent, now));
        }
        found.sort_unstable_by_key(|message| (message.queue, message.offset));
        let first = |of_queue: &[BlockedKey]| {
            let messages: u64 = of_queue.iter().map(|message| message.waiting + 1).sum();
            BlockedKey { waiting: messages - 1, ..of_queue[0].clone() }
        };
        found.chunk_by(|one, other| one.queue == other.queue).map(first).collect()
    }

    pub(crate) fn count_matches(&self, rule: &Rule) -> usize {
        self.shards.iter().map(|cell| cell.shard.lock().count_matches(rule)).sum()
    }

    pub(crate) fn unblock(
        &self,
        (queue, offset): (QueueId, Offset),
        action: Action,
        now: Instant,
    ) -> Result<Applied, ControlError> {
        self.check_running()?;
        let reading = self.queues.iter().find(|it| it.id == queue).and_then(|it| it.reading());
        let epoch = &reading.ok_or(ControlError::NotAssigned)?.epoch;
        let stall_after = self.config.stall_after;
        let overdue = self.config.flow.call_timeout.map_or(stall_after, |it| it.min(stall_after));
        let mut out = Effects::default();
        for cell in self.shards.iter() {
            match cell.shard.lock().unblock(epoch, (offset, action), overdue, now, &mut out) {
                // An error with events means that the action ended a ticket from an earlier epoch.
                // That counts as success, even though the message is not blocked in this epoch.
                Err(_) if !out.events.is_empty() => return Ok(Applied(Arc::clone(cell), out)),
                Err(ControlError::NotBlocked) => {}
                result => return result.map(|()| Applied(Arc::clone(cell), out)),
            }
        }
        Err(ControlError::NotBlocked)
    }

    /// Returns the number of keys that were waiting for the dead-letter budget or the breaker.
    pub(crate) fn lift_budget(&self) -> Result<usize, ControlError> {
        self.check_running()?;
        // Lift the budget first. A shard that is settling a call then either sees that, or has
        // requeued the message by the time its mutex is taken below.
        for queue in self.queues.iter() {
            if let Some(reading) = queue.reading() {
                queue.end.lift_budget(reading);
            }
        }
        let was_open = self.flow().expire_breaker(self.shared.clock.now());
        let mut keys = 0;
        for cell in self.shards.iter() {
            keys += cell.shard.lock().retry_over_budget(was_open);
            cell.notify();
        }
        Ok(keys)
    }

    pub(crate) fn pause_queue(&mut self, queue: QueueId, now: Instant) -> Result<(), ControlError> {
        self.check_running()?;
        let was_paused = self.queues.control(queue, |it| {
            let was_paused = it.state.is_assigned().then(|| it.pause(now))?;
            if !was_paused {
                it.request_restart(None, &self.shards, &self.config, now);
            }
            Some(was_paused)
        });
        if !was_paused.flatten().ok_or(ControlError::NotAssigned)? {
            self.shared.reports.defer(Event::QueuePaused { queue });
        }
        self.shared.signals.wake();
        Ok(())
    }

    pub(crate) fn resume_queue(&mut self, queue: QueueId) -> Result<(), ControlError> {
        self.check_running()?;
        match self.queues.control(queue, |it| (it.resume(), it.state.is_assigned())) {
            Some((true, _)) => self.shared.reports.defer(Event::QueueResumed { queue }),
            Some((false, true)) => {}
            _ => return Err(ControlError::NotAssigned),
        }
        self.shared.signals.wake();
        Ok(())
    }

    pub(crate) fn seek(
        &mut self,
        queue: QueueId,
        to: SeekTo,
        now: Instant,
    ) -> Result<(), ControlError> {
        self.check_running()?;
        let result = self.queues.control(queue, |it| {
            it.check_seek(to)?;
            it.request_restart(Some(to), &self.shards, &self.config, now);
            Ok(())
        });
        self.shared.signals.wake();
        result.ok_or(ControlError::NotAssigned)?
    }

    fn check_running(&self) -> Result<(), ControlError> {
        let ending = &self.shared.ending;
        if ending.requested().is_some() || ending.has_ended() {
            Err(ControlError::Stopping)
        } else {
            Ok(())
        }
    }
}
