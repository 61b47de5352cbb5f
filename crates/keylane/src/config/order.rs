//! Which functions assign messages to lanes, and the code by which commit metadata records them.

use keylane_source::{QueueId, Source};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{Config, NoKey, OrderBy};

/// Marks a routing code that includes a source's default order. All other codes have 36 bits.
const WITH_DEFAULT_ORDER: u64 = 1 << 40;

/// An order under which stored commit metadata may have listed its keys. It never includes the
/// source's default order.
#[derive(Clone, Copy)]
pub(crate) struct FormerOrder<'a> {
    /// `None` if each routing key was its own lane.
    pub(crate) order_by: Option<&'a OrderBy>,
}

/// The versions that a consumer would have if it read only this topic.
#[derive(Debug, Clone)]
pub(crate) struct TopicRouting {
    pub(crate) topic: String,
    /// `None` if the consumer's `route_version` applies.
    pub(crate) route_version: Option<u32>,
    pub(crate) order_version: u32,
}

/// How one queue's commit metadata records the routing. Releases up to 0.2.0 read only the
/// consumer's codes, which change with the key of any topic.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct RoutingCodes {
    /// The option `route_version`.
    pub(crate) version: u32,
    /// The result of [`Config::routing`].
    pub(crate) routing: Option<u64>,
    pub(crate) topic_version: u32,
    pub(crate) topic_routing: Option<u64>,
}

impl Config {
    /// Adopts the source's default order, unless the consumer's options replace it.
    ///
    /// With transactions, commit metadata still lists the messages' own keys. Release 0.2.0 reads
    /// only that form there, so it would ignore a list of lanes, and store their outputs again.
    pub(crate) fn adopt_default_order(&mut self, source: &mut dyn Source) {
        let order = source.default_order();
        let routes_all = self.route_by.is_some() && self.routed_topics.is_none();
        let is_replaced = routes_all || (self.order_by.is_some() && !self.keeps_queue_lanes);
        if self.has_routing_keys() && !is_replaced {
            self.lists_own_keys =
                order.is_some() && self.order_by.is_none() && source.transactions().is_some();
            self.default_order = order;
        }
    }

    /// Returns the code by which commit metadata records how keys are derived, or `None` if the
    /// mode has no routing keys.
    pub(crate) fn routing(&self) -> Option<u64> {
        Some(self.with_default_order(self.routing_under(self.order_by.as_ref())?))
    }

    fn with_default_order(&self, code: u64) -> u64 {
        let (Some(order), false) = (&self.default_order, self.lists_own_keys) else { return code };
        // An explicit `no_key` takes the messages without a key out of their queue's lane.
        let seed = u64::from(order.version()) << 1 | u64::from(self.no_key.is_some());
        WITH_DEFAULT_ORDER | xxh3_64_with_seed(&code.to_le_bytes(), seed) >> 24
    }

    pub(crate) fn routing_codes(&self, queue: QueueId) -> RoutingCodes {
        let version = self.route_version.unwrap_or(0);
        let routing = self.routing();
        let common =
            RoutingCodes { version, routing, topic_version: version, topic_routing: routing };
        let mut topics = self.derived_routing.iter().flatten();
        let Some(own) = topics.find(|own| own.topic == queue.topic()) else { return common };
        let is_routed = self.route_by.is_some()
            && self.routed_topics.as_ref().is_none_or(|topics| topics.contains(&own.topic));
        let code = self.code(Some(own.order_version), is_routed);
        RoutingCodes {
            topic_version: own.route_version.unwrap_or(version),
            topic_routing: if is_routed {
                code
            } else {
                code.map(|code| self.with_default_order(code))
            },
            ..common
        }
    }

    /// Returns whether lanes come from a function that can change while its version does not.
    pub(crate) fn has_key_function(&self) -> bool {
        (self.route_by.is_some() || self.order_by.is_some()) && self.derived_routing.is_none()
    }

    /// Returns the same for the tenants that commit metadata may list.
    pub(crate) fn has_tenant_function(&self) -> bool {
        self.tenants
            .as_ref()
            .is_some_and(|tenants| tenants.version.is_some() && !tenants.is_derived)
    }

    /// Returns the earlier order that derived the metadata's keys, if the `routing` code shows one:
    /// the previous `order_by` function, or today's options before the source had a default order.
    /// Version 0 of `order_by` follows the absence of that option.
    pub(crate) fn former_order(&self, routing: u64) -> Option<FormerOrder<'_>> {
        if Some(routing) == self.routing() {
            return None;
        }
        let former = self.former_order_by.iter().map(Some);
        let is_first = matches!(self.order_by, Some((0, _))) && self.former_order_by.is_none();
        let mut candidates = former.chain([self.order_by.as_ref()]).chain(is_first.then_some(None));
        let found = candidates.find(|order| self.routing_under(*order) == Some(routing))?;
        Some(FormerOrder { order_by: found.map(|(_, function)| function) })
    }

    fn routing_under(&self, order_by: Option<&(u32, OrderBy)>) -> Option<u64> {
        self.code(order_by.map(|(version, _)| *version), self.route_by.is_some())
    }

    fn code(&self, order_version: Option<u32>, is_routed: bool) -> Option<u64> {
        let no_key = match self.no_key.unwrap_or_default() {
            NoKey::OneLane => 0,
            NoKey::ByQueue => 2,
            NoKey::Spread => 4,
        };
        let order = order_version.map_or(0, |version| 8 | u64::from(version) << 4);
        self.has_routing_keys().then_some(order | no_key | u64::from(is_routed))
    }
}
