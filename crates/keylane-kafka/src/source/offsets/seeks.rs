//! Carries out seeks: resolves them to offsets, restarts stopped fetchers, and retries refusals.

use std::time::{Duration, Instant};

use keylane_source::{Position, QueueId, SeekTo, SourceError, SourceEvent};

use crate::native::Code;
use crate::source::KafkaSource;
use crate::source::queues::Epoch;
use crate::source::requests::{LOOK_UP_TIMEOUT, RETRY_AFTER, Request};

/// How long to wait for librdkafka's main thread to apply a seek. After a timeout, librdkafka still
/// applies the seek later.
const SEEK_TIMEOUT: Duration = Duration::from_millis(100);
/// After this many refused seeks, the partition's fetcher is assumed to have stopped. The error
/// that reports a stopped fetcher can be lost, because a pause purges the partition's queue.
const REFUSALS_MAX: u32 = 100;

impl KafkaSource {
    /// Carries out the pending seeks. Logical offsets are resolved here in batches, because
    /// librdkafka would send one request per partition, and each request would queue behind a
    /// waiting fetch.
    pub(crate) fn send_seeks(&mut self, now: Instant) {
        self.restart_stopped_fetchers();
        let (mut moves, mut targets) = (Vec::new(), Vec::new());
        for queue in std::mem::take(&mut self.seeks) {
            let Some(state) = self.queues.get(queue).filter(|state| state.is_open()) else {
                continue;
            };
            match state.seek {
                None => {}
                Some(SeekTo::Position(_)) if state.broken => _ = self.seeks.insert(queue),
                Some(SeekTo::Position(to)) => moves.push((queue, to)),
                Some(to) => targets.push((queue, state.epoch, to)),
            }
        }
        self.move_queues(&moves);
        for targets in self.leaders.group(targets, |(queue, ..)| *queue) {
            let wanted = targets.iter().map(|(queue, _, to)| (*queue, *to)).collect();
            self.request_offsets(Request::SeekTargets(targets), wanted, LOOK_UP_TIMEOUT);
        }
        if !self.seeks.is_empty() {
            self.retry_at = Some(now + RETRY_AFTER);
        }
    }

    /// Restarts stopped fetchers by assigning their partitions again. There is no other way to
    /// restart a fetcher. One assignment covers all these partitions, because the eager protocol
    /// can only repeat the whole assignment. The partitions stay paused until their seek.
    fn restart_stopped_fetchers(&mut self) {
        let is_stopped =
            |queue: &QueueId| self.queues.get(*queue).is_some_and(|state| state.broken);
        // During a revoke, librdkafka would treat the assignment as the acknowledgement of the
        // revoke.
        if self.revoke.is_some() || !self.seeks.iter().any(is_stopped) {
            return;
        }
        let is_incremental = self.client.is_incremental();
        let affected = self.queues.iter().filter(|(_, state)| state.broken || !is_incremental);
        let queues: Vec<_> = affected.map(|(queue, _)| queue).collect();
        self.client.pause(&queues, true);
        let offsets: Vec<_> = queues.iter().map(|queue| (*queue, 0)).collect();
        let removed = if is_incremental { self.client.unassign(&queues) } else { Ok(()) };
        let result = self.client.assign(&offsets).map_err(|code| removed.err().unwrap_or(code));
        for queue in queues {
            let Some(state) = self.queues.get_mut(queue) else { continue };
            match result {
                Ok(()) => (state.broken, state.refused_seeks) = (false, 0),
                Err(code) => state.progress.on_fetch_error(&format!("restart the fetcher: {code}")),
            }
            self.refetch(queue);
        }
    }

    fn move_queues(&mut self, moves: &[(QueueId, Position)]) {
        let mut moved = Vec::new();
        for (&(queue, to), result) in moves.iter().zip(self.seek_now(moves)) {
            let Some(state) = self.queues.get_mut(queue) else { continue };
            if let Err(code) = result {
                // The partition's fetcher has not started yet, or has stopped.
                state.refused_seeks += u32::from(code == Code::WRONG_STATE);
                state.broken |= state.refused_seeks >= REFUSALS_MAX;
                self.seeks.insert(queue);
                continue;
            }
            (state.seek, state.started, state.moved_to) = (None, true, to);
            state.refused_seeks = 0;
            state.slot.on_held();
            self.fetching.hold(queue);
            moved.push(queue);
        }
        if !moved.is_empty() {
            self.client.pause(&moved, false);
            self.request_ends(moved);
        }
    }

    /// Seeks with leader epochs. Returns one result for each partition.
    pub(crate) fn seek_now(&self, moves: &[(QueueId, Position)]) -> Vec<Result<(), Code>> {
        if moves.is_empty() {
            return Vec::new();
        }
        let offsets: Vec<_> = moves.iter().map(|(queue, to)| (*queue, to.to_i64())).collect();
        let epochs = moves.iter().map(|(queue, to)| self.queues.get(*queue)?.leader_epochs.at(*to));
        let results = self.client.seek(&offsets, epochs, SEEK_TIMEOUT);
        results.unwrap_or_else(|code| vec![Err(code); moves.len()])
    }

    /// Seeks a running partition to the position after its last read message, and keeps its
    /// backlog.
    pub(crate) fn refetch(&mut self, queue: QueueId) {
        let Some(state) = self.queues.get_mut(queue) else { return };
        if state.started && state.is_open() && state.seek.is_none() && state.halt.is_none() {
            state.seek = Some(SeekTo::Position(state.resume_at()));
            self.seeks.insert(queue);
        }
    }

    pub(crate) fn on_seek_target(
        &mut self,
        (queue, epoch, to): (QueueId, Epoch, SeekTo),
        found: Result<Position, String>,
    ) {
        // The engine may have requested another seek meanwhile.
        let current = self.queues.current(queue, epoch).filter(|state| state.seek == Some(to));
        let Some(state) = current else { return };
        self.seeks.insert(queue);
        match found {
            Ok(position) => state.seek = Some(SeekTo::Position(position)),
            Err(text) => {
                let text = format!("look up {to:?} of {queue}: {text}");
                state.progress.on_fetch_error(&text);
                let error = SourceError::retryable(text);
                self.pending_events.push_back(SourceEvent::QueueError { queue, error });
                self.retry_later();
            }
        }
    }
}
