//! Threads that have nothing to do take over what waits behind one that is held up in a call.
//!
//! A call holds its keys and nothing else (`shard.rs`), so any thread may begin the next call of any
//! shard. A shard whose thread is held up is put into one channel that all threads of the consumer
//! listen to: it wakes one that waits, or is found by the next one that has nothing to do at home.
//!
//! 1. *A channel is emptied by its own thread, or under the shard's mutex while that thread is in a
//!    call.* A thread that waits takes a chunk before it has the mutex: a helper that took the next
//!    one meanwhile would turn their order round. A thread that comes back from a call says so before
//!    it locks its shard, and locks it before it waits.
//! 2. *A thread that begins a long call says so, and then looks at its channel; the router sends, and
//!    then looks where the thread is.* Whichever comes second asks for help.
//! 3. *A thread that leaves a shard makes sure that another one looks at what is left*, a back-off
//!    included. After a visit that found nothing to call, no thread is asked again.
//!
//! A thread with work at home helps too, every other call, where much more waits than at home
//! (`shard_thread/visits.rs`).
//!
//! A long call is known beforehand where the calls of its shard take long
//! ([`Pace`](crate::pipeline::shard::Shard::is_slow)), and otherwise seen while it runs
//! (`source_loop/slow_calls.rs`).

use std::sync::Arc;

use super::cell::ShardCell;
use crate::sync::{Ordering, Receiver};

/// A thread's means to help others: the channel of those who ask, and all shards.
#[derive(Clone)]
pub(crate) struct Helper {
    pub(crate) asked: Receiver<usize>,
    pub(crate) cells: Arc<[Arc<ShardCell>]>,
}

impl Helper {
    /// The shard that has asked for help first.
    pub(crate) fn next(&self) -> Option<Arc<ShardCell>> {
        self.asked.try_recv().ok().map(|shard| self.answer(shard))
    }

    /// Takes the shard out of those that ask: from here on it may ask again.
    pub(crate) fn answer(&self, shard: usize) -> Arc<ShardCell> {
        let cell = &self.cells[shard];
        if let Some(thread) = cell.thread() {
            thread.is_asked.store(false, Ordering::SeqCst);
        }
        Arc::clone(cell)
    }
}
