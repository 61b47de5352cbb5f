//! The options of a consumer, one method each.

use std::fmt;
use std::hash::{BuildHasher, RandomState};
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use keylane_source::{DeadLetterSink, Message, Source};

use crate::config::{Config, FailurePolicy, Mode, NoKey, OutOfRange, Refused, StartFrom};
use crate::consumer::Consumer;
use crate::error::Error;
use crate::listener::IntoListener;
use crate::observer::Observer;
use crate::outcome::BoxError;

mod flow;
#[cfg(feature = "serde")]
mod options;

#[cfg(feature = "serde")]
pub use options::Options;

/// The builder of a consumer that keeps order per key: see [`ConsumerBuilder`].
#[derive(Debug, Clone, Copy)]
pub enum ByKey {}

/// Sets the options of a [`Consumer`]. [`Consumer::builder`] makes one for order per key, and
/// [`Consumer::in_mode`] for any [`Mode`]: that one lacks the options that are about keys.
///
/// [`start`](Self::start) checks the options and starts the consumer. Nothing happens before that.
#[must_use]
pub struct ConsumerBuilder<S, M = ByKey> {
    source: S,
    config: Config,
    /// The option `shards` was set: the default depends on the listener.
    has_shards: bool,
    /// Overrides the async listener's own setting.
    open_max: Option<std::num::NonZeroUsize>,
    sink: Option<Box<dyn DeadLetterSink>>,
    mode: PhantomData<M>,
}

/// Options that only order per key has.
impl<S: Source + 'static> ConsumerBuilder<S> {
    /// Sets the ordering mode. [`start`](Self::start) rejects `route_by` and `no_key` in a mode
    /// without routing keys.
    #[deprecated(note = "use `Consumer::in_mode(mode, source)`")]
    pub fn mode(mut self, mode: Mode) -> Self {
        self.config.mode = mode;
        self
    }

    /// Disables work stealing. Default: `false`, so idle threads run a shard's other keys during a slow
    /// call.
    ///
    /// Pinned, all keys of a shard wait for a slow call, and
    /// [`Context::shard`](crate::Context::shard) is the number of a thread. Listeners with an
    /// instance for each shard are always pinned.
    #[doc(alias("work_stealing"))]
    pub fn pin_shards(mut self, pin: bool) -> Self {
        self.config.pin_shards = pin;
        self
    }

    /// Sets the order of messages without a key. Default: [`NoKey::OneLane`].
    pub fn no_key(mut self, policy: NoKey) -> Self {
        self.config.no_key = policy;
        self
    }

    /// Derives the routing key from a message, in place of its own key. `None` means that the
    /// message has no key.
    ///
    /// The function must return the same for the same message. The thread that polls the source
    /// runs it or [waits for it](Self::route_threads), so it must not block or use the [`Consumer`].
    ///
    /// An error or a panic is a failed attempt of the message, and so are its next attempts, until its
    /// retries are exhausted. No other message waits for it.
    #[doc(alias("ordering_key"))]
    pub fn route_by(
        mut self,
        route: impl Fn(&Message) -> Result<Option<Bytes>, BoxError> + Send + Sync + 'static,
    ) -> Self {
        self.config.route_by = Some(Arc::new(route));
        (self.config.order_by, self.config.former_order_by) = (None, None);
        self
    }

    /// Orders several routing keys as one, for an entity whose key has several encodings.
    ///
    /// The function gets a message and its routing key, and returns the key to order it by, or `None`
    /// for the routing key itself. Rules, reports and dead letters keep the routing key. Like
    /// [`route_by`](Self::route_by), it must be pure and must not block. A panic is a failed attempt.
    ///
    /// Change `version` whenever a message may get another result: commit metadata that lists keys is
    /// read only under the version that wrote it. A later call of `route_by` removes this function, and
    /// modes without routing keys ignore it.
    pub fn order_by(
        mut self,
        version: u32,
        order: impl Fn(&Message, &[u8]) -> Option<Vec<u8>> + Send + Sync + 'static,
    ) -> Self {
        self.config.order_by = Some((version, Arc::new(order)));
        self.config.former_order_by = None;
        self
    }

    /// Keeps the commit metadata of an earlier [`order_by`](Self::order_by) readable. Call it after that
    /// method. For `keylane-service`; not a stable API.
    #[doc(hidden)]
    pub fn former_order_by(
        mut self,
        version: u32,
        order: impl Fn(&Message, &[u8]) -> Option<Vec<u8>> + Send + Sync + 'static,
    ) -> Self {
        self.config.former_order_by = Some((version, Arc::new(order)));
        self
    }

    /// Runs [`route_by`](Self::route_by) on a pool of this many threads, for the messages of a fetch in
    /// parallel. Order is unchanged. Default: none, the source thread runs it; 1 to 4,096.
    ///
    /// Use it if the function parses the payload, which otherwise limits throughput to what one core
    /// can parse. The function is then called concurrently and in any order.
    pub fn route_threads(mut self, threads: usize) -> Self {
        self.config.route_threads = Some(threads);
        self
    }

    /// Declares the version of [`route_by`](Self::route_by), which is stored with each commit. Change it
    /// whenever a message may get another routing key. Default: none, which is stored as 0.
    ///
    /// After a change, everything from the committed offset on is redelivered,
    /// so that the new keys see their messages in order.
    pub fn route_version(mut self, version: u32) -> Self {
        self.config.route_version = Some(version);
        self
    }

    /// Lets commit metadata list unfinished keys when finished offsets do not fit. Default: `true`,
    /// except with `route_by` or a source that stores outputs.
    ///
    /// With `route_by` it needs [`route_version`](Self::route_version), and an undeclared change of
    /// routing can lose messages. With outputs, every member of the group must be able to read this
    /// form, or outputs are duplicated.
    pub fn metadata_by_key(mut self, enable: bool) -> Self {
        self.config.metadata_by_key = Some(enable);
        self
    }

    /// Moves parked messages to a file in `directory` when memory runs short, up to `bytes_max`.
    /// Default: off; 1 byte to 1 PiB.
    ///
    /// The file is private, unencrypted, and gone when the process ends. A full or failing disk causes
    /// backpressure or a refetch, and a health problem. It never loses a message.
    pub fn spill(mut self, directory: impl Into<std::path::PathBuf>, bytes_max: u64) -> Self {
        self.config.spill = Some((directory.into(), bytes_max));
        self
    }

    /// Puts at most one message of each routing key into a batch, so that its messages can be applied in
    /// any order and fail independently. Default: `false`.
    pub fn batch_distinct_keys(mut self, enable: bool) -> Self {
        self.config.batch_distinct_keys = enable;
        self
    }

    /// Replaces a waiting message by the next one of its key, so that a backlog of states costs one
    /// call per key. No message is delayed for this. Default: off.
    ///
    /// `is_state` returns whether a message is a complete state that the listener will apply. Return
    /// `false` for partial updates, and for messages that the listener ignores or cannot decode. It
    /// runs on the thread that polls the source, so it must not block or use the [`Consumer`]. A panic
    /// counts as `false`. Tombstones, redriven messages and those without a key are never states.
    ///
    /// A message is replaced only before its first call, and only if both messages are states with the
    /// same queue, key, routing key and tenant. It then counts as finished and as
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

    /// Sets the hash that decides the shard of a routing key: its result modulo the number of shards.
    /// Default: `ahash` with a random seed for each process, so that an outsider cannot choose keys
    /// that all meet in one shard.
    ///
    /// A test sets it to decide which keys share a shard:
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

/// Options of every mode.
impl<S: Source + 'static, M> ConsumerBuilder<S, M> {
    pub(crate) fn new(source: S, mode: Mode) -> Self {
        // Instances that fail together are not to come back together.
        let seed = RandomState::new().hash_one("jitter");
        let config = Config { mode, seed, ..Config::default() };
        Self { source, config, has_shards: false, open_max: None, sink: None, mode: PhantomData }
    }

    /// Sets the number of shards. Each has a thread, so this is the concurrency of a blocking listener.
    /// Default: 16, or the number of cores for async listeners; 1 to 4,096.
    ///
    /// Use many more than cores for an I/O-bound listener, and about as many for a CPU-bound one.
    #[doc(alias("concurrency", "threads", "workers"))]
    pub fn shards(mut self, shards: usize) -> Self {
        self.config.set_shards(shards);
        self.has_shards = true;
        self
    }

    /// Sets how many messages may wait in the channel of one shard. Default: 1,024; 1 to 1,048,576,
    /// and at most 16,777,216 for all shards together.
    ///
    /// Messages that do not fit wait in front of the channel, so this does not bound memory. The
    /// channel's own memory, about 120 bytes per message, is taken at the start. No effect in
    /// queue-locked mode, which has no channels.
    pub fn channel_capacity(mut self, messages: usize) -> Self {
        self.config.channel_capacity = messages;
        self
    }

    /// Sets how many messages one listener call gets at most. Default: 32; 1 to 65,536.
    ///
    /// A call gets what is there and does not wait for more; see [`linger`](Self::linger). For
    /// listeners of single messages it says how many a thread takes at a time.
    #[doc(alias("batch_size"))]
    pub fn batch_max(mut self, messages: usize) -> Self {
        self.config.batch_max = messages;
        self
    }

    /// Sets how long a batch that is not full waits for more messages. Default: not at all; at most
    /// 1 h.
    ///
    /// A batch stops waiting when backpressure lets no further message arrive.
    ///
    /// This adds latency to every partial batch. Without it, an async batch still waits up to 20 ms
    /// while about 128 others are running, because further small ones would only queue downstream.
    pub fn linger(mut self, linger: Duration) -> Self {
        self.config.linger = linger;
        self
    }

    /// Sets the most messages per fetch of a queue. Default: 512; 1 to 1,048,576.
    pub fn fetch_max(mut self, messages: usize) -> Self {
        self.config.fetch_max = messages;
        self
    }

    /// Sets the most bytes per fetch of a queue. Default: 4 MiB; 1 byte to 1 TiB.
    pub fn fetch_bytes_max(mut self, bytes: usize) -> Self {
        self.config.fetch_bytes_max = bytes;
        self
    }

    /// Sets how many fetched messages may be unfinished before backpressure pauses queues; 1 to 100
    /// million. The default follows the throughput: about two seconds of work, and more if workers would
    /// be idle, up to 10,000 or 64 per shard. Tenants, `newest_per_key` and the other modes always use
    /// that maximum.
    ///
    /// Half of it is reserved for the assigned queues in equal parts, at least one message each.
    /// The other half is shared. So stuck queues cannot starve the others.
    ///
    /// The default does not count messages that are parked behind their own key. An explicit limit, here
    /// or per queue, counts them unless [`spill`](ConsumerBuilder::spill) is set: one key can fill it.
    #[doc(alias("backpressure"))]
    pub fn in_flight_max(mut self, messages: usize) -> Self {
        (self.config.in_flight_max, self.config.in_flight_is_explicit) = (messages, true);
        self.config.has_in_flight_max = true;
        self
    }

    /// Sets how many bytes of key, payload and headers may be in flight in all queues together.
    /// Default: 64 MiB; 1 byte to 1 TiB. Choose it larger than any message.
    ///
    /// It is divided as [`in_flight_max`](Self::in_flight_max) is. A message larger than its
    /// queue's part is admitted once nothing else of that queue is in flight. One that is larger
    /// than the whole budget is admitted alone, and the traffic of other queues can keep it
    /// waiting. The event [`Held`](crate::Event::Held) names it.
    pub fn in_flight_bytes_max(mut self, bytes: usize) -> Self {
        self.config.in_flight_bytes_max = bytes;
        self
    }

    /// Sets how many messages of one queue may be in flight. Default: no limit of its own; 1 to
    /// [`in_flight_max`](Self::in_flight_max).
    pub fn queue_in_flight_max(mut self, messages: usize) -> Self {
        self.config.queue_in_flight_max = Some(messages);
        self.config.in_flight_is_explicit = true;
        self
    }

    /// Sets how many messages of a queue may be fetched behind its first unfinished one, whether they
    /// are finished or not. Default: 100,000; 1 to 2^32.
    ///
    /// A restart redelivers at most this many finished messages of a queue. The default does not count
    /// those that commit metadata covers, up to 10 million.
    pub fn span_max(mut self, messages: u64) -> Self {
        (self.config.span_max, self.config.span_is_explicit) = (messages, true);
        self
    }

    /// Sets how often Keylane commits what has changed. Default: 1 s; 1 ms to 1 h.
    pub fn commit_interval(mut self, interval: Duration) -> Self {
        self.config.commit_interval = interval;
        self
    }

    /// Commits a queue as soon as this many of its messages have been finished since the last
    /// commit. Default: off; at least 1.
    pub fn commit_count(mut self, messages: u64) -> Self {
        self.config.commit_count = Some(messages);
        self
    }

    /// Sets the start position in a topic that the group has never read. Default:
    /// [`StartFrom::Earliest`], or `auto.offset.reset` of a Kafka properties file.
    ///
    /// Queues that are added later are read from their first message.
    #[doc(alias("auto_offset_reset"))]
    pub fn start_from(mut self, start: StartFrom) -> Self {
        self.config.start_from = Some(start);
        self
    }

    /// Stops once every assigned queue is finished up to the end that it had at its assignment; use
    /// [`Consumer::wait`] for the result. Default: `false`.
    ///
    /// `Ok` means that every message acknowledged before the start is finished, in the queues that
    /// are this member's to read; later messages may be handled too. A member without queues waits
    /// 30 s for some, and longer while a killed member's session may still hold them.
    ///
    /// The result is an error if a queue has failed, if no topic matches the subscription, or if only
    /// failing messages have kept the circuit breaker open for `stall_after`. An orderly listener
    /// without auto-commit has to commit its last messages, or the consumer keeps waiting:
    /// [`Consumer::holding`] lists them.
    #[doc(alias("backfill", "eof"))]
    pub fn stop_at_end(mut self, enable: bool) -> Self {
        self.config.stop_at_end = enable;
        self
    }

    /// Marks the messages that concern every key of their queue, such as a `TRUNCATE` in a change
    /// stream. A barrier starts after everything before it in its queue is finished, and nothing after
    /// it starts until it is finished. Other queues continue. Default: none.
    ///
    /// The function runs on the thread that polls the source, so it must not block or use the
    /// [`Consumer`]. If it panics, the message counts as a barrier.
    ///
    /// Do not use it with an orderly listener without auto-commit: a barrier waits indefinitely for
    /// messages that are not committed.
    pub fn barrier(
        mut self,
        is_barrier: impl Fn(&Message) -> bool + Send + Sync + 'static,
    ) -> Self {
        self.config.barrier = Some(Arc::new(is_barrier));
        self
    }

    /// Sets a function that tells whether the listener could decode a message. Default: none.
    ///
    /// After a change of format, [malformed](crate::Outcome::Malformed) messages wait for a later one
    /// that succeeds. If they block every key, none can. With this function, a later message that it
    /// accepts is enough, so the consumer recovers by itself when the producer is rolled back.
    ///
    /// It is called only while such messages wait, about once a second for a queue's newest message. It
    /// runs on the thread that polls the source, so it must not block or use the [`Consumer`]. A panic
    /// counts as `false`.
    pub fn decodable(
        mut self,
        is_decodable: impl Fn(&Message) -> bool + Send + Sync + 'static,
    ) -> Self {
        self.config.decodable = Some(Arc::new(is_decodable));
        self
    }

    /// Sets where to continue if the broker no longer has the next message. Default:
    /// [`OutOfRange::Earliest`]. Unless this is set, RocketMQ may resume at the end after an offset
    /// past it.
    pub fn out_of_range(mut self, policy: OutOfRange) -> Self {
        self.config.out_of_range = policy;
        self.config.out_of_range_is_explicit = true;
        self
    }

    /// Sets the retry policy. Default: retry indefinitely.
    pub fn failure(mut self, policy: FailurePolicy) -> Self {
        self.config.failure = policy;
        self
    }

    /// Survives a message that kills the process, by an abort, a stack overflow or exhausting memory.
    /// Default: off.
    ///
    /// After two crashes in a row, calls are recorded before they start, and then run one at a time.
    /// The fifth start names the message. The sixth dead-letters or skips it, or stops, as
    /// [`FailurePolicy::then`] says; without a sink, its key is held. Until a crash, this costs one
    /// commit before a queue's first call.
    #[doc(alias("poison", "crash_loop"))]
    pub fn isolate_crashes(mut self, settings: crate::CrashIsolation) -> Self {
        self.config.isolate_crashes = Some(settings);
        self
    }

    /// Sets the dead-letter sink, which gets its own thread. Default: none.
    #[doc(alias("dlq"))]
    pub fn dead_letters(mut self, sink: impl DeadLetterSink + 'static) -> Self {
        self.sink = Some(Box::new(sink));
        self
    }

    /// Sets what happens if the sink permanently rejects a dead letter, for its size for example.
    /// Default: [`Refused::Hold`].
    ///
    /// Transient sink errors are always retried.
    pub fn refused_letters(mut self, policy: Refused) -> Self {
        self.config.refused = policy;
        self
    }

    /// Limits how long a rebalance waits for a revoked queue's levelling, running calls and
    /// [`on_revoked`](crate::Listener::on_revoked) hooks; 1 ms to 1 h.
    ///
    /// By default it waits as long as the group allows, or about 70 s if the group has no limit. It
    /// then waits no longer than [`call_timeout`](Self::call_timeout) for running calls, and half a
    /// second for a call that has already [stalled](Self::stall_after).
    ///
    /// It is also the grace period of calls when their queue is paused, repositioned or lost. The
    /// default for those is 10 s.
    #[doc(alias("rebalance"))]
    pub fn revoke_timeout(mut self, timeout: Duration) -> Self {
        (self.config.revoke_timeout, self.config.revoke_is_explicit) = (timeout, true);
        self
    }

    /// Sets the timeout of a shutdown caused by a listener, a [`Stopper`], a fatal source error or a
    /// drop. Default: 25 s, within a container's usual 30 s grace period; 1 ms to 1 h.
    ///
    /// [`Stopper`]: crate::Stopper
    pub fn stop_timeout(mut self, timeout: Duration) -> Self {
        self.config.stop_timeout = timeout;
        self
    }

    /// Sets when Keylane reports a listener call or a ticket as stalled, and a queue that waits for
    /// its lock or its committed offset. Default: 60 s; 1 ms to 24 h. Nothing is interrupted.
    pub fn stall_after(mut self, after: Duration) -> Self {
        self.config.stall_after = after;
        self
    }

    /// Uses the source's locks on queues, where it has them (RocketMQ). Default: `true`.
    ///
    /// Without them, two members may both deliver a queue while it changes its owner.
    pub fn queue_locks(mut self, use_them: bool) -> Self {
        self.config.queue_locks = use_them;
        self
    }

    /// Leaves keys out of logs, events, reports and health. Default: `false`. Payloads never appear
    /// there.
    pub fn hide_keys(mut self, hide: bool) -> Self {
        self.config.hide_keys = hide;
        self
    }

    /// Sets the first part of the threads' names. Default: `"keylane"`, as in `keylane-source` and
    /// `keylane-shard-3`.
    pub fn thread_name(mut self, name: impl Into<String>) -> Self {
        self.config.thread_name = name.into();
        self
    }

    /// Sets the stack of each thread that calls the listener, in bytes. Default: 2 MiB; 16 KiB to 1
    /// GiB.
    pub fn stack_size(mut self, bytes: usize) -> Self {
        self.config.stack_size = bytes;
        self
    }

    /// Sets an observer, which receives every event.
    pub fn observer(mut self, observer: impl Observer + 'static) -> Self {
        self.config.observer = Some(Arc::new(observer));
        self
    }

    /// Checks the options, as [`start`](Self::start) does, and starts nothing.
    ///
    /// # Errors
    ///
    /// [`Error::is_config`]; it names the option, its value and what is allowed.
    pub fn check(&self) -> Result<(), Error> {
        self.config.check(self.sink.is_some(), false)
    }

    /// Validates the options and starts consuming.
    ///
    /// The functions of [`listen`](crate::listen) make a listener from your closure or type.
    ///
    /// # Errors
    ///
    /// [`Error::is_config`] if the options cannot work: nothing was started. Otherwise, a thread
    /// could not be created, and those already started were shut down.
    pub fn start(mut self, listener: impl IntoListener) -> Result<Consumer, Error> {
        let factory = listener.into_factory()?;
        if let Some(open_max) = self.open_max {
            let value = format!("{open_max} with a blocking listener");
            let error = || Error::config("open_max", value, "an async listener");
            factory.permits.as_ref().ok_or_else(error)?.set_limit(open_max.get());
        }
        if factory.futures.is_some() && !self.has_shards {
            // Their threads only begin futures.
            self.config.shards = std::thread::available_parallelism().map_or(1, usize::from);
        }
        self.config.check(self.sink.is_some(), factory.one_lane)?;
        if let Some(limit) = self.config.flow.concurrency_limit {
            factory.ceiling(&self.config).check(limit)?;
        }
        if cfg!(panic = "abort") {
            log::warn!(
                "the profile says panic = \"abort\": a panicking listener ends the process, and is \
                 not a failed attempt"
            );
        }
        let factory = factory.with_tracer(self.source.tracer());
        Consumer::start(Box::new(self.source), self.config, self.sink, factory)
    }
}

impl<S, M> fmt::Debug for ConsumerBuilder<S, M> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConsumerBuilder")
            .field("mode", &self.config.mode)
            .field("shards", &self.config.shards)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use keylane_testkit::script::Script;

    use super::*;

    #[test]
    fn each_consumer_has_a_jitter_of_its_own() {
        let seed = || Consumer::builder(Script::new().source()).config.seed;
        assert_ne!(seed(), seed());
    }
}
