//! The builder's options for per-key ordering.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use bytes::Bytes;
use keylane_source::Message;
use keylane_source::advice::{KeyAdvice, KeyChanges};

use super::ConsumerBuilder;
#[cfg(doc)]
use crate::Consumer;
use crate::config::{NoKey, TopicRouting};
use crate::outcome::BoxError;

/// # Keys
///
/// These options need per-key ordering. In another mode, `start` rejects those that would change the
/// order or the storage of messages.
impl ConsumerBuilder {
    /// Sets a function that derives a message's routing key, which is used instead of the message's
    /// own key and of the source's [default order](keylane_source::Source::default_order). `None`
    /// means that the message has no key.
    ///
    /// A tombstone (a message with a key and no payload) that gets `None` could delete any entity,
    /// so it is a [barrier](Self::barrier), unless you set [`no_key`](Self::no_key) or the listener
    /// is orderly.
    ///
    /// The function must always return the same key for the same message. The thread that polls the
    /// source runs it or [waits for it](Self::route_threads), so it must not block or use the
    /// [`Consumer`].
    ///
    /// An error or a panic counts as a failed attempt of the message, and all its later attempts
    /// fail too, until its retries are exhausted. No other message waits for it.
    ///
    /// A message that gets `None` is not ordered with those of any key. So return an error if a
    /// message lacks the key that it should have, which keeps it from the listener:
    ///
    /// ```
    /// # use keylane::*;
    /// # let builder = Consumer::builder(keylane_testkit::script::Script::new().source());
    /// let builder = builder.route_by(|message| match message.headers().last("account").flatten() {
    ///     Some(account) => Ok(Some(Bytes::copy_from_slice(account))),
    ///     // A tombstone without the header is a barrier.
    ///     None if message.payload().is_none() && message.key().is_some() => Ok(None),
    ///     None => Err("the header `account` is missing".into()),
    /// });
    /// ```
    #[doc(alias("ordering_key"))]
    pub fn route_by(
        mut self,
        route: impl Fn(&Message) -> Result<Option<Bytes>, BoxError> + Send + Sync + 'static,
    ) -> Self {
        self.config.route_by = Some(Arc::new(route));
        (self.config.order_by, self.config.former_order_by) = (None, None);
        self.config.key_advice = None;
        self.config.routed_topics = None;
        self.config.derived_routing = None;
        self
    }

    /// Makes a barrier of each tombstone for which `route_by` finds no key.
    pub(super) fn order_tombstones(self) -> Self {
        // Key advice marks a service's own routing, which comes with its own barriers.
        if self.config.no_key.is_some() || self.config.key_advice.is_some() {
            return self;
        }
        let Some(route_by) = self.config.route_by.clone() else { return self };
        self.barrier(move |message| {
            message.payload().is_none()
                && message.key().is_some()
                && matches!(catch_unwind(AssertUnwindSafe(|| route_by(message))), Ok(Ok(None)))
        })
    }

    /// Applies `change`, and returns how it has changed the options for keys. For
    /// `keylane-service`; not a stable API.
    #[doc(hidden)]
    pub fn customize(self, change: impl FnOnce(Self) -> Self) -> (Self, KeyChanges) {
        fn differs<F: ?Sized>(old: Option<&Arc<F>>, new: Option<&Arc<F>>) -> bool {
            old.map(|old| Arc::as_ptr(old).addr()) != new.map(|new| Arc::as_ptr(new).addr())
        }
        // The clones keep the functions alive, so that no new one can have their address.
        let route_by = self.config.route_by.clone();
        let order_by = self.config.order_by.clone().map(|(_, order)| order);
        let barrier = self.config.barrier.clone();
        let builder = change(self);
        let new = &builder.config;
        let changes = KeyChanges {
            is_rerouted: differs(route_by.as_ref(), new.route_by.as_ref())
                || differs(order_by.as_ref(), new.order_by.as_ref().map(|(_, order)| order)),
            expects_keyless: new.no_key.is_some()
                || differs(barrier.as_ref(), new.barrier.as_ref()),
        };
        (builder, changes)
    }

    /// Applies [`route_by`](Self::route_by) only to these topics, so that the others keep their own
    /// keys and the source's default order. Call it after that method. For `keylane-service`; not a
    /// stable API.
    #[doc(hidden)]
    pub fn route_only(mut self, topics: Vec<String>) -> Self {
        self.config.routed_topics = Some(topics.into());
        self
    }

    /// Declares that the versions of `route_by` and `order_by` are computed from what the functions
    /// do, so that commit metadata needs no check. Each entry has a topic, its own `route_version`
    /// if any, and its own version of `order_by`; its metadata stays valid while they are unchanged.
    /// Call it after those methods. For `keylane-service`; not a stable API.
    #[doc(hidden)]
    pub fn derived_routing(mut self, topics: Vec<(String, Option<u32>, u32)>) -> Self {
        let topics = topics.into_iter().map(|(topic, route_version, order_version)| TopicRouting {
            topic,
            route_version,
            order_version,
        });
        self.config.derived_routing = Some(topics.collect());
        self
    }

    /// Declares the version of [`route_by`](Self::route_by), which is stored with each commit.
    /// Default: none, which is stored as 0.
    ///
    /// After a change, everything from the committed offset on is redelivered, so that the new keys
    /// see their messages in order. Without a new version, that happens only once the commit
    /// metadata contradicts the routing. With exactly-once outputs, such a queue waits instead,
    /// and health reports what to do.
    pub fn route_version(mut self, version: u32) -> Self {
        self.config.route_version = Some(version);
        for topic in self.config.derived_routing.iter_mut().flatten() {
            topic.route_version = None;
        }
        self
    }

    /// Sets how messages without a key are ordered. Default: [`NoKey::OneLane`], unless the source's
    /// [default order](keylane_source::Source::default_order) keeps their queue's order, as
    /// RocketMQ's does.
    ///
    /// Unless this is set, a topic whose messages mostly have no key is reported as
    /// [`KeyMissing`](crate::ProblemKind::KeyMissing).
    ///
    /// ```
    /// # use keylane::*;
    /// # let builder = Consumer::builder(keylane_testkit::script::Script::new().source());
    /// let builder = builder.no_key(NoKey::ByQueue);
    /// ```
    pub fn no_key(mut self, policy: NoKey) -> Self {
        self.config.no_key = Some(policy);
        self
    }

    /// Replaces a waiting message with the next message of the same key, so that a backlog of state
    /// updates costs one call per key. No message is delayed for this. Default: off.
    ///
    /// `is_state` returns whether a message is a complete state that the listener will apply.
    /// Return `false` for partial updates, and for messages that the listener ignores or cannot
    /// decode. It runs on the thread that polls the source, so it must not block or use the
    /// [`Consumer`]. A panic counts as `false`. Tombstones, redriven messages and those without a
    /// key are never states.
    ///
    /// A message is replaced only before its first call, and only if both messages are states with
    /// the same queue, key, routing key and tenant. It then counts as finished and as
    /// [`superseded`](crate::Metrics::superseded), even if the newer one is dead-lettered later.
    ///
    /// It cannot be combined with [`spill`](Self::spill) or an orderly listener.
    #[doc(alias("conflate", "coalesce", "compaction", "debounce", "latest"))]
    pub fn newest_per_key(
        mut self,
        is_state: impl Fn(&Message) -> bool + Send + Sync + 'static,
    ) -> Self {
        self.config.newest_per_key = Some(Arc::new(is_state));
        self
    }

    /// Puts at most one message of each routing key into a batch, so that the batch's messages can
    /// be applied in any order and fail independently. Default: `false`.
    pub fn batch_distinct_keys(mut self, enable: bool) -> Self {
        self.config.batch_distinct_keys = enable;
        self
    }

    /// Lets a newer message interrupt the running call of its key, at most this many times in a row,
    /// so that a busy key still finishes. It needs a [listener per key](crate::listen::per_key).
    /// Default: 0.
    ///
    /// A future is dropped, and a blocking call is [cancelled](crate::CancelReason::NewerMessage).
    /// That costs no attempt, and the next call gets the old and the new messages. A call that is
    /// full, or retries a failure, is not interrupted.
    pub fn restart_on_newer(mut self, times: u8) -> Self {
        self.config.restart_on_newer = times;
        self
    }

    /// Moves parked messages to a file in `directory` when memory runs short, up to `bytes_max`.
    /// Default: off; 1 byte to 1 PiB.
    ///
    /// The file is private, unencrypted, and gone when the process ends. A full or failing disk
    /// causes backpressure or a refetch, and a health problem. It never loses a message.
    pub fn spill(mut self, directory: impl Into<std::path::PathBuf>, bytes_max: u64) -> Self {
        self.config.spill = Some((directory.into(), bytes_max));
        self
    }

    /// Disables work stealing. Default: `false`, so idle threads run a shard's other keys during a
    /// slow call.
    ///
    /// With pinned shards, all keys of a shard wait for a slow call, and
    /// [`Context::shard`](crate::Context::shard) identifies a thread. Listeners with an instance
    /// for each shard are always pinned.
    #[doc(alias("work_stealing"))]
    pub fn pin_shards(mut self, pin: bool) -> Self {
        self.config.pin_shards = pin;
        self
    }

    /// Runs [`route_by`](Self::route_by) on a pool of this many threads, for the messages of a
    /// fetch in parallel. Order is unchanged. Default: no pool, so the source thread runs the
    /// function; 1 to 4,096.
    ///
    /// Use it if the function parses the payload, which otherwise limits throughput to what one
    /// core can parse. The function is then called concurrently and in any order.
    pub fn route_threads(mut self, threads: usize) -> Self {
        self.config.route_threads = Some(threads);
        self
    }

    /// Treats several routing keys as one key for ordering. Use it for an entity whose key has
    /// several encodings. It replaces the source's [default
    /// order](keylane_source::Source::default_order), so `order_by(0, |_, _| None)` orders by the
    /// bytes of the keys.
    ///
    /// The function gets a message and its routing key, and returns the key to order it by, or
    /// `None` for the routing key itself. Rules, reports and dead letters keep the routing key.
    /// Like [`route_by`](Self::route_by), it must be pure and must not block. A panic is a failed
    /// attempt.
    ///
    /// Commit metadata that lists keys is read only under the `version` that wrote it, and only if
    /// the listed messages still get the same results. Version 0 also reads what was written under
    /// neither this option nor a default order, so start at 1 if the function merges keys. A later
    /// call of `route_by` removes this function, and modes without routing keys ignore it.
    pub fn order_by(
        mut self,
        version: u32,
        order: impl Fn(&Message, &[u8]) -> Option<Vec<u8>> + Send + Sync + 'static,
    ) -> Self {
        self.config.order_by = Some((version, Arc::new(order)));
        self.config.former_order_by = None;
        self.config.keeps_queue_lanes = false;
        self.config.derived_routing = None;
        self
    }

    /// Applies [`order_by`](Self::order_by) only to the messages that the source's default order
    /// does not put in their queue's lane. Call it after that method. For `keylane-service`; not a
    /// stable API.
    #[doc(hidden)]
    pub fn keep_queue_lanes(mut self) -> Self {
        self.config.keeps_queue_lanes = true;
        self
    }

    /// Keeps the commit metadata of an earlier [`order_by`](Self::order_by) readable. Call it after
    /// that method. For `keylane-service`; not a stable API.
    #[doc(hidden)]
    pub fn former_order_by(
        mut self,
        version: u32,
        order: impl Fn(&Message, &[u8]) -> Option<Vec<u8>> + Send + Sync + 'static,
    ) -> Self {
        self.config.former_order_by = Some((version, Arc::new(order)));
        self
    }

    /// Customises the text of the warnings about keys. A later call of `route_by` resets the text.
    /// For `keylane-service`; not a stable API.
    #[doc(hidden)]
    pub fn key_advice(mut self, advice: Arc<dyn KeyAdvice>) -> Self {
        self.config.key_advice = Some(advice);
        self
    }

    /// Lets commit metadata list unfinished keys when finished offsets do not fit. Default: `true`,
    /// except with `route_by`.
    ///
    /// With `route_by` it needs [`route_version`](Self::route_version). A queue's next owner then
    /// reads the listed messages twice, first to check that they still have the same keys.
    pub fn metadata_by_key(mut self, enable: bool) -> Self {
        self.config.metadata_by_key = Some(enable);
        self
    }

    /// Sets the hash function that assigns routing keys to shards: a key's shard is its hash modulo
    /// the number of shards. Default: `ahash` with a random seed for each process, so that an
    /// attacker cannot choose keys that all map to one shard.
    ///
    /// Tests can use it to control which keys share a shard:
    ///
    /// ```
    /// # use keylane::{Consumer, Outcome, listen};
    /// # use keylane_testkit::script::Script;
    /// // Keys that begin with the same byte share a shard.
    /// let builder = Consumer::builder(Script::new().source())
    ///     .shards(2)
    ///     .hasher(|key| u64::from(key[0]));
    /// # drop(builder);
    /// ```
    pub fn hasher(mut self, hash: impl Fn(&[u8]) -> u64 + Send + Sync + 'static) -> Self {
        self.config.hasher = Some(Arc::new(hash));
        self
    }
}
