//! The reads by which the engine verifies commit metadata. They belong to no epoch, so the checkers
//! do not see them, and would report any call or commit that came from one.

use std::cell::Cell;

use keylane_source::{QueueId, SeekTo};

use super::{Run, SimSource};
use crate::sim::world::World;

thread_local! {
    static IS_EXPECTED: Cell<bool> = const { Cell::new(false) };
}

/// Announces that the engine's next seek begins a scan.
pub(crate) fn expect_scan() {
    IS_EXPECTED.set(true);
}

impl SimSource {
    /// Carries out a seek if it begins a scan, and returns whether it does.
    pub(super) fn begin_scan(&mut self, world: &mut World, queue: QueueId, to: SeekTo) -> bool {
        let is_scan = IS_EXPECTED.take();
        let Some(reading) = self.readings.get_mut(&queue) else { return is_scan };
        reading.is_scanned = is_scan;
        if is_scan {
            world.trace.line(|| format!("{:?} scans {queue} from {to:?}", self.member));
            reading.from = world.broker.queue(queue).locate(to);
            reading.next = Some(reading.from);
            reading.run = Run::Ended;
            reading.under_way = false;
            reading.held = false;
        }
        is_scan
    }
}
