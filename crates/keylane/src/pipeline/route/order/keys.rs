//! Maps a message to its routing key, and that key to a shard.
//!
//! The *routing key* is the message's own key, or the result of the user's `route_by` function. A
//! key always hashes to the same shard. That shard receives the messages of each queue in offset
//! order, and runs those of one key one after another, which gives per-key ordering.
//!
//! A *lane* is the unit of that ordering: the messages of one key from one queue. The user's
//! `order_by` function can merge several keys into one lane, whose name is then hashed instead. So
//! can the source's default order, which may also keep a queue's messages in one lane. The `no_key`
//! option decides how messages without a key are routed.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Weak};

use ahash::RandomState;
use bytes::Bytes;
use keylane_source::{DefaultOrder, Lane, Message, QueueId};
use rayon::ThreadPool;

use super::parallel::{Routed, RoutedAhead, route};
use super::tenants::{TenantNames, name_tenant};
use crate::config::{Config, Hasher, NoKey, OrderBy, RouteBy};
use crate::pipeline::in_memory;
use crate::pipeline::shared::chunk::{Extra, NO_KEY, Route, Target};
use crate::pipeline::shared::key_span::KeySpan;
use crate::pipeline::shared::user_code::panic_text;

/// Computes the routing key and the shard of each message in key-sharded mode.
pub(crate) struct Keys {
    shards: u64,
    hash: Hash,
    no_key: Option<NoKey>,
    route_by: Option<RouteBy>,
    /// The topics to which `route_by` applies, or `None` for all topics.
    routed_topics: Option<Arc<[String]>>,
    order_by: Option<OrderBy>,
    default_order: Option<Arc<dyn DefaultOrder>>,
    pub(super) finishes_in_order: bool,
    pub(super) has_orderly_listener: bool,
    /// The queue that is being routed.
    queue: Option<CurrentQueue>,
    /// Whether no function applies to that queue, cached so that the fast path needs one test.
    is_plain: bool,
    tenants: Option<(RouteBy, TenantNames)>,
    /// The thread pool that runs `route_by` if the `route_threads` option is set.
    pub(super) pool: Weak<ThreadPool>,
    /// A round-robin counter for messages that may go to any shard.
    next_spread: u64,
}

/// What is looked up once for a queue's consecutive messages.
struct CurrentQueue {
    id: QueueId,
    has_default_order: bool,
    /// The shard of the queue's lane, once a message has needed it.
    shard: Option<usize>,
}

/// The hash function for keys: randomly seeded by default, or supplied by the user.
enum Hash {
    Random(RandomState),
    Given(Hasher),
}

impl Keys {
    pub(super) fn new(config: &Config, has_orderly_listener: bool) -> Self {
        let hash =
            config.hasher.clone().map_or_else(|| Hash::Random(RandomState::new()), Hash::Given);
        let shards = config.shards as u64;
        let route_by = config.route_by.clone();
        let tenants =
            config.tenants.clone().map(|tenants| (tenants.name, TenantNames::new(config.seed)));
        let order_by = config.order_by.clone().map(|(_, function)| function);
        let is_plain = route_by.is_none() && order_by.is_none();
        Self {
            shards,
            hash,
            no_key: config.no_key,
            route_by,
            routed_topics: config.routed_topics.clone(),
            order_by,
            default_order: config.default_order.clone(),
            finishes_in_order: config.newest_per_key.is_none()
                && (!has_orderly_listener || config.route_by.is_some()),
            has_orderly_listener,
            queue: None,
            is_plain,
            tenants,
            pool: Weak::new(),
            next_spread: 0,
        }
    }

    pub(super) fn has_tenants(&self) -> bool {
        self.tenants.is_some()
    }

    /// Prepares to route this queue's messages.
    pub(super) fn begin_queue(&mut self, id: QueueId) {
        if self.queue.as_ref().is_some_and(|queue| queue.id == id) {
            return;
        }
        let has_default_order =
            self.default_order.as_ref().is_some_and(|order| order.applies_to(id));
        self.is_plain = self.route_by.is_none() && self.order_by.is_none() && !has_default_order;
        self.queue = Some(CurrentQueue { id, has_default_order, shard: None });
    }

    /// Returns the shard and the lane of a message.
    #[inline(always)]
    pub(super) fn target(&mut self, message: &Message) -> Target {
        if self.is_plain {
            return self.by_key(message, message.key_bytes(), Route::Key);
        }
        match (&self.route_by, &self.queue) {
            (Some(route_by), _) if self.is_routed(message) => {
                self.by_routed(message, route(route_by, message))
            }
            (_, Some(queue)) if queue.has_default_order => self.by_default_order(message),
            _ => self.by_order(message, message.key_bytes(), Route::Key),
        }
    }

    /// Returns whether `route_by` applies to the message's topic.
    #[inline(always)]
    fn is_routed(&self, message: &Message) -> bool {
        let Some(topics) = &self.routed_topics else { return true };
        let topic = message.topic();
        topics.iter().any(|routed| routed == topic)
    }

    /// Like [`target`](Self::target), but also attaches the tenant. If the routing pool has already
    /// routed the message, uses that result from `ahead`.
    #[inline(always)]
    pub(super) fn target_from(&mut self, ahead: &mut RoutedAhead, message: &Message) -> Target {
        let (mut target, name) = match ahead.take(message.offset()) {
            Some((routed, name)) if self.is_routed(message) => {
                (self.by_routed(message, routed), Some(name))
            }
            Some((_, name)) => (self.target(message), Some(name)),
            None => (self.target(message), None),
        };
        if let Some((function, names)) = &mut self.tenants {
            let name = name.unwrap_or_else(|| name_tenant(function, message));
            let label = names.label(name.as_deref());
            match &mut target.extra {
                Some(extra) => Arc::make_mut(extra).tenant.clone_from(&label.tenant),
                None => target.extra = Some(label),
            }
        }
        target
    }

    /// Precomputes routing keys and tenant names on the routing pool, if there is one.
    pub(super) fn route_ahead(&self, messages: &[Message], ahead: &mut RoutedAhead) {
        if let Some((pool, route_by)) = self.pool.upgrade().zip(self.route_by.as_ref()) {
            let tenant = self.tenants.as_ref().map(|(function, _)| function);
            let labels = |message: &Message| {
                (
                    route(route_by, message),
                    tenant.and_then(|function| name_tenant(function, message)),
                )
            };
            ahead.refill(messages, labels, &pool);
        }
    }

    /// Routes a message by the result of `route_by`.
    #[inline(always)]
    fn by_routed(&mut self, message: &Message, routed: Routed) -> Target {
        match routed {
            Ok(Some(key)) => {
                let mut target = match self.order_by {
                    Some(_) => self.by_order(message, Some(&key), Route::Custom),
                    None => self.by_key(message, Some(&key), Route::Custom),
                };
                let span = message.payload().and_then(|payload| KeySpan::of(&key, payload));
                match (span, &mut target.extra) {
                    (Some(span), _) => target.set_span(span),
                    (None, Some(extra)) => Arc::make_mut(extra).key = Some(key),
                    (None, none) => {
                        *none = Some(Arc::new(Extra { key: Some(key), ..Extra::default() }))
                    }
                }
                target
            }
            Ok(None) => self.by_key(message, None, Route::Custom),
            Err(error) => self.unroutable(&error),
        }
    }

    /// Routes a message by the lane that `order_by` returns for its key, or else by the key itself.
    #[inline(never)]
    fn by_order(&mut self, message: &Message, key: Option<&Bytes>, route: Route) -> Target {
        let lane = match (&self.order_by, key) {
            (Some(order_by), Some(key)) if !key.is_empty() => {
                catch_unwind(AssertUnwindSafe(|| order_by(message, key)))
            }
            _ => Ok(None),
        };
        match lane {
            Ok(None) => self.by_key(message, key, route),
            Ok(Some(lane)) => self.by_name(lane, key.filter(|_| route == Route::Key)),
            Err(panic) => self.unroutable(&format!("order_by panicked: {}", panic_text(panic))),
        }
    }

    /// Routes a message by the lane that the source's default order gives it.
    #[inline(always)]
    fn by_default_order(&mut self, message: &Message) -> Target {
        let key = message.key_bytes();
        let has_key = key.is_some_and(|key| !key.is_empty());
        let lane = || self.default_order.as_ref().map_or(Lane::Key, |order| order.lane(message));
        match catch_unwind(AssertUnwindSafe(lane)) {
            Ok(Lane::Queue) if key.is_some() || self.no_key.is_none() => {
                let route = if has_key { Route::KeyOfQueue } else { Route::NoKeyOfQueue };
                Target::new(self.shard_of_queue(message.queue()), route)
            }
            Ok(_) if self.order_by.is_some() => self.by_order(message, key, Route::Key),
            Ok(Lane::Named(lane)) if has_key => self.by_name(lane, key),
            Ok(_) => self.by_key(message, key, Route::Key),
            Err(panic) => {
                self.unroutable(&format!("the source's order panicked: {}", panic_text(panic)))
            }
        }
    }

    /// Routes a message by its lane's name. `own_key` is the message's key, if that is its routing
    /// key. It usually contains the name, which then needs no memory of its own.
    fn by_name(&self, lane: Vec<u8>, own_key: Option<&Bytes>) -> Target {
        let lane = if lane.is_empty() { NO_KEY.to_vec() } else { lane };
        let target = Target::new(self.shard(&lane), Route::Merged);
        match own_key.and_then(|key| KeySpan::find(&lane, key)) {
            Some(span) => target.with_lane_in_key(span),
            None => target.with_extra(Extra { lane: Some(lane.into()), ..Extra::default() }),
        }
    }

    /// Routes a message by its key, or by the `no_key` policy if it has none.
    #[inline(always)]
    fn by_key(&mut self, message: &Message, key: Option<&Bytes>, route: Route) -> Target {
        let (outbox, route) = match (key, self.no_key.unwrap_or_default()) {
            (Some(key), _) if !key.is_empty() => (self.shard(key), route),
            // An empty key still counts as a key, so the `no_key` option does not apply. All empty
            // keys use the lane of `NO_KEY`.
            (Some(_), _) | (None, NoKey::OneLane) => (self.shard(NO_KEY), Route::NoKey),
            (None, NoKey::ByQueue) => (self.shard_of_queue(message.queue()), Route::NoKeyOfQueue),
            (None, NoKey::Spread) => {
                self.next_spread += 1;
                (self.nth_shard(self.next_spread), Route::Spread)
            }
        };
        Target::new(outbox, route)
    }

    /// Sends a message whose routing failed to the next shard in turn, with the error attached.
    fn unroutable(&mut self, error: &str) -> Target {
        let extra = Extra { error: Some(error.into()), ..Extra::default() };
        self.next_spread += 1;
        let outbox = self.nth_shard(self.next_spread);
        Target::new(outbox, Route::Unroutable).with_extra(extra)
    }

    /// Returns the shard of a key. The same key always maps to the same shard.
    #[inline(always)]
    fn shard(&self, key: &[u8]) -> usize {
        match &self.hash {
            // Multiply-shift range reduction of the upper 32 bits: as uniform as a modulo, and
            // faster.
            Hash::Random(state) => in_memory(((state.hash_one(key) >> 32) * self.shards) >> 32),
            Hash::Given(hash) => self.nth_shard(hash(key)),
        }
    }

    /// Returns the shard of a queue's lane.
    fn shard_of_queue(&mut self, id: QueueId) -> usize {
        if let Some(CurrentQueue { id: current, shard: Some(shard), .. }) = self.queue
            && current == id
        {
            return shard;
        }
        let shard = self.shard(id.to_string().as_bytes());
        if let Some(queue) = self.queue.as_mut().filter(|queue| queue.id == id) {
            queue.shard = Some(shard);
        }
        shard
    }

    fn nth_shard(&self, n: u64) -> usize {
        in_memory(n % self.shards)
    }
}
