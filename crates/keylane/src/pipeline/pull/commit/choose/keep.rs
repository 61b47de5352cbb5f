//! Decides how long an epoch keeps an inherited commit that lists tenants.
//!
//! Such a list cannot be committed with a higher watermark. The next owner redelivers even the
//! finished messages of a listed tenant, and must then also repeat all later messages of the same
//! keys, whatever their tenant is. An owner that started above the first redelivered message would
//! not know those keys. It would skip their later messages, and leave each key at an old update.
//!
//! So the whole commit is kept until the epoch's own list covers as much. Messages that finish in
//! the meantime stay uncommitted, which limits how long keeping it pays off.

use super::super::redelivery::loose_entries;
use super::{ByKey, Choice, Encoder, Room, Snapshot};

/// The number of finished messages that may stay uncommitted while the epoch collects a sample. The
/// sample is used to estimate how many messages the inherited metadata covers. The value is the
/// default size of one fetch.
const SAMPLE: u64 = 512;

/// Inherited commit metadata that lists tenants. It is kept while it prevents more redeliveries
/// than the epoch's own commit would.
pub(super) struct Kept<'a> {
    keys: &'a ByKey,
    snapshot: Snapshot<'a>,
}

impl<'a> Kept<'a> {
    pub(super) fn new(snapshot: &Snapshot<'a>, room: Room) -> Option<Self> {
        let (keys, uncommitted_max) =
            (snapshot.inherited.list().by_tenant()?, room.uncommitted_max?);
        if snapshot.epoch.outputs.is_transactional() || snapshot.watermark.get() >= keys.frontier {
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

    /// Returns whether to keep the inherited metadata instead of committing `own`. This applies
    /// once the epoch has read past the end of that metadata. A running epoch keeps the metadata
    /// only while some messages have not reached their shard, so commits still make progress
    /// (guarantee G4).
    pub(super) fn is_better_than(&self, own: &Choice, room: Room) -> bool {
        let Snapshot { tracker, is_ending, census, .. } = self.snapshot;
        if own.reach() < self.keys.frontier {
            let received = || census().map(|it| tracker.first_in_transit(&it.received).0);
            return is_ending
                || !self.delays_watermark()
                || received().is_some_and(|it| it < self.keys.frontier);
        }
        // The epoch's own commit may list a healthy tenant as unfinished, just because a stuck
        // key's message is still in that tenant's backlog. That commit would then redeliver
        // messages that the inherited metadata covers.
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
