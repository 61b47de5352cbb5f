//! Chooses the contents of a commit: its watermark, and the list of finished messages above it. The
//! list consists of offset runs if they fit, and otherwise of [keys](ByKey), or keys and tenants.
//!
//! A commit *covers* the messages that the next owner will skip, and never covers an unfinished
//! one. It normally covers everything that the previous trusted commit did. The exceptions are the
//! messages of a tenant that it lists as unfinished, and entries that no longer fit or are not
//! worth [keeping](keep). With transactional outputs there is no exception, because a redelivered
//! message would write its outputs twice.
//!
//! A list of keys that was written under a former `order_by` is carried over unchanged, and newly
//! finished messages are added as runs. It is replaced once the epoch's own list reaches the same
//! offset.

use keylane_source::{Position, Watermark};

use self::keep::Kept;
use super::format::ahead::Ahead;
use super::format::by_key::{ByKey, Listed};
use super::{Inherited, Snapshot};
use crate::config::RoutingCodes;
use crate::pipeline::pull::tracker::Tracker;
use crate::pipeline::shard::Census;

mod by_tenant;
mod keep;
mod stamp;
#[cfg(test)]
mod tests;

/// The contents of a commit: its watermark and its metadata.
#[derive(Debug)]
pub(crate) struct Choice {
    pub(crate) watermark: Watermark,
    pub(crate) text: String,
    /// The offset from which finished messages may be missing from the list. `None` if it is
    /// complete.
    pub(crate) truncated_at: Option<u64>,
    /// Whether this commit only [repeats](keep) the commit that the epoch started from. It then
    /// covers no message that this epoch has finished.
    pub(crate) is_inherited: bool,
}

/// The constraints on a commit's metadata.
#[derive(Debug, Clone, Copy)]
pub(super) struct Room {
    pub(super) characters: usize,
    /// The limit for a list of keys or tenants. At most `characters`.
    pub(super) key_characters: usize,
    /// The position from which no new message may be covered, if the commit is split.
    pub(super) split: Option<Position>,
    pub(super) codes: RoutingCodes,
    /// Identifies the routing configuration for a list of keys. `None` if keys must not be listed.
    pub(super) routing: Option<u64>,
    /// The version of the tenant function. `None` if tenants must not be listed.
    pub(super) tenants: Option<u64>,
    /// How many finished messages may stay uncommitted in order to keep the inherited metadata that
    /// lists tenants. `None` if no such metadata is being kept.
    pub(super) uncommitted_max: Option<u64>,
    /// Whether the stored list of finished messages must be replaced, because the epoch redelivers
    /// messages that the list covers.
    pub(super) is_withdrawing: bool,
}

/// The inputs for encoding the list of finished messages, as offset runs, keys or tenants.
struct Encoder<'a> {
    inherited: &'a Inherited,
    tracker: &'a Tracker,
    stored: &'a Ahead,
    watermark: Watermark,
    /// The offset from which no new message may be covered.
    end: u64,
    most: usize,
    codes: RoutingCodes,
    salt: u64,
}

/// Returns the commit that replaces the `stored` list of finished messages, or `None` if no commit
/// is safe now.
pub(super) fn choose(stored: &Ahead, snapshot: &Snapshot<'_>, room: Room) -> Option<Choice> {
    let Snapshot { tracker, inherited, epoch, .. } = *snapshot;
    let watermark = room.split.map_or(snapshot.watermark, |at| snapshot.watermark.min(at.into()));
    let (end, most) = (room.split.map_or(u64::MAX, Position::get), room.characters);
    let (codes, salt) = (room.codes, epoch.salt);
    let encoder = Encoder { inherited, tracker, stored, watermark, end, most, codes, salt };

    let own = || choose_own(&encoder, snapshot, room);
    let Some(kept) = Kept::new(snapshot, room) else { return own() };
    let replacement = (!kept.is_unread()).then(own).flatten();
    let replacement = replacement.filter(|own| !kept.is_better_than(own, room));
    replacement.or_else(|| kept.encode(&encoder)).or_else(own)
}

/// Chooses the list of finished messages to commit with the epoch's own watermark. Prefers the list
/// that is complete up to the highest offset.
fn choose_own(encoder: &Encoder<'_>, snapshot: &Snapshot<'_>, room: Room) -> Option<Choice> {
    let Encoder { inherited, tracker, stored, watermark, end, most, .. } = *encoder;
    let has_outputs = snapshot.epoch.outputs.is_transactional();
    let carried = union(stored.by_key().cloned(), inherited.list().by_key().cloned());
    let frontier = carried.as_ref().map_or(0, |keys| keys.frontier);
    let runs = encoder.runs(watermark.get());
    let replaces_keys = tracker.position().get().min(end) >= frontier;
    let plain = replaces_keys.then(|| encoder.encode(None, &runs, watermark.get())).flatten();
    let plain = plain.filter(|it| it.reach() >= frontier);
    if plain.as_ref().is_some_and(|it| it.truncated_at.is_none()) {
        return plain;
    }
    let plain = plain.or_else(|| encoder.encode(carried.clone(), &runs, watermark.get()));
    let keys_encoder = Encoder { most: room.key_characters, ..*encoder };
    let routing = room.routing.filter(|_| most > 0);
    let census = routing.and_then(|routing| Some((routing, (snapshot.census)()?)));
    let by_key =
        census.and_then(|(routing, census)| keys_encoder.by_key(census, routing, carried.clone()));
    let tenants = room.tenants.filter(|_| !has_outputs);
    let runs_end = stored.runs().last().map_or(0, |run| run.end);
    let by_tenant = census.zip(tenants).and_then(|((routing, census), version)| {
        keys_encoder
            .by_tenant(census, routing, version)
            .filter(|it| it.reach() >= frontier.max(runs_end))
    });
    // Metadata by tenant that this consumer wrote earlier stays valid, unless the messages that it
    // covers are being replayed.
    let is_replayed = room.is_withdrawing && inherited.list().runs().next().is_none();
    let is_own = stored.frontier() > inherited.list().frontier() && !is_replayed && !has_outputs;
    let earlier =
        stored.by_tenant().filter(|_| is_own).and_then(|it| encoder.encode_alone(it.clone()));
    // On a tie, `max_by_key` picks the last candidate, which is the one that redelivers least.
    let furthest = |pair: [Option<Choice>; 2]| pair.into_iter().flatten().max_by_key(Choice::reach);
    let best = match [furthest([earlier, by_tenant]), furthest([plain, by_key])] {
        // While the epoch runs, a list that extends to a higher offset lets the queue read further
        // ahead. For the epoch's last commit, only the number of redeliveries matters.
        [Some(tenants), Some(exact)]
            if snapshot.is_ending && by_tenant::repeats_more(&tenants, &exact, snapshot, room) =>
        {
            Some(exact)
        }
        pair => furthest(pair),
    };
    best.or_else(|| {
        // Without outputs, it is safe to cover less than the stored list: that only causes
        // redeliveries.
        let shorter = Encoder { stored: &Ahead::default(), ..*encoder };
        let empty = Choice {
            watermark,
            text: String::new(),
            truncated_at: Some(watermark.get()),
            is_inherited: false,
        };
        (!has_outputs).then(|| shorter.encode(carried, &runs, watermark.get()).unwrap_or(empty))
    })
}

impl Choice {
    /// Decodes the list of finished messages, as the next owner would.
    pub(super) fn list(&self) -> Ahead {
        Ahead::decode(&self.text, self.watermark).unwrap_or_default()
    }

    /// Returns the offset below which the list is complete.
    pub(crate) fn reach(&self) -> u64 {
        self.truncated_at.unwrap_or(u64::MAX)
    }
}

impl Encoder<'_> {
    /// Returns the ranges of finished offsets that lie at or above the `from` offset. Each range
    /// takes more than two characters, which bounds how many fit into the metadata. The scan stops
    /// at that bound.
    fn runs(&self, from: u64) -> Ahead {
        let (before, most) = (self.inherited.list(), self.most / 2);
        if most == 0 {
            return Ahead::default();
        }
        let own = self.tracker.finished_runs(from, most, before.end());
        let own = own.into_iter().map(|run| run.start..run.end.min(self.end));
        Ahead::of(before.runs_from(from).take(most).chain(own))
    }

    /// Encodes `keys` and `runs`. Stored offset ranges at or above the `from` offset are kept.
    /// Stored ranges below that offset must be covered by `keys`.
    fn encode(&self, keys: Option<ByKey>, runs: &Ahead, from: u64) -> Option<Choice> {
        self.encode_keeping(keys, runs, &Ahead::of(self.stored.runs_from(from)))
    }

    /// Encodes `keys`, the ranges in `kept`, and as many of `runs` as fit.
    fn encode_keeping(&self, keys: Option<ByKey>, runs: &Ahead, kept: &Ahead) -> Option<Choice> {
        let mut all = Ahead::of(runs.runs().chain(kept.runs()));
        all.keys = keys;
        let (text, truncated_at) = self.write(all, kept)?;
        Some(Choice { watermark: self.watermark, text, truncated_at, is_inherited: false })
    }

    /// Returns an offset below which every unfinished message has a known key or tenant, according
    /// to the scan of the shards (`census`).
    fn frontier(&self, census: &Census) -> Option<u64> {
        let (in_transit, unfinished) = self.tracker.first_in_transit(&census.received);
        debug_assert!(unfinished <= census.messages, "the census has missed a message");
        if unfinished > census.messages {
            return None;
        }
        let frontier = census.mixed_from.map_or(in_transit, |offset| offset.min(in_transit));
        // The next owner may succeed in routing a message whose routing failed here. Its key would
        // not be in the list of unfinished keys, so the message would be skipped.
        let mut unroutable = census.unroutable.iter().copied();
        let unroutable = unroutable.find(|&offset| self.tracker.is_unfinished(offset));
        let frontier = unroutable.map_or(frontier, |offset| offset.min(frontier));
        Some(frontier.min(self.end))
    }

    fn by_key(&self, census: &Census, routing: u64, carried: Option<ByKey>) -> Option<Choice> {
        let frontier =
            census.tenants.values().map(|it| it.0).fold(self.frontier(census)?, u64::min);
        let first_left_out = self.listed(census).get(self.entries_max(false)).copied();
        let frontier = first_left_out.map_or(frontier, |key| key.offset.min(frontier));
        let frontier = frontier.max(self.watermark.get());
        if carried.as_ref().is_some_and(|it| it.routing != routing && it.frontier > frontier) {
            return None;
        }
        // Read the finished offset ranges before the unfinished keys. A key's messages finish in
        // order. So if a range contains a message, the list of keys read afterwards also shows that
        // key's earlier messages as finished.
        let runs = self.runs(frontier);
        let listed = self.listed(census);
        let lags = listed.iter().any(|key| !key.is_exact && key.offset < frontier);
        let own = ByKey::new(routing, self.salt).with(frontier, listed);
        let keys = union(Some(own), carried);
        let overtaking = self.stored.below(self.inherited.overtaking_end());
        let kept = Ahead::of(overtaking.runs().chain(self.stored.runs_from(frontier)));
        if lags {
            let metadata = self.encode_keeping(keys, &Ahead::default(), &kept)?;
            return Some(Choice { truncated_at: Some(frontier), ..metadata });
        }
        self.encode_keeping(keys, &runs, &kept)
    }

    /// Returns the keys from the scan of the shards that still have an unfinished message, sorted
    /// by offset.
    fn listed(&self, census: &Census) -> Vec<Listed> {
        let listed = census.keys.iter().filter_map(|(&hash, key)| {
            let first = key.offsets.iter().find(|&&offset| self.tracker.is_unfinished(offset));
            let exact = first.map(|&offset| Listed { offset, hash, is_exact: true });
            let more = key.more_from.map(|offset| Listed { offset, hash, is_exact: false });
            exact.into_iter().chain(more).min()
        });
        let mut listed: Vec<_> = listed.collect();
        listed.sort_unstable();
        listed
    }
}

pub(super) fn union(one: Option<ByKey>, other: Option<ByKey>) -> Option<ByKey> {
    one.into_iter().chain(other).reduce(ByKey::union)
}
