//! The builder's most common options, and `start`.

use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::time::Duration;

use keylane_source::{DeadLetterSink, Message, Source};

use super::ConsumerBuilder;
use crate::config::{Config, FailurePolicy, Mode, Refused, StartFrom};
use crate::consumer::Consumer;
use crate::error::Error;
use crate::listener::IntoListener;
use crate::observer::Observer;

/// # Starting and stopping
impl ConsumerBuilder {
    pub(crate) fn new(source: Box<dyn Source>, mode: Mode) -> Self {
        // A random seed for jitter, so that consumers that fail together do not retry together.
        let seed = RandomState::new().hash_one("jitter");
        let config = Config { mode, seed, ..Config::default() };
        Self {
            source,
            config,
            sizes: super::Sizes::default(),
            open_max: None,
            #[cfg(feature = "signals")]
            stops_on_signal: false,
            sink: None,
            protections: super::Protections::default(),
        }
    }

    /// Sets the number of shards. Each has a thread, so this is the concurrency of a blocking
    /// listener. Default: 16, or the number of cores for async listeners; 1 to 4,096.
    ///
    /// For an I/O-bound listener, use many more shards than cores. For a CPU-bound listener, use
    /// about one shard per core.
    ///
    /// ```
    /// # use keylane::*;
    /// # let builder = Consumer::builder(keylane_testkit::script::Script::new().source());
    /// let builder = builder.shards(64); // As many as the database has connections.
    /// ```
    #[doc(alias("concurrency", "threads", "workers"))]
    pub fn shards(mut self, shards: usize) -> Self {
        self.sizes.shards = Some(shards);
        self
    }

    /// Validates the options and starts consuming.
    ///
    /// The functions in [`listen`](crate::listen) create a listener from your closure or type.
    ///
    /// ```
    /// # use keylane::*;
    /// # let builder = Consumer::builder(keylane_testkit::script::Script::new().source());
    /// fn print(message: &Message) -> anyhow::Result<()> {
    ///     println!("{message:?}");
    ///     Ok(())
    /// }
    ///
    /// let consumer = builder.start(listen::handler(print))?;
    /// # Ok::<(), Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// [`Error::is_config`] if the options are invalid, in which case nothing was started. Any
    /// other error means that a thread could not be created; those already started were shut down.
    pub fn start(mut self, listener: impl IntoListener) -> Result<Consumer, Error> {
        let mut factory = listener.into_factory()?;
        if let Some(open_max) = self.open_max {
            let value = format!("{open_max} with a blocking listener");
            let error = || Error::config("open_max", value, "an async listener");
            *factory.open_max.as_mut().ok_or_else(error)? = open_max.get();
        }
        self.sizes.resolve(&mut self.config, Some(&factory));
        self.config.derive_fetch_growth(factory.ceiling(&self.config).calls);
        // An orderly listener may commit only in a later call, for which a barrier would wait forever.
        if !factory.is_orderly() {
            self = self.order_tombstones();
        }
        self.config.is_per_key = factory.is_per_key;
        self.protections.apply(&mut self.config, self.sink.is_some());
        self.config.check(self.sink.is_some(), factory.is_orderly())?;
        self.config.check_key_calls(self.source.transactions().is_some())?;
        if factory.is_thread_bound {
            self.config.check_own_threads()?;
        }
        if let Some(limit) = self.config.flow.concurrency_limit {
            factory.ceiling(&self.config).check(limit)?;
        }
        if cfg!(panic = "abort") {
            log::warn!(
                "the profile says panic = \"abort\": a panicking listener ends the process, and is \
                 not a failed attempt"
            );
        }
        self.prepare_source();
        self.config.adopt_default_order(&mut self.source);
        let factory = factory.with_tracer(self.source.tracer());
        let start = || Consumer::start(self.source, self.config, self.sink, factory);
        #[cfg(feature = "signals")]
        if self.stops_on_signal {
            return crate::signals::start_with_handlers(start);
        }
        start()
    }

    fn prepare_source(&mut self) {
        let mut preparation = keylane_source::Preparation::default();
        preparation.start = self.config.start_from.map(Into::into);
        let letters = self.sink.as_ref().and_then(|sink| sink.topic());
        preparation.own_topics.extend(letters.map(str::to_owned));
        let (sender, receiver) = crossbeam_channel::unbounded();
        preparation.problems =
            keylane_source::ProblemReporter::new(move |problem| drop(sender.send(problem)));
        self.config.source_problems = Some(receiver);
        self.source.prepare(&preparation);
    }

    /// Sets the start position in a topic that the group has never read. Default:
    /// [`StartFrom::Earliest`], or `auto.offset.reset` of a Kafka properties file.
    ///
    /// Queues that are added later are read from their first message. With [`StartFrom::Latest`],
    /// [`start`](Self::start) waits up to 5 s for the broker to report where the queues end.
    ///
    /// ```
    /// # use keylane::*;
    /// # let builder = Consumer::builder(keylane_testkit::script::Script::new().source());
    /// let builder = builder.start_from(StartFrom::Latest);
    /// ```
    #[doc(alias("auto_offset_reset"))]
    pub fn start_from(mut self, start: StartFrom) -> Self {
        self.config.start_from = Some(start);
        self
    }

    /// Stops the consumer once every assigned queue is finished up to its end offset. Each queue's
    /// end offset is fixed when the queue is assigned. Use [`Consumer::wait`] for the result.
    /// Default: `false`.
    ///
    /// `Ok` means that, in the queues that this member is responsible for, every message
    /// acknowledged before the start is finished. Later messages may be handled too. A member
    /// without queues waits 30 s for an assignment, and longer while a killed member's session may
    /// still hold the queues.
    ///
    /// Any earlier stop, such as on a signal, is an [error](Error::is_interrupted). The result is
    /// also an error if a queue has failed, if no topic matches the subscription, or if
    /// for `stall_after` only messages are left that keep the circuit breaker open, or that are invalid
    /// and exceed the dead-letter budget. An orderly
    /// listener without auto-commit has to commit its last messages, or the consumer keeps waiting:
    /// [`Consumer::holding`] lists them.
    ///
    /// ```
    /// # use keylane::*;
    /// # let builder = Consumer::builder(keylane_testkit::script::Script::new().source());
    /// # fn backfill(builder: ConsumerBuilder) -> Result<(), Error> {
    /// let report = builder.stop_at_end(true).start(listen::handler(|_| Outcome::Done))?.wait()?;
    /// # Ok(())
    /// # }
    /// ```
    #[doc(alias("backfill", "eof"))]
    pub fn stop_at_end(mut self, enable: bool) -> Self {
        self.config.stop_at_end = enable;
        self
    }

    /// Stops the consumer gracefully on SIGTERM or Ctrl-C, as [`Stopper::interrupt`] does. Needs the
    /// feature `signals`. Default: `false`.
    ///
    /// Once no such consumer runs any more, these signals end the process again. A program that
    /// handles them itself calls `interrupt` from its own handler instead.
    ///
    /// [`Stopper::interrupt`]: crate::Stopper::interrupt
    #[cfg(feature = "signals")]
    #[doc(alias("sigterm", "ctrl_c", "graceful_shutdown", "handle_signals"))]
    pub fn stop_on_signal(mut self, enable: bool) -> Self {
        self.stops_on_signal = enable;
        self
    }

    /// Sets the timeout of a shutdown caused by a listener, a [`Stopper`], a fatal source error or
    /// a drop. Default: 25 s, within a container's usual 30 s grace period; 1 ms to 1 h.
    ///
    /// [`Stopper`]: crate::Stopper
    ///
    /// ```
    /// # use keylane::*;
    /// # let builder = Consumer::builder(keylane_testkit::script::Script::new().source());
    /// # use std::time::Duration;
    /// let builder = builder.stop_timeout(Duration::from_secs(55)); // For a grace period of 60 s.
    /// ```
    pub fn stop_timeout(mut self, timeout: Duration) -> Self {
        self.config.stop_timeout = timeout;
        self
    }

    /// Validates the options as [`start`](Self::start) does, without starting the consumer.
    ///
    /// # Errors
    ///
    /// [`Error::is_config`] if an option is invalid. The error names the option, its value and the
    /// allowed values.
    pub fn check(&self) -> Result<(), Error> {
        let mut config = self.config.clone();
        self.sizes.resolve(&mut config, None);
        self.protections.apply(&mut config, self.sink.is_some());
        config.check(self.sink.is_some(), false)
    }
}

/// # Failures
impl ConsumerBuilder {
    /// Sets the retry policy. Default: retry indefinitely.
    ///
    /// A policy that dead-letters or skips messages enables the
    /// [circuit breaker](Self::circuit_breaker) and the [budget](Self::dead_letter_budget), which
    /// keep an outage from exhausting the retries of healthy messages.
    ///
    /// ```
    /// # use keylane::*;
    /// # use std::time::Duration;
    /// # fn configure(
    /// #     builder: ConsumerBuilder,
    /// #     sink: impl DeadLetterSink + 'static,
    /// # ) {
    /// let builder = builder
    ///     .failure(FailurePolicy::default().give_up_after(Duration::from_secs(600)))
    ///     .dead_letters(sink);
    /// # }
    /// ```
    #[doc(alias("max_retries", "max_attempts", "retries", "retry"))]
    pub fn failure(mut self, policy: FailurePolicy) -> Self {
        self.config.failure = policy;
        self
    }

    /// Sets the dead-letter sink, which gets its own thread, and enables the
    /// [budget](Self::dead_letter_budget). Default: none.
    ///
    /// ```
    /// # use keylane::*;
    /// # let builder = Consumer::builder(keylane_testkit::script::Script::new().source());
    /// # use std::time::Duration;
    /// # let sink = keylane_testkit::dead_letters::MemoryDeadLetters::new();
    /// let builder = builder
    ///     .dead_letters(sink)
    ///     .failure(FailurePolicy::default().give_up_after(Duration::from_secs(600)));
    /// # builder.check().unwrap();
    /// ```
    #[doc(alias("dlq", "dead_letter_topic"))]
    pub fn dead_letters(mut self, sink: impl DeadLetterSink + 'static) -> Self {
        self.sink = Some(Box::new(sink));
        self
    }

    /// Sets what happens if the sink permanently rejects a dead letter, for example because it is
    /// too large. Default: [`Refused::Hold`].
    ///
    /// Transient sink errors are always retried.
    pub fn refused_letters(mut self, policy: Refused) -> Self {
        self.config.refused = policy;
        self
    }

    /// Enables crash isolation, which lets the consumer get past a message that kills the process
    /// by an abort, a stack overflow or running out of memory. Default: off.
    ///
    /// After two crashes in a row, the consumer records each call before it starts. After further
    /// crashes, it runs calls one at a time. At the fifth start of the process, it reports the
    /// message that causes the crashes. At the sixth, it dead-letters the message, skips it or
    /// stops, according to [`FailurePolicy::then`]; without a sink, its key is held. Until the
    /// first crash, the only cost is one commit before a queue's first call.
    #[doc(alias("poison", "crash_loop"))]
    pub fn isolate_crashes(mut self, settings: crate::CrashIsolation) -> Self {
        self.config.isolate_crashes = Some(settings);
        self
    }

    /// Sets a function that returns whether the listener could decode a message. Default: none.
    ///
    /// After a change of format, [malformed](crate::Outcome::Malformed) messages wait until other
    /// messages succeed, which cannot happen if they block every key. With this function, no
    /// success is needed: once the function accepts a later message, the earlier messages that it
    /// rejects are dead-lettered. So the consumer recovers by itself when the producer is rolled
    /// back.
    ///
    /// The function is called only while such messages wait. It is called about once a second for a
    /// queue's newest message. If it accepts that message, it is also called for the waiting
    /// messages. It runs on the thread that polls the source and under a shard's lock, so it must
    /// not block or use the [`Consumer`]. A panic counts as `false`.
    pub fn decodable(
        mut self,
        is_decodable: impl Fn(&Message) -> bool + Send + Sync + 'static,
    ) -> Self {
        self.config.decodable = Some(Arc::new(is_decodable));
        self
    }
}

/// # Batches
impl ConsumerBuilder {
    /// Sets the maximum number of messages per listener call. Default: 32, but 1 for an
    /// [orderly listener](crate::listen::orderly), as in RocketMQ's Java client; 1 to 65,536.
    ///
    /// A call gets the available messages and does not wait for more; see [`linger`](Self::linger).
    /// For a single-message listener, this limits how many messages a thread takes at a time.
    ///
    /// Each shard fills its own batch, so few [`shards`](Self::shards) make large batches.
    ///
    /// ```
    /// # use keylane::*;
    /// # let builder = Consumer::builder(keylane_testkit::script::Script::new().source());
    /// # use std::time::Duration;
    /// let builder = builder.shards(4).batch_max(500).linger(Duration::from_millis(20));
    /// ```
    #[doc(alias("batch_size"))]
    pub fn batch_max(mut self, messages: usize) -> Self {
        self.sizes.batch_max = Some(messages);
        self
    }

    /// Sets how long a partial batch waits for more messages. Default: zero; at most 1 h.
    ///
    /// A batch stops waiting when backpressure prevents further messages from arriving.
    ///
    /// Lingering adds latency to every partial batch. Even without lingering, an async batch waits
    /// up to 20 ms while about 128 others are running, because further small batches would only
    /// queue downstream.
    pub fn linger(mut self, linger: Duration) -> Self {
        self.config.linger = linger;
        self
    }
}

/// # Observability
impl ConsumerBuilder {
    /// Sets an observer, which receives every event.
    ///
    /// ```
    /// # use keylane::*;
    /// # let builder = Consumer::builder(keylane_testkit::script::Script::new().source());
    /// let builder = builder.observer(|event: &Event| {
    ///     if let Event::DeadLettered { key, reason, .. } = event {
    ///         eprintln!("{key}: {reason:?}");
    ///     }
    /// });
    /// ```
    pub fn observer(mut self, observer: impl Observer + 'static) -> Self {
        self.config.observer = Some(Arc::new(observer));
        self
    }

    /// Includes keys and the names of tenants in log lines. Default: `false`, because keys are
    /// often personal data. [`hide_keys`](Self::hide_keys) takes precedence.
    pub fn log_keys(mut self, enable: bool) -> Self {
        self.config.log_keys = enable;
        self
    }

    /// Also leaves keys out of events, reports and health. Default: `false`. Payloads never appear
    /// there.
    pub fn hide_keys(mut self, hide: bool) -> Self {
        self.config.hide_keys = hide;
        self
    }

    /// Sets the time after which a listener call or a ticket is reported as stalled. It also
    /// applies to a queue that waits for its lock or its committed offset. Default: 60 s; 1 ms to
    /// 24 h. Nothing is interrupted.
    pub fn stall_after(mut self, after: Duration) -> Self {
        self.config.stall_after = after;
        self
    }
}
