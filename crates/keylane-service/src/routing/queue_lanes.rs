//! Finds the messages that their source orders by queue, whatever their keys.

use std::fmt;
use std::sync::{Arc, OnceLock};

use keylane::Message;
use keylane::source::{DefaultOrder, Lane};

/// The source's default order, once the source is open and if the engine applies that order.
#[derive(Clone, Default)]
pub(crate) struct QueueLanes(OnceLock<Arc<dyn DefaultOrder>>);

impl QueueLanes {
    pub(crate) fn adopt(&self, order: Arc<dyn DefaultOrder>) {
        self.0.get_or_init(|| order);
    }

    pub(crate) fn contains(&self, message: &Message) -> bool {
        let Some(order) = self.0.get() else { return false };
        order.applies_to(message.queue()) && order.lane(message) == Lane::Queue
    }
}

impl fmt::Debug for QueueLanes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("QueueLanes").field(&self.0.get().map(|order| order.version())).finish()
    }
}
