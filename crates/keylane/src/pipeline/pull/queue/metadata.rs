//! Chooses the metadata of a commit: runs of offsets if they fit, otherwise [keys](ByKey), or keys
//! and tenants.
//!
//! With outputs, new metadata covers everything that the stored metadata covers: a message that became
//! uncovered would store its outputs twice.
//!
//! A list of a former `order_by` is carried unchanged, with runs for what finishes meanwhile, until the
//! epoch's own list reaches as far.

use std::time::Duration;

use keylane_source::{Position, Watermark};

use super::ahead::Ahead;
use super::by_key::{ByKey, Listed};
use super::{Queue, Reading};
use crate::config::Config;
use crate::observer::Event;
use crate::pipeline::execute::shards::Shards;
use crate::pipeline::pull::condition::Condition;
use crate::pipeline::pull::tracker::Tracker;
use crate::pipeline::pull::turn::Turn;
use crate::pipeline::shard::Census;
use crate::pipeline::shared::epoch::Phase;

mod by_tenant;

/// How many waiting messages of each key a census lists, if it is used at once.
const CENSUS_DEPTH: usize = 64;

/// The shortest time between two attempts to extend a full span that has not been extended.
const EXTEND_AGAIN: Duration = Duration::from_millis(100);

/// The shortest time between two events about truncated metadata.
const REPORT_AGAIN: Duration = Duration::from_secs(300);

pub(super) struct Metadata {
    pub(super) text: String,
    /// Finished messages from this offset on may be missing.
    pub(super) truncated_at: Option<u64>,
}

/// The inputs of one commit's metadata.
struct Encoder<'a> {
    reading: &'a Reading,
    tracker: &'a Tracker,
    stored: Ahead,
    watermark: Watermark,
    /// Nothing new is covered from here on.
    end: u64,
    most: usize,
    version: u32,
}

impl Queue {
    /// Reads the metadata that an epoch starts from, and returns what it trusts of it.
    pub(super) fn inherit(&mut self, text: &str, watermark: Watermark, turn: &Turn<'_>) -> Ahead {
        let text = self.inherit_mark(text, turn);
        match Ahead::decode(&text, watermark) {
            Some(ahead) if self.trusts(&ahead, turn.config) => return ahead,
            Some(_) => turn.report(Event::RoutingChanged { queue: self.id }),
            None => {}
        }
        Ahead::default()
    }

    fn trusts(&self, ahead: &Ahead, config: &Config) -> bool {
        // Without a version, `route_by` may have changed unnoticed.
        let is_known = config.route_by.is_none() || config.route_version.is_some();
        let matches = |keys: &ByKey| {
            is_known
                && (Some(keys.routing) == config.routing()
                    || config.former_order(keys.routing).is_some())
                && !self.is_rerouted
                && keys
                    .tenants
                    .is_none_or(|version| Some(version) == config.tenant_version(self.id))
        };
        ahead.version == config.route_version.unwrap_or(0)
            && ahead.keys.as_ref().is_none_or(matches)
    }

    pub(super) fn stored(&self, config: &Config) -> Ahead {
        Some(self.committer.ahead()).filter(|it| self.trusts(it, config)).unwrap_or_default()
    }

    /// Everything that is known to be finished above the watermark, for this consumer's next epoch.
    pub(super) fn finished_ahead(&self, watermark: Option<Watermark>, config: &Config) -> Ahead {
        let Some(Reading { tracker, finished_before: before, .. }) = self.reading() else {
            return Ahead::default();
        };
        let own = tracker.iter().zip(watermark);
        let own =
            own.flat_map(|(it, at)| it.finished_runs(at.get(), usize::MAX, before.frontier()));
        let mut ahead = Ahead::of(before.runs().chain(own));
        ahead.keys = union(self.stored(config).by_key().cloned(), before.by_key().cloned());
        ahead
    }

    /// The stored statement by tenant, while it says more than this epoch has seen. It cannot be merged
    /// with anything, so an epoch that starts at the same watermark takes it as a new owner would.
    pub(super) fn unread_statement(&self, config: &Config) -> Option<Ahead> {
        let position = self.reading()?.tracker.as_ref()?.position().get();
        let stored = self.stored(config);
        let is_by_tenant = stored.keys.is_some() && stored.by_key().is_none();
        (is_by_tenant && position < stored.frontier()).then_some(stored)
    }

    /// The metadata of a commit that covers nothing new beyond `split`. `None`: none is safe now.
    pub(super) fn metadata(
        &self,
        watermark: Watermark,
        split: Option<Position>,
        turn: &Turn<'_>,
    ) -> Option<Metadata> {
        let (reading, most) = (self.reading()?, self.metadata_room(turn));
        let (tracker, stored) = (reading.tracker.as_ref()?, self.stored(turn.config));
        let (end, version) =
            (split.map_or(u64::MAX, Position::get), turn.config.route_version.unwrap_or(0));
        let carried = union(stored.by_key().cloned(), reading.finished_before.by_key().cloned());
        let frontier = carried.as_ref().map_or(0, |keys| keys.frontier);
        let encoder = Encoder { reading, tracker, stored, watermark, end, most, version };

        if let Some(inherited) = encoder.inherited_by_tenant() {
            return Some(inherited);
        }
        let runs = encoder.runs(watermark.get());
        let replaces_keys = tracker.position().get().min(end) >= frontier;
        let plain = replaces_keys.then(|| encoder.encode(None, &runs, watermark.get())).flatten();
        let plain = plain.filter(|it| it.reach() >= frontier);
        if plain.as_ref().is_some_and(|it| it.truncated_at.is_none()) {
            return plain;
        }
        let plain = plain.or_else(|| encoder.encode(carried.clone(), &runs, watermark.get()));
        let routing = self.routing(turn.config).filter(|_| most > 0);
        let fresh = routing.and_then(|_| reading.take_census(turn.shards, CENSUS_DEPTH));
        let census = routing.zip(fresh.as_ref().or(reading.census.as_ref()));
        let by_key = census.and_then(|(routing, census)| encoder.by_key(census, routing, carried));
        let tenants =
            turn.config.tenant_version(self.id).filter(|_| !reading.epoch.outputs.are_possible());
        let by_tenant = census.zip(tenants).and_then(|((routing, census), version)| {
            encoder.by_tenant(census, routing, version).filter(|it| it.reach() >= frontier)
        });
        // Of those that reach equally far, the last one redelivers least.
        by_tenant.into_iter().chain(plain).chain(by_key).max_by_key(Metadata::reach).or_else(|| {
            // Without outputs, uncovering a message only redelivers it.
            let truncated_at = Some(watermark.get());
            let empty = Metadata { text: String::new(), truncated_at };
            (!reading.epoch.outputs.are_possible()).then_some(empty)
        })
    }

    /// The routing of new metadata by key. `None`: that form is not written.
    fn routing(&self, config: &Config) -> Option<u64> {
        let is_safe = config.route_by.is_none() && !self.reading()?.epoch.outputs.are_possible();
        config.routing().filter(|_| config.metadata_by_key.unwrap_or(is_safe) && !self.is_rerouted)
    }

    /// Keeps a census for the last commits of the epoch, before the shards drop its messages.
    pub(super) fn keep_census(&mut self, shards: &Shards, config: &Config) {
        let is_used = self.routing(config).is_some();
        if let Some(reading) = self.reading_mut().filter(|it| is_used && it.unfinished() > 0) {
            reading.census = reading.take_census(shards, usize::MAX).or(reading.census.take());
        }
    }

    /// Extends a full default span by what the metadata can cover. Returns whether it has room now.
    pub(super) fn extend_span(&mut self, turn: &Turn<'_>) -> bool {
        let span_max = turn.config.span_max;
        let is_full = |reading: &mut Reading| {
            reading.extend_at.is_none_or(|at| at <= turn.now)
                && reading.tracker.as_mut().is_some_and(|tracker| !tracker.has_room(span_max))
        };
        let may_extend = !turn.config.span_is_explicit && turn.source.metadata_max() > 0;
        if !may_extend || !self.reading_mut().is_some_and(is_full) {
            return false;
        }
        let metadata = self.watermark().and_then(|at| self.metadata(at, None, turn));
        // Such a list is replaced only once the epoch has read to its frontier.
        let former = self.reading().and_then(|it| it.finished_before.by_key());
        let former = former.filter(|keys| turn.config.former_order(keys.routing).is_some());
        let reach = metadata.map_or(0, |it| it.reach()).max(former.map_or(0, |keys| keys.frontier));
        let Some(Reading { tracker: Some(tracker), extend_at, .. }) = self.reading_mut() else {
            return false;
        };
        tracker.cover(reach);
        *extend_at = (!tracker.has_room(span_max / 2 + 1)).then(|| turn.now + EXTEND_AGAIN);
        tracker.has_room(span_max)
    }

    pub(super) fn report_truncation(&mut self, at: u64, turn: &Turn<'_>) {
        let (queue, limit) = (self.id, turn.source.metadata_max());
        let truncation = self.truncation.get_or_insert(Condition::new(turn.now, Duration::ZERO));
        if let Some(from) = Position::new(at).filter(|_| limit > 0)
            && truncation.take_report(turn.now, REPORT_AGAIN).is_some()
        {
            turn.report(Event::MetadataTruncated { queue, from, limit });
        }
    }
}

impl Reading {
    /// `None` once the epoch has ended: shards may have dropped unfinished messages.
    fn take_census(&self, shards: &Shards, depth: usize) -> Option<Census> {
        let mut census = Census::default();
        shards.iter().for_each(|cell| cell.shard.lock().census(&self.epoch, depth, &mut census));
        (self.epoch.phase() == Phase::Open).then_some(census)
    }
}

impl Metadata {
    fn reach(&self) -> u64 {
        self.truncated_at.unwrap_or(u64::MAX)
    }
}

impl Encoder<'_> {
    /// More runs than fit, if there are that many: each takes over two characters.
    fn runs(&self, from: u64) -> Ahead {
        let (before, most) = (&self.reading.finished_before, self.most / 2);
        if most == 0 {
            return Ahead::default();
        }
        let own = self.tracker.finished_runs(from, most, before.end());
        let own = own.into_iter().map(|run| run.start..run.end.min(self.end));
        Ahead::of(before.runs_from(from).take(most).chain(own))
    }

    /// `keys` must cover the stored runs below `from`.
    fn encode(&self, keys: Option<ByKey>, runs: &Ahead, from: u64) -> Option<Metadata> {
        let kept = Ahead::of(self.stored.runs_from(from));
        let mut all = Ahead::of(runs.runs().chain(kept.runs()));
        (all.keys, all.version) = (keys, self.version);
        let (text, truncated_at) = all.encode(self.watermark, self.most, &kept)?;
        Some(Metadata { text, truncated_at })
    }

    /// The offset below which the census has every unfinished message, and its key or tenant is known.
    fn frontier(&self, census: &Census) -> Option<u64> {
        let (in_transit, unfinished) = self.tracker.first_in_transit(&census.received);
        debug_assert!(unfinished <= census.messages, "the census has missed a message");
        if unfinished > census.messages {
            return None;
        }
        let frontier = census.mixed_from.map_or(in_transit, |offset| offset.min(in_transit));
        // The next owner may find a key for such a message, and an unlisted key counts as finished.
        let mut unroutable = census.unroutable.iter().copied();
        let unroutable = unroutable.find(|&offset| self.tracker.is_unfinished(offset));
        let frontier = unroutable.map_or(frontier, |offset| offset.min(frontier));
        Some(frontier.min(self.end))
    }

    fn by_key(&self, census: &Census, routing: u64, carried: Option<ByKey>) -> Option<Metadata> {
        let frontier =
            census.tenants.values().map(|it| it.0).fold(self.frontier(census)?, u64::min);
        let first_left_out = self.listed(census).get(Ahead::keys_within(self.most)).copied();
        let frontier = first_left_out.map_or(frontier, |key| key.offset.min(frontier));
        let frontier = frontier.max(self.watermark.get());
        if carried.as_ref().is_some_and(|it| it.routing != routing && it.frontier > frontier) {
            return None;
        }
        // The runs first: the keys then cover the predecessors of every message in a run.
        let runs = self.runs(frontier);
        let listed = self.listed(census);
        let lags = listed.iter().any(|key| !key.is_exact && key.offset < frontier);
        let own = ByKey::new(routing, self.reading.epoch.salt).with(frontier, listed);
        let keys = union(Some(own), carried);
        if lags {
            let metadata = self.encode(keys, &Ahead::default(), frontier)?;
            return Some(Metadata { truncated_at: Some(frontier), ..metadata });
        }
        self.encode(keys, &runs, frontier)
    }

    /// The keys of the census that are still unfinished, by offset.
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

fn union(one: Option<ByKey>, other: Option<ByKey>) -> Option<ByKey> {
    one.into_iter().chain(other).reduce(ByKey::union)
}
