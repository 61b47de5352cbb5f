//! Epochs that the engine starts by itself: after a pause, a seek, a failed read of the spill file
//! or the eviction of parked messages.

use keylane_source::{QueueId, ResetCause, SeekTo};
use keylane_testkit::guarantee::{Event, Found};

use super::{Run, SimSource};
use crate::sim::world::World;

impl SimSource {
    /// Tells the checkers that the engine has started a new epoch by itself. They see this as a
    /// move of the group's offset.
    pub(super) fn announce_restart(&mut self, world: &mut World, queue: QueueId, to: SeekTo) {
        // A failed read or an eviction can end the epoch and start the next one within one step.
        let has_fetched = self.readings.get(&queue).is_some_and(|it| it.run == Run::Fetched);
        let refetch = (has_fetched && world.plan.options.parks()).then_some(None);
        let (Some(_), SeekTo::Position(position)) = (self.restarts.remove(&queue).or(refetch), to)
        else {
            return;
        };
        let Some(reading) = self.readings.get_mut(&queue).filter(|it| it.run != Run::Ended) else {
            return;
        };
        (reading.run, reading.found) = (Run::Ended, Found::Unknown);
        if let Some(assignment) =
            world.current(self.member, queue).filter(|it| !world.is_outsider(queue, *it))
        {
            let cause = &ResetCause::moved(position);
            world.watch.observe(&Event::Reset { queue, epoch: assignment.epoch, cause });
        }
    }
}
