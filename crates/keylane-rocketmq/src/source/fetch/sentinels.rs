//! Chooses the idle queues that check often for an offset reset.
//!
//! An operator normally resets all of a topic's queues at once, so one queue of each topic and
//! broker, the *sentinel*, checks on behalf of the others. A reset of another queue alone shows when
//! that queue's long poll ends.

use std::collections::HashMap;
use std::time::Duration;

use keylane_source::QueueId;

/// How many times longer the other idle queues wait for a check. With the default settings, their
/// long polls end sooner, so they send none.
const SLOWDOWN: u32 = 10;

type Siblings = (&'static str, Option<&'static str>);

#[derive(Debug, Default)]
pub(super) struct Sentinels {
    chosen: HashMap<Siblings, QueueId>,
}

impl Sentinels {
    /// Returns the interval between the checks of an idle queue. The queue becomes the sentinel if
    /// `is_read` accepts it, but not the current one.
    pub(super) fn interval(
        &mut self,
        queue: QueueId,
        check_every: Duration,
        is_read: impl Fn(QueueId) -> bool,
    ) -> Duration {
        let sentinel = self.chosen.entry(siblings(queue)).or_insert(queue);
        if *sentinel != queue && !is_read(*sentinel) && is_read(queue) {
            *sentinel = queue;
        }
        if *sentinel == queue { check_every } else { check_every * SLOWDOWN }
    }

    /// Returns whether `sentinel` checks on behalf of `queue`.
    pub(super) fn covers(&self, sentinel: QueueId, queue: QueueId) -> bool {
        sentinel != queue && self.chosen.get(&siblings(queue)) == Some(&sentinel)
    }
}

fn siblings(queue: QueueId) -> Siblings {
    (queue.topic(), queue.broker())
}
