//! Lets other threads keep a queue's lock from being released while they write to its broker.
//!
//! Releasing a queue fails its commit at once, although a worker may still be writing the commit's
//! token. An unlock that overtook the write would let it replace the next owner's token.

use std::sync::Arc;

use keylane_source::QueueId;
use parking_lot::Mutex;

/// A handle to the set of held queues.
#[derive(Clone)]
pub(crate) struct UnlockHolds(Arc<Shared>);

struct Shared {
    /// A queue appears once for each hold.
    queues: Mutex<Vec<QueueId>>,
    wake: Box<dyn Fn() + Send + Sync>,
}

/// Defers a queue's unlock until it is dropped.
pub(crate) struct UnlockHold<'a> {
    shared: &'a Shared,
    queue: QueueId,
}

impl UnlockHolds {
    /// `wake` is called when a hold ends, so that the source thread sends a deferred unlock.
    pub(crate) fn new(wake: impl Fn() + Send + Sync + 'static) -> Self {
        Self(Arc::new(Shared { queues: Mutex::default(), wake: Box::new(wake) }))
    }

    pub(crate) fn hold(&self, queue: QueueId) -> UnlockHold<'_> {
        self.0.queues.lock().push(queue);
        UnlockHold { shared: &self.0, queue }
    }

    pub(super) fn contains(&self, queue: QueueId) -> bool {
        self.0.queues.lock().contains(&queue)
    }
}

impl Drop for UnlockHold<'_> {
    fn drop(&mut self) {
        let mut queues = self.shared.queues.lock();
        let index = queues.iter().position(|queue| *queue == self.queue);
        queues.swap_remove(index.expect("each hold has an entry"));
        drop(queues);
        (self.shared.wake)();
    }
}
