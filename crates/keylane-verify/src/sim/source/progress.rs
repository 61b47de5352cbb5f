//! Exposes a member's progress in its queues to the checks.

use keylane_source::{Fetch, QueueId};
use keylane_testkit::guarantee::Event;

use super::{SimSource, World};

impl SimSource {
    pub(in crate::sim) fn has_read(&self, queue: QueueId, end: u64) -> bool {
        self.readings.get(&queue).is_some_and(|reading| reading.next == Some(end))
    }

    pub(in crate::sim) fn has_told_end(&self, queue: QueueId, end: u64) -> bool {
        self.readings.get(&queue).is_some_and(|it| it.paused && it.told_end == Some(end))
    }

    /// Returns whether the broker would accept a commit of this queue: the member owns it, and
    /// knows of every reset.
    pub(in crate::sim) fn may_commit(&self, world: &mut World, queue: QueueId) -> bool {
        let known = world.broker.queue(queue);
        self.readings.get(&queue).is_some_and(|reading| {
            (known.owner, known.generation, known.fence)
                == (Some(self.member), reading.generation, reading.fence)
        })
    }

    /// Reports a fetch to the checkers.
    pub(super) fn note_fetch(&self, world: &mut World, fetch: &Fetch) {
        let Fetch { queue, messages, position, .. } = fetch;
        world.trace.add(position.get());
        world.trace.line(|| {
            format!("{:?} fetches {} of {queue}, up to {position}", self.member, messages.len())
        });
        let assignment = world.current(self.member, *queue);
        if let Some(assignment) =
            assignment.filter(|assignment| !world.is_outsider(*queue, *assignment))
        {
            let (queue, epoch, position) = (*queue, assignment.epoch, *position);
            world.watch.observe(&Event::Fetched { queue, epoch, messages, position });
        }
    }
}
