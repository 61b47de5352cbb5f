//! Every shard of a consumer, for the questions that concern more than one.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use keylane_source::{Offset, QueueId};

use super::cell::ShardCell;
use crate::pipeline::shard::Found;
use crate::pipeline::shared::epoch::Phase;
use crate::report::ShownKey;
use crate::telemetry::time_of;

/// The shards, by index.
#[derive(Default)]
pub(crate) struct Shards(Vec<Arc<ShardCell>>);

impl Shards {
    pub(crate) fn new(cells: impl Iterator<Item = Arc<ShardCell>>) -> Self {
        Self(cells.collect())
    }

    /// Adds a shard. Its index is the number of those before it.
    pub(crate) fn add(&mut self, cell: Arc<ShardCell>) {
        debug_assert_eq!(cell.index, self.0.len(), "slots and shards are made together");
        self.0.push(cell);
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn get(&self, shard: usize) -> Option<&Arc<ShardCell>> {
        self.0.get(shard)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Arc<ShardCell>> + Clone {
        self.0.iter()
    }

    /// Tells every shard that an epoch has ended; `epoch` is `None` where the queue was not read.
    /// Returns those in which a call, a ticket or a dead letter of the queue is under way.
    pub(crate) fn end_epoch(&self, queue: QueueId, epoch: Option<u64>, phase: Phase) -> Vec<usize> {
        let mut busy = Vec::new();
        for cell in &self.0 {
            let mut shard = cell.shard.lock();
            if let Some(epoch) = epoch {
                shard.end_epoch(epoch, queue);
            }
            if shard.busy_with(queue).is_some() {
                busy.push(cell.index);
            }
            drop(shard);
            if phase == Phase::Fenced {
                cell.cancel_fenced();
            }
            cell.nudge();
        }
        busy
    }

    /// A message of this queue that is under way in the shard.
    pub(crate) fn busy_with(&self, shard: usize, queue: QueueId) -> Option<(Offset, ShownKey)> {
        self.0[shard].shard.lock().busy_with(queue)
    }

    /// Drops the futures of the shard's calls that do not count any more.
    pub(crate) fn cancel_fenced(&self, shard: usize) {
        self.0[shard].cancel_fenced();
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
            Some(shard) => find(&self.0[shard]),
            None => self.0.iter().find_map(find),
        }
    }

    /// The listener time that a key took in the last minute, in this shard.
    pub(crate) fn key_busy(&self, shard: usize, key: Option<&Bytes>, now: Instant) -> Duration {
        time_of(key, self.0[shard].shard.lock().hot_keys(now))
    }

    /// Wakes every shard.
    pub(crate) fn nudge(&self) {
        self.0.iter().for_each(ShardCell::nudge);
    }
}
