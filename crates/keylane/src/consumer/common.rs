//! The most common methods of `Consumer`: start, stop, health, metrics and pause.

use std::sync::Arc;
use std::time::Duration;

use keylane_source::{DeadLetterSink, Source};
#[cfg(feature = "tokio")]
use parking_lot::Mutex;

use super::{Consumer, Stopper};
use crate::builder::ConsumerBuilder;
use crate::config::{Config, Mode};
use crate::error::Error;
use crate::health::Health;
use crate::listener::Factory;
use crate::metrics::Metrics;
use crate::pipeline::{Threads, is_waited_for_by};
use crate::report::{Holding, StopReport};

/// How long `health` waits for the lock of the source loop.
const LOCK_TIMEOUT: Duration = Duration::from_secs(1);
/// A source thread that holds that lock and is this late counts as blocked. Under a limit of a
/// tenth of a core, a healthy one can be several seconds late.
const BLOCKED_AFTER: Duration = Duration::from_secs(10);

/// # Starting
impl Consumer {
    /// Returns a builder for a consumer with per-key ordering.
    ///
    /// ```
    /// use keylane::{listen, Consumer, Outcome};
    /// use keylane_testkit::script::Script;
    /// # use keylane_source::{Committed, QueueId};
    /// # use std::time::Duration;
    ///
    /// # let script = Script::new();
    /// # let source = script.source();
    /// let consumer = Consumer::builder(source)
    ///     .shards(8)
    ///     .start(listen::handler(|message| {
    ///         println!("{message:?}");
    ///         Outcome::Done
    ///     }))?;
    /// // …
    /// consumer.stop_gracefully(Duration::from_secs(10))?;
    /// # Ok::<(), keylane::Error>(())
    /// ```
    pub fn builder(source: impl Source + 'static) -> ConsumerBuilder {
        Self::in_mode(Mode::default(), source)
    }

    /// Returns a builder for any ordering mode:
    ///
    /// ```
    /// # use keylane::{Consumer, Mode};
    /// # use keylane_testkit::script::Script;
    /// # let source = Script::new().source();
    /// let builder = Consumer::in_mode(Mode::QueueLocked, source).shards(4);
    /// # drop(builder);
    /// ```
    pub fn in_mode(mode: Mode, source: impl Source + 'static) -> ConsumerBuilder {
        ConsumerBuilder::new(Box::new(source), mode)
    }

    pub(crate) fn start(
        source: Box<dyn Source>,
        config: Config,
        sink: Option<Box<dyn DeadLetterSink>>,
        factory: Factory,
    ) -> Result<Self, Error> {
        let stall_after = config.stall_after;
        let threads = Arc::new(Threads::start(source, config, sink, &factory)?);
        Ok(Self {
            threads,
            stall_after,
            is_async: factory.futures.is_some(),
            #[cfg(feature = "tokio")]
            futures: factory.futures.as_ref().map(Arc::downgrade),
            #[cfg(feature = "tokio")]
            ended: Mutex::default(),
        })
    }
}

/// # Waiting and stopping
impl Consumer {
    /// Waits until the consumer has stopped: at the request of a [`Stopper`] or a listener, through
    /// `stop_at_end`, or after a fatal source error.
    ///
    /// ```
    /// # use keylane::*;
    /// # let source = keylane_testkit::script::Script::new().source();
    /// # let consumer = Consumer::builder(source).start(listen::handler(|_| Outcome::Done))?;
    /// let stopper = consumer.stopper();
    /// std::thread::spawn(move || stopper.stop_gracefully());
    /// println!("{}", consumer.wait()?);
    /// # Ok::<(), Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Same as [`stop`](Self::stop). In addition, [`Error::is_source`] if the source failed, and
    /// [`Error::is_stopped_by_listener`] if a listener returned
    /// [`Outcome::Stop`](crate::Outcome::Stop).
    ///
    /// [`Error::is_deadline`] when the source thread has been blocked for five minutes, or for
    /// twice `stall_after` if that is longer. Exit then, so that a supervisor restarts the process.
    /// A blocked thread is logged after `stall_after`, and time in which the process was frozen
    /// does not count.
    pub fn wait(&self) -> Result<StopReport, Error> {
        self.may_block()?;
        self.threads.wait()
    }

    /// Returns a handle that can request a stop, from a signal handler's thread for example.
    pub fn stopper(&self) -> Stopper {
        Stopper(Arc::clone(&self.threads.shared))
    }

    /// Stops so that a restart repeats no finished message. Use it for a deploy.
    ///
    /// Keys progress at different speeds, so finished messages lie above a queue's first unfinished
    /// one. If the source cannot store their offsets, this first *levels* each queue: it finishes
    /// the messages that precede the newest started message, and starts no later message. Then it
    /// continues as [`stop`](Self::stop) does, within the same `deadline`.
    ///
    /// Levelling cancels no call. It ends early at a failing, paused, postponed or stalled key,
    /// once it cannot finish within the deadline, or when `stop` is called.
    /// With tenants, it finishes the oldest messages if there is no time for all.
    /// [`StopReport::redelivered`] counts the finished messages that a restart then repeats.
    ///
    /// ```
    /// # use keylane::*;
    /// # let source = keylane_testkit::script::Script::new().source();
    /// # let consumer = Consumer::builder(source).start(listen::handler(|_| Outcome::Done))?;
    /// # use std::time::Duration;
    /// let report = consumer.stop_gracefully(Duration::from_secs(25))?;
    /// assert_eq!(report.redelivered, 0);
    /// # Ok::<(), Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Same as [`stop`](Self::stop).
    #[doc(alias("graceful_shutdown"))]
    pub fn stop_gracefully(&self, deadline: Duration) -> Result<StopReport, Error> {
        self.threads.shared.request_graceful_stop("stop_gracefully was called", deadline);
        self.wait_for_end(deadline)
    }

    /// Stops the consumer: starts no further calls, waits for running ones, commits, and closes the
    /// source. Undelivered messages are fetched again after a restart. Finished messages are
    /// fetched again too if the source cannot store their offsets.
    /// [`stop_gracefully`](Self::stop_gracefully) avoids that.
    ///
    /// It also waits for open tickets and pending dead letters. It always returns within `deadline`
    /// plus half a second, so choose a deadline below your platform's grace period (Kubernetes: 30
    /// s by default). While commits are slow, it abandons running calls up to a fifth of `deadline`
    /// early, to have time to leave the group.
    ///
    /// All threads have exited by then, except one that is stuck in a listener, the source or the
    /// sink. In queue-locked mode, a stuck call keeps the whole pool alive. The Kafka client's
    /// threads can outlive the stop while a broker is unavailable.
    ///
    /// It may be called repeatedly or concurrently: the earliest deadline applies, and all calls
    /// get the same result. Inside a listener of this consumer, it only requests the stop and
    /// returns [`Error::is_inside_listener`]. The same applies to an async listener's
    /// single-threaded tokio runtime: await `shut_down` there.
    ///
    /// # Errors
    ///
    /// [`Error::is_deadline`] if calls or `on_stop` were still running at the deadline; the
    /// [report](Error::report) lists them, and their threads are abandoned. It also returns an
    /// error if the final commit failed, or if the consumer had already stopped with an error.
    /// With `stop_at_end`, a stop before the end is [`Error::is_interrupted`].
    #[doc(alias("shutdown"))]
    pub fn stop(&self, deadline: Duration) -> Result<StopReport, Error> {
        self.threads.shared.request_stop_within("stop was called", deadline);
        self.wait_for_end(deadline)
    }

    /// Stops as [`stop`](Self::stop) does, but first handles everything that was fetched: up to
    /// `in_flight_max` messages, plus the backlog. Use it to avoid redeliveries; any messages left
    /// over are counted in [`StopReport::unfinished`].
    ///
    /// Messages that are not handled by shortly before the deadline are redelivered after a
    /// restart, as are messages that fail. Calling [`stop`](Self::stop) ends a running drain.
    ///
    /// # Errors
    ///
    /// Same as [`stop`](Self::stop).
    pub fn drain(&self, deadline: Duration) -> Result<StopReport, Error> {
        self.threads.shared.request_drain("drain was called", deadline);
        self.wait_for_end(deadline)
    }

    fn wait_for_end(&self, deadline: Duration) -> Result<StopReport, Error> {
        self.may_block()?;
        self.threads.stop(deadline)
    }

    /// Fails if blocking would deadlock, because the consumer's stop depends on the calling thread.
    fn may_block(&self) -> Result<(), Error> {
        if is_waited_for_by(self.threads.shared.id) {
            return Err(Error::inside_listener());
        }
        #[cfg(feature = "tokio")]
        self.may_block_runtime()?;
        Ok(())
    }
}

/// # Health and metrics
impl Consumer {
    /// Returns liveness, readiness and current problems. Blocks for up to a second if the consumer
    /// hangs or lacks CPU time, so use `spawn_blocking` on an async runtime.
    ///
    /// ```
    /// # use keylane::*;
    /// # let source = keylane_testkit::script::Script::new().source();
    /// # let consumer = Consumer::builder(source).start(listen::handler(|_| Outcome::Done))?;
    /// let health = consumer.health();
    /// let status = if health.live { 200 } else { 503 };
    /// println!("{status}: {health}");
    /// # Ok::<(), Error>(())
    /// ```
    #[doc(alias("liveness", "readiness"))]
    pub fn health(&self) -> Health {
        let shared = &self.threads.shared;
        if shared.ending.has_ended() {
            // The consumer has already stopped, so this returns immediately.
            let result = shared.ending.wait(None, shared.clock);
            return Health::stopped(result.and_then(Result::err).as_ref());
        }
        let overdue = self.threads.shared.overdue();
        if overdue >= self.stall_after {
            return Health::hanging(overdue, false);
        }
        if let Some(source_loop) = self.threads.source_loop.try_lock_for(LOCK_TIMEOUT) {
            let now = shared.clock.now();
            let health = source_loop.health(now);
            shared.last_health.record_problems(health.problems.clone(), now);
            return health;
        }
        match shared.overdue() {
            overdue if overdue >= BLOCKED_AFTER => Health::hanging(overdue, true),
            _ => shared.last_health.get(shared.clock.now()),
        }
    }

    /// Returns a snapshot of the metrics.
    ///
    /// This may wait for one step of the source thread, which takes microseconds unless the
    /// [`route_by`](ConsumerBuilder::route_by) function blocks. You may therefore call it on a
    /// thread of an async runtime.
    ///
    /// ```
    /// # use keylane::*;
    /// # let source = keylane_testkit::script::Script::new().source();
    /// # let consumer = Consumer::builder(source).start(listen::handler(|_| Outcome::Done))?;
    /// let lag: u64 = consumer.metrics().queues.iter().filter_map(|queue| queue.lag).sum();
    /// # Ok::<(), Error>(())
    /// ```
    #[doc(alias("stats"))]
    pub fn metrics(&self) -> Metrics {
        self.threads.source_loop.lock().metrics(self.threads.shared.clock.now())
    }

    /// Returns each queue's first unfinished message, which blocks its commit. Like
    /// [`metrics`](Self::metrics), it never waits for a listener.
    pub fn holding(&self) -> Vec<Holding> {
        let now = self.threads.shared.clock.now();
        self.threads.source_loop.lock().holding(now)
    }
}

/// # Pausing
impl Consumer {
    /// Pauses the delivery of messages until [`resume`](Self::resume). Running calls, polling,
    /// group membership and commits continue. Idempotent; does not block. [`health`](Self::health)
    /// reports a pause that outlasts `stall_after` as a problem.
    ///
    /// A call that is already scheduled may still enter the listener after this returns. Once
    /// [`ShardMetrics::running`](crate::status::ShardMetrics::running) is zero for all shards and
    /// no ticket is open, the listener is idle:
    ///
    /// ```
    /// # use keylane::{listen, Consumer, Outcome};
    /// # use keylane_testkit::script::Script;
    /// # use std::time::Duration;
    /// # let listener = listen::each(|_message, _context| Ok(Outcome::Done));
    /// # let consumer = Consumer::builder(Script::new().source()).shards(2).start(listener)?;
    /// consumer.pause();
    /// while consumer.metrics().shards.iter().any(|shard| shard.running > 0) {
    ///     std::thread::sleep(Duration::from_millis(1));
    /// }
    /// // No call runs, and none begins.
    /// consumer.resume();
    /// # consumer.stop(Duration::from_secs(10))?;
    /// # Ok::<(), keylane::Error>(())
    /// ```
    pub fn pause(&self) {
        self.threads.shared.gate.pause(true);
        self.threads.shared.signals.wake();
    }

    /// Resumes delivery after [`pause`](Self::pause).
    pub fn resume(&self) {
        self.threads.shared.gate.pause(false);
        self.threads.shared.signals.wake();
        self.threads.source_loop.lock().shards().iter().for_each(|cell| cell.notify());
    }
}
