//! Carries out an operator's requests, and the option `stop_at_end`.

use std::sync::Arc;
use std::time::{Duration, Instant};

use keylane_source::{Offset, QueueId, SeekTo, SourceStatus};

use super::SourceLoop;
use crate::control::{Action, BlockedKey, ControlError};
use crate::observer::Event;
use crate::pipeline::execute::cell::ShardCell;
use crate::pipeline::shared::Shared;
use crate::pipeline::shared::effects::Effects;

const END_CHECK: Duration = Duration::from_millis(50);

/// How long all queues must have been at their end: a group may assign queues in several steps.
const END_SETTLES: Duration = Duration::from_millis(250);

/// The same for a member without queues.
const END_WITHOUT_QUEUES: Duration = Duration::from_secs(30);

/// The effects of an action, to be published when no lock is held.
pub(crate) struct Applied(Arc<ShardCell>, Effects);

impl Applied {
    pub(crate) fn publish(mut self, shared: &Shared) {
        shared.carry_out(&self.0, &mut self.1);
        self.0.nudge();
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

    pub(crate) fn unblock(
        &self,
        (queue, offset): (QueueId, Offset),
        action: Action,
        now: Instant,
    ) -> Result<Applied, ControlError> {
        self.check_running()?;
        let reading = self.queues.iter().find(|it| it.id == queue).and_then(|it| it.reading());
        let epoch = &reading.ok_or(ControlError::NotAssigned)?.epoch;
        let mut out = Effects::default();
        for cell in self.shards.iter() {
            match cell.shard.lock().unblock(epoch, offset, action, now, &mut out) {
                Err(ControlError::NotBlocked) => {}
                result => return result.map(|()| Applied(Arc::clone(cell), out)),
            }
        }
        Err(ControlError::NotBlocked)
    }

    pub(crate) fn pause_queue(&mut self, queue: QueueId, now: Instant) -> Result<(), ControlError> {
        self.check_running()?;
        let was_paused = self.queues.control(queue, |it| {
            let was_paused = it.is_assigned().then(|| it.set_paused(true))?;
            if !was_paused {
                it.request_restart(None, &self.shards, &self.config, now);
            }
            Some(was_paused)
        });
        if !was_paused.flatten().ok_or(ControlError::NotAssigned)? {
            self.shared.reports.later(Event::QueuePaused { queue });
        }
        self.shared.signals.wake();
        Ok(())
    }

    pub(crate) fn resume_queue(&mut self, queue: QueueId) -> Result<(), ControlError> {
        self.check_running()?;
        match self.queues.control(queue, |it| (it.set_paused(false), it.is_assigned())) {
            Some((true, _)) => self.shared.reports.later(Event::QueueResumed { queue }),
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
        if ending.asked().is_some() || ending.has_ended() {
            Err(ControlError::Stopping)
        } else {
            Ok(())
        }
    }

    pub(super) fn end_check_at(&self, now: Instant) -> Option<Instant> {
        self.config.stop_at_end.then(|| now + END_CHECK)
    }

    pub(super) fn stop_at_end(&mut self, now: Instant) {
        if !self.config.stop_at_end || self.stopping.is_some() {
            return;
        }
        let is_working = matches!(self.health.status().0, SourceStatus::Working);
        if !is_working || !self.queues.iter_mut().all(|queue| queue.is_at_end().unwrap_or(true)) {
            self.at_end_since = None;
            return;
        }
        let has_queues = self.queues.iter().any(|queue| !queue.is_gone());
        let wait = if has_queues { END_SETTLES } else { END_WITHOUT_QUEUES };
        if now >= *self.at_end_since.get_or_insert(now) + wait {
            let failure = self.queues.iter_mut().find_map(|queue| queue.is_at_end().err());
            self.fatal = self.fatal.take().or(failure);
            self.shared.request_stop("every queue has reached its end");
        }
    }
}
