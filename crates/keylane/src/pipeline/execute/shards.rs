//! Every shard of a consumer, for the questions that concern more than one.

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

    /// Adds a shard. Its index is the number of those before it.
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

    /// Tells every shard that an epoch has ended; `epoch` is `None` where the queue was not read.
    /// Returns those in which a call, a ticket or a dead letter of the queue is under way.
    pub(crate) fn end_epoch(&mut self, queue: QueueId, epoch: Option<u64>) -> Vec<usize> {
        self.ended_epochs += u64::from(epoch.is_some());
        let mut busy = Vec::new();
        for cell in &self.cells {
            let mut shard = cell.shard.lock();
            if let Some(epoch) = epoch {
                shard.end_epoch(epoch, queue);
            }
            if shard.busy_with(queue).is_some() {
                busy.push(cell.index);
            }
            drop(shard);
            cell.notify();
        }
        busy
    }

    /// A message of this queue that is under way in the shard.
    pub(crate) fn busy_with(&self, shard: usize, queue: QueueId) -> Option<(Offset, ShownKey)> {
        self.cells[shard].shard.lock().busy_with(queue)
    }

    /// Drops the shard's futures that have a message of this epoch.
    pub(crate) fn abort_futures(&self, shard: usize, epoch: u64) {
        self.cells[shard].abort_futures(|it| it.number == epoch);
    }

    /// Where threads share a channel, and so steal no work: spreads the retries that wait behind a
    /// hung call over the other shards.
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
            shared.carry_out_later(hung, out);
        }
    }

    /// Finds a message that is called or held back, and its shard; `shard` names that, if it is
    /// known. `None`: the message waits for its turn.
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

    /// The listener time that a key took in the last minute, in this shard.
    pub(crate) fn key_busy(&self, shard: usize, key: Option<&Bytes>, now: Instant) -> Duration {
        time_of(key.map(AsRef::as_ref), self.cells[shard].shard.lock().hot_keys(now))
    }

    /// Wakes every shard.
    pub(crate) fn notify(&self) {
        self.cells.iter().for_each(ShardCell::notify);
    }
}
