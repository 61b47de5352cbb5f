//! Builds commit metadata that lists whole tenants when their unfinished keys are too many to list.

use std::collections::BTreeMap;

use super::super::redelivery::count;
use super::{Ahead, ByKey, Census, Choice, Encoder, Listed, Room, Snapshot};
use crate::pipeline::shared::tenant::stable_hash;

impl Encoder<'_> {
    pub(super) fn by_tenant(&self, census: &Census, routing: u64, version: u64) -> Option<Choice> {
        // Reserve one entry, which is enough room for the version of the tenant function.
        let (room, salt) = (self.entries_max(true).checked_sub(1)?, self.salt);
        let backlog = |(&hash, &(offset, is_exact))| (hash, Listed { offset, hash, is_exact });
        let mut tenants: BTreeMap<_, _> = census.tenants.iter().map(backlog).collect();
        let (mut listed, mut by_tenant) = (Vec::new(), BTreeMap::<u64, Vec<Listed>>::new());
        let keys = self.listed(census);
        let mut entries = keys.len() + tenants.len();
        for key in keys {
            match census.keys[&key.hash].tenancy.one() {
                Some(it) => by_tenant.entry(stable_hash(it.name(), salt)).or_default().push(key),
                None => listed.push(key),
            }
        }
        let mut by_tenant: Vec<_> = by_tenant.into_iter().collect();
        by_tenant.sort_by_key(|(_, keys)| std::cmp::Reverse(keys.len()));
        for (hash, keys) in by_tenant {
            if entries <= room {
                listed.extend(keys);
                continue;
            }
            // Replace the keys of the largest tenants with one entry per tenant, until the list
            // fits.
            entries -= keys.len() - usize::from(!tenants.contains_key(&hash));
            let first = Listed { hash, ..keys[0] };
            tenants.entry(hash).and_modify(|it| *it = first.min(*it)).or_insert(first);
        }
        tenants.first_key_value()?;
        listed.extend(tenants.into_values());
        listed.sort_unstable_by_key(|entry| entry.offset);
        let first_left_out = listed.get(room).map_or(u64::MAX, |entry| entry.offset);
        let mut keys = ByKey::new(routing, salt);
        keys.tenants = Some(version);
        self.encode_alone(keys.with(self.frontier(census)?.min(first_left_out), listed))
    }

    /// Encodes `keys` without ranges of finished offsets. Such a range could make the next owner
    /// skip a message that follows a redelivered message of the same key.
    pub(super) fn encode_alone(&self, keys: ByKey) -> Option<Choice> {
        let truncated_at = Some(keys.frontier.max(self.watermark.get()));
        let mut all = Ahead::default();
        all.keys = Some(keys);
        let (text, _) = self.write(all, &Ahead::default())?;
        Some(Choice { watermark: self.watermark, text, truncated_at, is_inherited: false })
    }
}

/// Estimates whether metadata that lists `tenants` causes more redeliveries than `exact` metadata
/// that ends at a lower offset.
///
/// A listed tenant's finished messages after its first unfinished one are redelivered. The tracker
/// does not know the tenant of a finished message, so each one is split evenly among the listed
/// tenants that extend to its offset, plus one share for all unlisted tenants. [`count`] would
/// instead attribute all of them to a listed tenant.
pub(super) fn repeats_more(
    tenants: &Choice,
    exact: &Choice,
    snapshot: &Snapshot<'_>,
    room: Room,
) -> bool {
    let list = tenants.list();
    let (Some(keys), Some(census)) = (list.by_tenant(), (snapshot.census)()) else { return false };
    let ids = census.tenant_ids(keys.salt);
    let repeated = |it: Listed| Some(it.offset..snapshot.epoch.tenants.end(*ids.get(&it.hash)?));
    let ranges: Vec<_> = keys.listed().into_iter().filter_map(repeated).collect();
    let (mut starts, mut ends): (Vec<_>, Vec<_>) =
        ranges.iter().map(|it| (it.start.min(it.end), it.end)).unzip();
    starts.sort_unstable();
    ends.sort_unstable();
    let mut repeats = 0.0;
    for run in snapshot.tracker.finished_runs(tenants.watermark.get(), usize::MAX, 0) {
        let [started, ended] =
            [&starts, &ends].map(|all| all.partition_point(|it| *it <= run.start));
        let share = (started - ended) as f64 / (ranges.len() - ended + 1) as f64;
        let below = run.end.min(keys.frontier).saturating_sub(run.start);
        repeats += share * below as f64 + (run.end - run.start - below) as f64;
    }
    repeats > count(exact.watermark, &exact.list(), snapshot, room.routing).messages as f64
}
