//! The list of finished messages that an epoch inherits: whether it is trusted, and which messages
//! it skips.

use std::panic::{AssertUnwindSafe, catch_unwind};

use keylane_source::{Message, Offset, Position, QueueId, Watermark};

use super::format::ahead::Ahead;
use super::format::by_key::ByKey;
use super::format::extension::Extension;
use super::key_order::KeyOrder;
use super::overtaken::Overtaken;
use super::trail::Trail;
use crate::config::{Config, FormerOrder};
use crate::pipeline::shared::chunk::{LaneName, NO_KEY, Route, Tag, Target};
use crate::pipeline::shared::epoch::Epoch;
use crate::pipeline::shared::tenant::{Tenant, stable_hash};

/// Decides whether a stored list of finished messages can be trusted, for one assignment of a
/// queue.
#[derive(Debug, Default)]
pub(super) struct Trust {
    /// The salt of the last inherited list of keys.
    salt: Option<u64>,
    /// Whether an inherited list of keys has turned out to be written under a different routing
    /// configuration.
    is_rerouted: bool,
}

impl Trust {
    /// Returns the list under this consumer's codes, or `None` if it has another routing.
    pub(super) fn accept(&self, mut list: Ahead, queue: QueueId, config: &Config) -> Option<Ahead> {
        let codes = config.routing_codes(queue);
        let Extension { topic_version, topic_routing, .. } = list.extension;
        if topic_version.unwrap_or(list.version) == codes.topic_version {
            list.version = codes.version;
        }
        if let (Some(keys), Some(routing)) = (&mut list.keys, codes.routing)
            && topic_routing.or(Some(keys.routing)) == codes.topic_routing
        {
            keys.routing = routing;
        }
        self.accepts(&list, queue, config).then_some(list)
    }

    fn accepts(&self, list: &Ahead, queue: QueueId, config: &Config) -> bool {
        // Unless the user has set `route_version`, a change of `route_by` cannot be detected.
        let is_known = config.route_by.is_none() || config.route_version.is_some();
        let matches = |keys: &ByKey| {
            is_known
                && (Some(keys.routing) == config.routing()
                    || config.former_order(keys.routing).is_some())
                && !self.is_rerouted
                && keys.tenants.is_none_or(|version| Some(version) == config.tenant_version(queue))
        };
        list.version == config.route_version.unwrap_or(0) && list.keys.as_ref().is_none_or(matches)
    }

    /// Returns the routing id to write into new lists of keys, or `None` if keys must not be
    /// listed.
    pub(super) fn routing(&self, config: &Config) -> Option<u64> {
        let is_safe = config.route_by.is_none();
        config.routing().filter(|_| config.metadata_by_key.unwrap_or(is_safe) && !self.is_rerouted)
    }

    /// Returns the hash salt for an epoch that starts from `list`. It adopts the list's salt,
    /// because only lists with the same salt can be merged.
    pub(super) fn adopt_salt(&mut self, list: &Ahead, config: &Config) -> u64 {
        self.salt = list.keys.as_ref().map(|keys| keys.salt).or(self.salt);
        self.salt.unwrap_or(config.seed)
    }

    pub(super) fn reject_keys(&mut self) {
        self.is_rerouted = true;
    }
}

/// The messages that were finished before an epoch began. The epoch skips them.
#[derive(Debug)]
pub(crate) struct Inherited {
    list: Ahead,
    skipped: u64,
    /// Present while the list's ranges are checked against the routing.
    order: Option<KeyOrder>,
    /// Present while the list's ranges are searched for messages that have overtaken others.
    overtaken: Option<Overtaken>,
    /// The result of that search.
    overtaking_end: Position,
    /// Present if this epoch's lists of keys depend on a user's function.
    trail: Option<Box<Trail>>,
    /// Whether the trail still needs messages that the list's ranges would skip unrouted.
    traces_ranges: bool,
}

/// The result of looking up a message in an inherited list of keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Lookup {
    Finished,
    Unfinished,
    /// The message is redelivered although the stored list covers it, so a commit must first
    /// replace that list.
    Withdrawn(Withdrawn),
}

/// Why messages that the stored list covers are about to be repeated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Withdrawn {
    /// A message's key differs from the one that the list recorded for its offset.
    Rerouted,
    /// The message at this position is listed, but an earlier one of its key is not. The list
    /// stays valid below it, because those messages have been skipped already.
    OutOfOrder(Position),
    /// The tenant function has failed for a message.
    UnknownTenant,
    Sought,
}

impl Inherited {
    pub(crate) fn new(list: Ahead) -> Self {
        Self {
            list,
            skipped: 0,
            order: None,
            overtaken: None,
            overtaking_end: Position::ZERO,
            trail: None,
            traces_ranges: false,
        }
    }

    /// Starts to record the routing, if commit metadata may list the results of a user's function.
    pub(crate) fn begin_trail(&mut self, config: &Config) {
        let trail = Trail::new(config);
        if trail.is_needed(true) && Trust::default().routing(config).is_some() {
            self.continue_trail(Some(trail));
        }
    }

    /// Continues a trail that includes the epoch's start. Must be called before the first message.
    pub(crate) fn continue_trail(&mut self, trail: Option<Trail>) {
        let Some(trail) = trail else { return };
        self.trail = Some(Box::new(trail));
        self.traces_ranges = self.list.runs().next().is_some();
    }

    pub(crate) fn take_trail(&mut self) -> Option<Trail> {
        self.trail.take().map(|trail| *trail)
    }

    pub(super) fn trail(&self) -> Option<&Trail> {
        self.trail.as_deref()
    }

    /// Adds newly admitted messages to the trail, if there is one. Their `tags` end first.
    #[inline]
    pub(crate) fn trace<'a>(
        &mut self,
        messages: &[Message],
        tags: impl Iterator<Item = &'a Tag>,
        epoch: &Epoch,
    ) {
        let Some(trail) = &mut self.trail else { return };
        for (message, tag) in messages.iter().zip(tags) {
            trail.record(message, tag, epoch);
        }
    }

    pub(crate) fn shorten_trail(&mut self, committed: Watermark) {
        if let Some(trail) = &mut self.trail {
            trail.forget_below(committed);
        }
    }

    /// Starts to check the list's ranges against the routing. A list of keys needs no such check,
    /// because it records keys to compare with.
    pub(crate) fn check_order(&mut self) {
        self.order = self.list.keys.is_none().then(KeyOrder::default);
    }

    /// Starts to search the list's ranges for [`overtaking_end`](Self::overtaking_end).
    pub(crate) fn find_overtaking(&mut self) {
        self.overtaken = self.list.runs().next().map(|_| Overtaken::default());
    }

    /// Returns the position below which a list of keys cannot replace the inherited ranges, as far
    /// as the epoch has read.
    pub(super) fn overtaking_end(&self) -> Position {
        self.overtaking_end
    }

    /// Returns whether the message at `offset` must be [looked up](Self::look_up), even if a range
    /// lists it. Must be called with ascending offsets.
    #[inline]
    pub(crate) fn is_checked(&mut self, offset: Offset) -> bool {
        let is_checking = self.order.is_some() || self.overtaken.is_some() || self.traces_ranges;
        if is_checking && offset.get() >= self.list.end() {
            self.order = None;
            self.overtaken = None;
            self.traces_ranges = false;
            return false;
        }
        is_checking
    }

    pub(crate) fn list(&self) -> &Ahead {
        &self.list
    }

    /// Returns whether the inherited metadata lists `offset` in a range of finished offsets, and if
    /// so counts the message as skipped. Must be called with ascending offsets.
    #[inline]
    pub(crate) fn has_run_with(&mut self, offset: Offset) -> bool {
        let has = self.list.has(offset);
        self.skipped += u64::from(has);
        has
    }

    /// Returns the number of messages skipped so far.
    pub(super) fn skipped(&self) -> u64 {
        self.skipped
    }

    /// Looks up whether a message is finished according to the inherited list of keys. That list
    /// describes the messages below an offset called the *frontier*. Must be called for each
    /// message below the frontier, or that [is checked](Self::is_checked), in order.
    #[cold]
    pub(crate) fn look_up(
        &mut self,
        message: &Message,
        target: Target,
        epoch: &Epoch,
        config: &Config,
    ) -> Lookup {
        let tag = target.into_tag(0);
        if let Some(trail) = &mut self.trail {
            trail.record(message, &tag, epoch);
        }
        if self.order.is_some() {
            return self.look_up_in_ranges(message, &tag, epoch);
        }
        if self.list.has(message.offset()) {
            if let Some(overtaken) = &self.overtaken
                && overtaken.is_overtaken_by(message, &tag, epoch)
            {
                self.overtaking_end = message.offset().next();
            }
            self.skipped += 1;
            return Lookup::Finished;
        }
        let lookup = self.look_up_in_keys(message, &tag, epoch, config);
        if let (Some(overtaken), Lookup::Unfinished) = (&mut self.overtaken, lookup) {
            overtaken.record_unfinished(message, &tag, epoch);
        }
        lookup
    }

    fn look_up_in_keys(
        &mut self,
        message: &Message,
        tag: &Tag,
        epoch: &Epoch,
        config: &Config,
    ) -> Lookup {
        // The list says nothing about a message whose key is unknown, or beyond its frontier.
        let is_described =
            tag.route() != Route::Unroutable && message.offset().get() < self.list.frontier();
        let (Some(keys), true) = (&self.list.keys, is_described) else {
            return Lookup::Unfinished;
        };
        let hash = match config.former_order(keys.routing) {
            Some(order) => hash_under(order, message, tag, epoch, config, keys.salt),
            None => Some(tag.listed_name(message, epoch).stable_hash(keys.salt)),
        };
        hash.map_or(Lookup::Unfinished, |hash| {
            self.look_up_hash(message.offset(), hash, tag.tenant(), epoch)
        })
    }

    fn look_up_in_ranges(&mut self, message: &Message, tag: &Tag, epoch: &Epoch) -> Lookup {
        let order = self.order.as_mut().expect("the ranges are checked");
        if !self.list.has(message.offset()) {
            order.record_unfinished(message, tag, epoch);
            return Lookup::Unfinished;
        }
        if order.contradicts(message, tag, epoch) {
            let from = message.offset().into();
            self.list = self.list.below(from);
            return Lookup::Withdrawn(Withdrawn::OutOfOrder(from));
        }
        self.skipped += 1;
        Lookup::Finished
    }

    pub(super) fn look_up_hash(
        &mut self,
        at: Offset,
        hash: u64,
        owner: Option<&Tenant>,
        epoch: &Epoch,
    ) -> Lookup {
        let (Some(keys), offset) = (&mut self.list.keys, at.get()) else {
            return Lookup::Unfinished;
        };
        let tenant = owner.and_then(Tenant::known_name).map(|it| stable_hash(it, keys.salt));
        if keys.contradicts(offset, hash, tenant) {
            self.list = Ahead::default();
            return Lookup::Withdrawn(Withdrawn::Rerouted);
        }
        if tenant.is_none() && keys.exclude(offset, hash) {
            return Lookup::Withdrawn(Withdrawn::UnknownTenant);
        }
        if !keys.skips(offset, hash, tenant) {
            return Lookup::Unfinished;
        }
        if let Some(owner) = owner {
            epoch.tenants.finish(owner, at);
        }
        self.skipped += 1;
        Lookup::Finished
    }

    /// Returns the offset at which the inherited list of keys ends, if the list was written under a
    /// [former order](Config::former_order). Such a list is replaced only once the epoch has read
    /// that far.
    pub(crate) fn former_frontier(&self, config: &Config) -> Option<u64> {
        let keys = self.list.by_key()?;
        config.former_order(keys.routing).map(|_| keys.frontier)
    }
}

/// Returns the hash of the lane that `order` assigns to a message, or `None` if `order` panics.
fn hash_under(
    order: FormerOrder<'_>,
    message: &Message,
    tag: &Tag,
    epoch: &Epoch,
    config: &Config,
    salt: u64,
) -> Option<u64> {
    let lane = match (tag.route(), tag.routing_key(message)) {
        (route, Some(key)) if route.has_key() => {
            let merge = || order.order_by.and_then(|order_by| order_by(message, key));
            let merged = catch_unwind(AssertUnwindSafe(merge)).ok()?;
            let lane = merged.as_deref().unwrap_or(key);
            let lane = if lane.is_empty() { NO_KEY } else { lane };
            return Some(LaneName::Key(lane).stable_hash(salt));
        }
        // The source's default order has put it in its queue's lane.
        (Route::NoKeyOfQueue, key)
            if config.default_order.is_some() && (key.is_some() || config.no_key.is_none()) =>
        {
            LaneName::Key(NO_KEY)
        }
        _ => tag.lane_name(message, epoch),
    };
    Some(lane.stable_hash(salt))
}
