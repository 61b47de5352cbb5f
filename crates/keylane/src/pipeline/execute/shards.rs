//! All shards of a consumer, and the operations that span several of them.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use keylane_source::{Offset, QueueId};

use super::cell::{RunsOn, ShardCell};
use crate::pipeline::shard::Found;
use crate::pipeline::shared::Shared;
use crate::pipeline::shared::effects::Effects;
use crate::report::ShownKey;
use crate::telemetry::time_of;

/// The shards, by index.
#[derive(Default)]
pub(crate) struct Shards {
    cells: Vec<Arc<ShardCell>>,
    /// The number of epochs that have ended.
    pub(crate) ended_epochs: u64,
}

impl Shards {
    pub(crate) fn new(cells: impl Iterator<Item = Arc<ShardCell>>) -> Self {
        Self { cells: cells.collect(), ..Self::default() }
    }

    /// Appends a shard, whose index must equal the current number of shards.
    pub(crate) fn add(&mut self, cell: Arc<ShardCell>) {
        debug_assert_eq!(cell.index, self.cells.len(), "slots and shards are made together");
        self.cells.push(cell);
    }

    pub(crate) fn len(&self) -> usize {
        self.cells.len()
    }

    pub(crate) fn get(&self, shard: usize) -> Option<&Arc<ShardCell>> {
        self.cells.get(shard)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Arc<ShardCell>> + Clone {
        self.cells.iter()
    }

    /// Ends an epoch in every shard. `epoch` is `None` if the queue was not being read. Returns the
    /// shards that still have a call, a ticket or a dead letter of the queue in flight.
    pub(crate) fn end_epoch(&mut self, queue: QueueId, epoch: Option<u64>) -> Vec<usize> {
        self.ended_epochs += u64::from(epoch.is_some());
        let mut busy = Vec::new();
        for cell in &self.cells {
            let mut shard = cell.shard.lock();
            if let Some(epoch) = epoch {
                shard.end_epoch(epoch, queue);
            }
            if shard.reports().busy_with(queue).is_some() {
                busy.push(cell.index);
            }
            drop(shard);
            cell.notify();
        }
        busy
    }

    /// Returns a message of this queue that is in flight in the shard.
    pub(crate) fn busy_with(&self, shard: usize, queue: QueueId) -> Option<(Offset, ShownKey)> {
        self.cells[shard].shard.lock().reports().busy_with(queue)
    }

    /// Counts the epoch's messages that an orderly listener has handled, but not committed.
    pub(crate) fn kept(&self, epoch: u64) -> u64 {
        self.iter().map_while(|cell| cell.shard.lock().kept(epoch)).sum::<usize>() as u64
    }

    /// Drops the shard's futures that have a message of this epoch.
    pub(crate) fn abort_futures(&self, shard: usize, epoch: u64) {
        self.cells[shard].abort_futures(|it| it.number == epoch);
    }

    /// Moves the messages that wait behind a hung call to the other shards. This is needed only if
    /// threads share a channel, because such threads do not steal work.
    pub(crate) fn relieve_hung(&self, shared: &Shared, now: Instant) {
        let shares_channel =
            |cell: &&Arc<ShardCell>| matches!(cell.runs_on, RunsOn::Thread { owner: None, .. });
        for hung in self.iter().filter(shares_channel).filter(|it| it.shard.lock().is_hung(now)) {
            let is_other = |it: &&Arc<ShardCell>| it.index != hung.index;
            let others =
                self.iter().filter(is_other).filter(|it| it.shard.lock().can_take_over(now));
            let others: Vec<_> = others.collect();
            if others.is_empty() {
                return;
            }
            let mut out = Effects::default();
            let ready = hung.shard.lock().take_ready(now, &mut out);
            for (messages, other) in ready.into_iter().zip(others.iter().cycle()) {
                other.shard.lock().take_over(messages, now);
                other.notify();
            }
            shared.apply_effects_deferred(hung, out);
        }
    }

    /// Finds a message that is in flight or blocked, and returns it with its shard. Searches only
    /// `shard` if that is given. Returns `None` if the message is merely queued.
    pub(crate) fn find(
        &self,
        shard: Option<usize>,
        epoch: u64,
        offset: Offset,
    ) -> Option<(usize, Found)> {
        let find = |cell: &Arc<ShardCell>| {
            let found = cell.shard.lock().find(epoch, offset)?;
            Some((cell.index, found))
        };
        match shard {
            Some(shard) => find(&self.cells[shard]),
            None => self.cells.iter().find_map(find),
        }
    }

    /// Returns the listener time that a key has used in this shard during the last minute.
    pub(crate) fn key_busy(&self, shard: usize, key: Option<&Bytes>, now: Instant) -> Duration {
        time_of(key.map(AsRef::as_ref), self.cells[shard].shard.lock().hot_keys(now))
    }

    /// Wakes every shard.
    pub(crate) fn notify(&self) {
        self.cells.iter().for_each(ShardCell::notify);
    }
}
