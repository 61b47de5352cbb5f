//! Decides how long an epoch keeps an inherited commit that lists tenants.
//!
//! Such a list cannot move to a higher watermark. It redelivers a tenant's finished messages, and the
//! reader then repeats their keys' later messages too, whatever their tenant is. A reader that started
//! above the first repeated message would skip those, and leave the key on an old one.
//!
//! So the whole commit stays until the epoch's own list covers as much. What finishes meanwhile is not
//! committed, which limits how long that is worthwhile.

use super::super::redelivery::loose_entries;
use super::{ByKey, Choice, Encoder, Room, Snapshot};

/// The messages that may finish before the share of skipped ones is known: one default fetch.
const SAMPLE: u64 = 512;

/// An inherited list of tenants that is still worth more than the epoch's progress.
pub(super) struct Kept<'a> {
    keys: &'a ByKey,
    snapshot: Snapshot<'a>,
}

impl<'a> Kept<'a> {
    pub(super) fn new(snapshot: &Snapshot<'a>, room: Room) -> Option<Self> {
        let (keys, uncommitted_max) =
            (snapshot.inherited.list().by_tenant()?, room.uncommitted_max?);
        if snapshot.epoch.outputs.are_possible() || snapshot.watermark.get() >= keys.frontier {
            return None;
        }
        let kept = Self { keys, snapshot: *snapshot };
        let is_cheap =
            snapshot.tracker.finished() <= kept.covered().max(SAMPLE).min(uncommitted_max);
        (is_cheap || (kept.is_unread() && !kept.delays_watermark())).then_some(kept)
    }

    /// Estimates how many messages the list covers, from the part that the epoch has read.
    fn covered(&self) -> u64 {
        let Snapshot { start, tracker, inherited, .. } = self.snapshot;
        let all = self.keys.frontier - start.get();
        let read = (tracker.position().get() - start.get()).clamp(1, all);
        let covered = u128::from(inherited.skipped()) * u128::from(all) / u128::from(read);
        u64::try_from(covered).unwrap_or(u64::MAX)
    }

    fn delays_watermark(&self) -> bool {
        self.snapshot.watermark.get() > self.snapshot.start.get()
    }

    pub(super) fn is_unread(&self) -> bool {
        self.snapshot.tracker.position().get() < self.keys.frontier
    }

    /// Returns whether it should stay in place of the epoch's own commit, once all of it has been read.
    /// A running epoch delays its watermark only for messages in transit, so its commits progress (G4).
    pub(super) fn is_better_than(&self, own: &Choice, room: Room) -> bool {
        let Snapshot { tracker, is_ending, census, .. } = self.snapshot;
        if own.reach() < self.keys.frontier {
            let received = || census().map(|it| tracker.first_in_transit(&it.received).0);
            return is_ending
                || !self.delays_watermark()
                || received().is_some_and(|it| it < self.keys.frontier);
        }
        // A stuck key's message may still wait in a healthy tenant's backlog, which lists that tenant.
        is_ending
            && own.list().by_tenant().is_some_and(|own| {
                let mut loose = loose_entries(own, &self.snapshot, room.routing);
                loose.any(|entry| self.keys.is_finished(entry.offset, entry.hash))
            })
    }

    pub(super) fn encode(&self, encoder: &Encoder<'_>) -> Option<Choice> {
        let encoder = Encoder { watermark: self.snapshot.start.into(), ..*encoder };
        let choice = encoder.encode_alone(self.keys.below(self.keys.frontier))?;
        Some(Choice { is_inherited: true, ..choice })
    }
}
