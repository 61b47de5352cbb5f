//! The main loop of the source thread: handles the source's events, sends messages to the shards,
//! and commits the offsets of finished messages.
//!
//! The *source* is the broker client, and a *queue* is a partition. A *shard* owns a share of the
//! keys, and a worker thread passes the shard's messages to the *listener*, the user's handler. The
//! *budget* limits the messages and bytes in flight. Each poll of the source is followed by one
//! [`SourceLoop::step`]:
//!
//! 1. Each event goes to its queue. Fetched messages are *admitted* while they fit the budget: the
//!    queue's tracker registers their offsets, and the router collects them by shard. The others
//!    wait in the queue's *backlog*, and the queue is paused at the source.
//! 2. Messages that the shards have finished release their budget, so that backlogs can be admitted
//!    and their queues resumed.
//! 3. The router sends the collected messages to the shards.
//! 4. Every `commit_interval`, each queue commits its *watermark*, the offset below which every
//!    message is finished. A later poll returns the result.
//!
//! The loop is a state machine. A step receives the source, its events and the time, does a bounded
//! amount of work, and returns how long the next poll may wait. `threads.rs` drives it in
//! production, and the simulator drives it in tests.
//!
//! Invariants:
//!
//! 1. *A step never blocks* on a shard or on the source (guarantee G6).
//! 2. *Only this thread registers, admits and commits messages.* Shards report back by setting
//!    completion bits and by updating the queue's [`Epoch`](crate::pipeline::shared::epoch::Epoch),
//!    which represents one uninterrupted period of consuming the queue. There they count finished
//!    messages, buffer the listener's outputs, and mark the epoch as expired if its lock or lease
//!    has run out.

use std::sync::Arc;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use keylane_source::{FetchLimits, Source, SourceError, SourceEvent, SourceStatus};

use self::at_end::{AtEnd, END_CHECK};
use self::flow_timer::FlowTimer;
use self::newest::NewestSweep;
use self::problems::Problems;
use self::remainder::RemainderWatch;
use self::slow_calls::SlowCalls;
use self::source_health::SourceHealth;
use self::stalls::Stalls;
use self::utilization::Utilization;
use super::backpressure::{BACKLOG_POLL_TIMEOUT, Backpressure};
use super::context::StepContext;
use super::key_watch::KeyWatch;
use super::numbers::{Counters, Numbers};
use super::queue::short_wait;
use super::queues::{Isolator, Queues};
use super::routing_pace::RoutingPace;
use crate::config::Config;
use crate::listener::Factory;
use crate::observer::Event;
use crate::pipeline::execute::shards::Shards;
use crate::pipeline::flow::admission::Flow;
use crate::pipeline::route::order::{Layout, Order};
use crate::pipeline::route::router::Router;
use crate::pipeline::shard::latencies;
use crate::pipeline::shared::Shared;

pub(crate) mod at_end;
mod control;
mod crashes;
mod flow_timer;
mod inspect;
mod linger;
mod newest;
mod outputs;
mod problems;
mod remainder;
mod replay;
mod shutdown;
mod slow_calls;
mod source_health;
pub(crate) mod stalls;
mod sweep;
mod tenants;
mod utilization;

use self::shutdown::Stopping;

/// The longest poll timeout, and the interval at which shards are checked for stalled calls.
const TICK: Duration = Duration::from_secs(1);

/// The delay before the next poll after a poll that failed and returned no events. The delay does
/// not grow, because group membership, heartbeats and healthy queues depend on the next poll.
const POLL_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The average number of messages per shard to collect from consecutive full fetches before
/// sending. Sending one message costs nearly as much as sending many together, and waking the
/// shard's thread costs as much as several dozen messages.
const FLUSH_THRESHOLD: usize = 64;

/// The state of the source thread: all queues, their budget, and the router to the shards.
pub(crate) struct SourceLoop {
    pub(crate) config: Arc<Config>,
    shared: Arc<Shared>,
    pub(super) queues: Queues,
    pub(super) backpressure: Backpressure,
    pub(crate) order: Order,
    pub(super) router: Router,
    pub(super) shards: Shards,
    numbers: Numbers,
    pub(super) counters: Counters,
    /// Commit latency from request to acknowledgement, in microseconds.
    commit_us: Histogram<u64>,
    /// When the next periodic commit is due.
    commit_at: Instant,
    /// The earliest time of the next flush of outputs.
    flush_at: Instant,
    slow_calls: SlowCalls,
    newest: Option<NewestSweep>,
    at_end: AtEnd,
    remainder: RemainderWatch,
    replay: Option<replay::ReplayWatch>,
    /// The reason why `stop_at_end` could not reach the end of the queues. `None` unless it gave
    /// up.
    incomplete: Option<String>,
    keys: KeyWatch,
    pace: Option<RoutingPace>,
    stalls: Stalls,
    utilization: Utilization,
    flow: FlowTimer,
    isolator: Option<Box<Isolator>>,
    health: SourceHealth,
    problems: Problems,
    /// The readiness last reported to the observer.
    is_ready: bool,
    /// The state of the shutdown. `None` until a shutdown begins.
    pub(super) stopping: Option<Stopping>,
    /// The first fatal error of the source, which stops the consumer.
    fatal: Option<SourceError>,
}

/// The action that the source thread takes after a step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Step {
    /// Poll the source with this timeout.
    Poll(Duration),
    /// The last poll failed and returned no events: sleep for this long, then poll with a zero
    /// timeout.
    BackOff(Duration),
    /// The shutdown is complete: close the source with this timeout.
    Close(Duration),
}

impl SourceLoop {
    pub(crate) fn new(
        config: Arc<Config>,
        shared: Arc<Shared>,
        order: Order,
        layout: Layout,
        factory: &Factory,
        flow: &Arc<Flow>,
        now: Instant,
    ) -> Self {
        let mut isolator = None;
        if let Some(isolation) = &config.isolation {
            isolation.floor.join(&shared);
            isolator = Some(Box::new(Isolator::new(isolation.floor.clone())));
        }
        Self {
            queues: Queues::default(),
            backpressure: Backpressure::new(&config, factory, flow, now),
            order,
            router: Router::new(layout.recipients, layout.chunk_max),
            shards: Shards::new(layout.cells.into_iter()),
            numbers: Numbers::new(config.seed),
            counters: Counters::default(),
            commit_us: latencies(),
            commit_at: now + config.commit_interval,
            flush_at: now,
            slow_calls: SlowCalls::default(),
            newest: config.newest_per_key.is_some().then(|| NewestSweep::new(now)),
            at_end: AtEnd::default(),
            remainder: RemainderWatch::default(),
            replay: replay::ReplayWatch::new(&config),
            incomplete: None,
            keys: KeyWatch::new(&config),
            pace: RoutingPace::new(&config),
            stalls: Stalls::new(now + TICK),
            utilization: Utilization::default(),
            flow: FlowTimer::new(factory, flow),
            isolator,
            health: SourceHealth::new(now),
            problems: Problems::new(config.stall_after, now),
            is_ready: false,
            stopping: None,
            fatal: None,
            config,
            shared,
        }
    }

    pub(crate) fn flow(&self) -> &Arc<Flow> {
        &self.flow.flow
    }

    pub(crate) fn shards(&self) -> &Shards {
        &self.shards
    }

    /// Returns whether a shard's channel was found backed up since the last call, and clears the
    /// flag.
    pub(crate) fn take_crowded(&mut self) -> bool {
        self.router.take_crowded()
    }

    /// Returns the message and byte limits for the next fetch.
    pub(crate) fn limits(&self) -> FetchLimits {
        self.backpressure.fetch_limits()
    }

    /// Borrows the queues, and separately the context that they use during this step.
    fn queues_and_context<'a>(
        &'a mut self,
        source: &'a mut dyn Source,
        now: Instant,
    ) -> (&'a mut Queues, StepContext<'a>) {
        let cx = StepContext {
            source,
            now,
            config: &self.config,
            shared: &self.shared,
            backpressure: &mut self.backpressure,
            order: &mut self.order,
            keys: &mut self.keys,
            pace: self.pace.as_mut(),
            router: &mut self.router,
            shards: &mut self.shards,
            numbers: &mut self.numbers,
            counters: &mut self.counters,
            commit_us: &mut self.commit_us,
            is_stopping: self.stopping.is_some(),
        };
        (&mut self.queues, cx)
    }

    /// Handles the result and the events of one poll, runs all work that is due, and returns what
    /// the thread does next.
    pub(crate) fn step(
        &mut self,
        source: &mut dyn Source,
        events: &mut Vec<SourceEvent>,
        polled: Result<(), SourceError>,
        now: Instant,
    ) -> Step {
        self.begin_step(source);
        let poll_delay = self.record_poll(source, polled, now);
        let back_off = if events.is_empty() { poll_delay } else { None };
        let has_full_fetch = self.has_full_fetch(events);

        self.dispatch_events(source, events, now);
        self.release_finished(source, now);
        self.admit_backlogs(source, now);
        if has_full_fetch && self.should_defer_flush() {
            return Step::Poll(Duration::ZERO);
        }
        self.send_to_shards(now);
        self.run_timers(source, now);
        self.commit_due(source, now);
        self.flush_outputs(source, now);
        self.report_pause(now);
        self.run_periodic_checks(source, now);
        self.stop_at_end(source, now);
        self.end_step(source, back_off, now)
    }

    /// Counts the step. The first step warns if the source allows too little time for a revocation.
    fn begin_step(&mut self, source: &dyn Source) {
        self.numbers.step += 1;
        if let Some(pace) = &mut self.pace {
            pace.begin_step();
        }
        if self.numbers.step == 1
            && let Some(warning) = short_wait(source.info().revoke_time_max, &self.config)
        {
            self.shared.reports.defer(warning);
        }
    }

    /// Passes each event to its queue, which admits as many fetched messages as fit the budget.
    fn dispatch_events(
        &mut self,
        source: &mut dyn Source,
        events: &mut Vec<SourceEvent>,
        now: Instant,
    ) {
        if let Some(replay) = &mut self.replay {
            for event in events.iter() {
                if let Some(warning) = replay.observe(event) {
                    self.shared.reports.defer(warning);
                }
            }
        }
        self.backpressure.resize(self.queues.used());
        let (queues, mut cx) = self.queues_and_context(source, now);
        queues.note_losses(events);
        for event in events.drain(..) {
            queues.handle(event, &mut cx);
        }
        queues.divide_budget(&mut cx);
    }

    /// Handles the shards' progress: fires their expired timers, releases the budget of the
    /// messages that they have finished, and refills the channels that have room again.
    fn release_finished(&mut self, source: &mut dyn Source, now: Instant) {
        let fired = self.shared.timers.fire(now);
        let (queues, mut cx) = self.queues_and_context(source, now);
        queues.take_finished(&mut cx);
        self.router.flush_overflow();
        self.slow_calls.after_timers(&fired, &self.shards, now);
    }

    /// Admits the backlogs as far as the budget allows. Two things run first, because they can
    /// allow further messages in. The *sweep* finds messages that wait behind their own key, and
    /// stops counting them against the message limit. *Crash isolation*, which searches for a
    /// message that kills the process, may raise its limit on offsets.
    fn admit_backlogs(&mut self, source: &mut dyn Source, now: Instant) {
        self.sweep(source, now);
        self.isolate(source, now);
        let has_canary = self.queues.have_backlogs() && self.flow().take_canary(now);
        let (queues, mut cx) = self.queues_and_context(source, now);
        queues.admit_backlogs(has_canary, &mut cx);
        queues.hold_fetches(&mut cx);
        self.backpressure.end_round(self.queues.waiting(), self.counters.finished, now);
    }

    /// Sends the collected messages to the shards, and keeps messages from waiting unnecessarily
    /// behind long listener calls.
    fn send_to_shards(&mut self, now: Instant) {
        self.router.flush();
        let interrupts = self.config.interrupts();
        self.slow_calls.after_flush(&mut self.router, &self.shards, &self.shared, interrupts, now);
        if let Some(sweep) = &mut self.newest
            && (self.queues.have_backlogs() || self.router.has_overflow())
        {
            sweep.run(&self.shards, &self.shared, now);
        }
    }

    /// Runs the time-driven work of the queues and of flow control. Also starts the partial batches
    /// that are waiting for more messages (*lingering*), if backpressure prevents more messages
    /// from being admitted.
    fn run_timers(&mut self, source: &mut dyn Source, now: Instant) {
        let (queues, mut cx) = self.queues_and_context(source, now);
        queues.tick(&mut cx);
        if self.flow.needs_tick() {
            let is_idle = self.backpressure.total().messages == 0 && !self.queues.have_backlogs();
            self.flow.tick(&self.shards, &self.shared, is_idle);
        }
        self.end_futile_lingering(now);
    }

    /// Advances the shutdown, if one was requested, and decides what the thread does next.
    /// `back_off` is the delay after a poll that failed and returned no events.
    fn end_step(
        &mut self,
        source: &mut dyn Source,
        back_off: Option<Duration>,
        now: Instant,
    ) -> Step {
        let step = match self.step_stopping(source, now) {
            Some(step) => step,
            None => Step::Poll(self.next_wait(now)),
        };
        self.report_readiness();
        match (step, back_off) {
            // Polling a failing source at once would only fail again, in a busy loop.
            (Step::Poll(wait), Some(delay)) => Step::BackOff(wait.min(delay)),
            (step, _) => step,
        }
    }

    /// Reports a `Ready` or `NotReady` event when the consumer's readiness changes.
    fn report_readiness(&mut self) {
        let why = self.why_not_ready();
        let since = self.health.status().1;
        self.shared.last_health.record_step(why.is_none(), self.source_state(), since);
        if why.is_none() == self.is_ready {
            return;
        }
        self.is_ready = why.is_none();
        let event = why.map_or(Event::Ready, |why| Event::NotReady { why });
        self.shared.reports.defer(event);
    }

    /// Returns why the consumer is not ready, or `None` if it is ready.
    fn why_not_ready(&self) -> Option<&'static str> {
        match self.health.status().0 {
            _ if self.stopping.is_some() => Some("shutting down"),
            SourceStatus::Trouble(_) => Some("the source is unavailable"),
            SourceStatus::Joining => Some("joining the group"),
            _ if self.numbers.step < 2 => Some("the source has not been polled yet"),
            _ => None,
        }
    }

    /// Returns whether any fetch reached `fetch_max` messages, in which case the source probably
    /// has more available.
    fn has_full_fetch(&self, events: &[SourceEvent]) -> bool {
        let fetch_max = self.config.fetch_max;
        let is_full = |event: &SourceEvent| match event {
            SourceEvent::Fetched(fetch) => fetch.messages.len() >= fetch_max,
            _ => false,
        };
        events.iter().any(is_full)
    }

    /// Returns whether to defer the router's flush, so that the collected messages are sent
    /// together with those of the next, non-blocking poll. Each deferral requires a full fetch, so
    /// the collected messages soon reach the threshold.
    fn should_defer_flush(&self) -> bool {
        let collected = self.router.collected();
        let are_few = collected > 0 && collected < FLUSH_THRESHOLD * self.router.outboxes();
        are_few && !self.queues.have_backlogs() && self.stopping.is_none()
    }

    /// Records the source's health after a poll, and requests a stop on a fatal error. Returns the
    /// delay before the next poll if this one failed.
    fn record_poll(
        &mut self,
        source: &mut dyn Source,
        polled: Result<(), SourceError>,
        now: Instant,
    ) -> Option<Duration> {
        self.counters.traffic = source.traffic();
        self.receive_source_problems(now);
        let (status, again_in) = match polled {
            Ok(()) => (source.status(), None),
            Err(error) if error.is_retryable() => {
                (SourceStatus::Trouble(error), Some(POLL_RETRY_DELAY))
            }
            Err(error) => {
                if self.fatal.is_none() {
                    self.shared.request_stop(&format!("the source failed: {error}"));
                    self.fatal = Some(error);
                }
                return Some(Duration::from_millis(10));
            }
        };
        let mut has_recovered = false;
        self.health.record_status(status, now, |event| {
            has_recovered |= matches!(event, Event::SourceRecovered { .. });
            self.shared.reports.defer(event);
        });
        if has_recovered {
            let (queues, mut cx) = self.queues_and_context(source, now);
            queues.mark_commits_unconfirmed(&mut cx);
        }
        again_in
    }

    /// Commits every queue that has made progress, once `commit_interval` has elapsed. Commits
    /// early if outputs are filling the budget.
    fn commit_due(&mut self, source: &mut dyn Source, now: Instant) {
        if now < self.commit_at && !self.backpressure.is_full_of_outputs() {
            return;
        }
        self.commit_at = now + self.config.commit_interval;
        let (queues, mut cx) = self.queues_and_context(source, now);
        queues.commit(&mut cx);
    }

    /// Runs the periodic checks, about once a second: reports stalls and other lasting problems,
    /// and schedules old commits to be sent again.
    fn run_periodic_checks(&mut self, source: &mut dyn Source, now: Instant) {
        if now < self.stalls.next_at() {
            return;
        }
        let after = self.config.stall_after;
        let shared = &self.shared;
        self.slow_calls.scan_all(&mut self.router, &self.shards, shared, now);
        // Check at least twice within the `stall_after` duration, so that each call is seen once
        // before it counts as stalled. The call's start time is then known to within one tick.
        let tick = TICK.min(after / 2).max(Duration::from_millis(1));
        self.stalls.check(&self.shards, (tick, after), now);
        if self.stopping.is_none() {
            // In concurrent mode, move the messages that wait behind a hung call to other shards.
            self.shards.relieve_hung(shared, now);
        }
        if let Some(used) = shared.clock.thread_cpu_time() {
            self.utilization.sample(used, self.queues.have_backlogs(), shared.clock.now());
        }
        self.keys.tick();
        // Report the messages that finished too late to count, after their epoch had ended.
        shared.reports.stale();
        shared.reports.summarise(now);
        let is_working = matches!(self.health.status().0, SourceStatus::Working);
        let (queues, mut cx) = self.queues_and_context(source, now);
        queues.report_stalls(TICK.min(after), &cx);
        if is_working {
            queues.repeat_commits(&mut cx);
        }
        let has_queues = queues.iter().any(|queue| !queue.state.is_gone());
        if let Some(idle) = self.health.check_idle(has_queues, now) {
            self.shared.reports.defer(idle);
        }
        self.check_remainder();
        self.report_problems(source, now);
    }

    /// Returns the timeout for the next poll, and tells the shards after how many finished messages
    /// they should wake this thread.
    fn next_wait(&mut self, now: Instant) -> Duration {
        if self.pace.as_ref().is_some_and(RoutingPace::has_deferred) {
            return Duration::ZERO;
        }
        let has_commits = self.queues.have_uncommitted() || self.backpressure.total().messages > 0;
        let commit_at = has_commits.then_some(self.commit_at);
        let end_check_at = self.config.stop_at_end.then(|| now + END_CHECK);
        let due =
            [commit_at, self.next_timer(), self.queues.next_due(), end_check_at, self.next_flush()];
        let until = due.into_iter().flatten().fold(self.stalls.next_at(), Instant::min);
        let wait = until.saturating_duration_since(now);
        let Some(threshold) = self.wake_threshold() else {
            self.shared.signals.wait_for_budget(None);
            return wait;
        };
        // Publish the threshold before checking for progress. The check then sees every message
        // that finished earlier, and any later message counts towards the wake-up.
        self.shared.signals.wait_for_budget(Some(threshold));
        if self.shared.has_progress() {
            return Duration::ZERO;
        }
        if self.queues.have_backlogs() { wait.min(BACKLOG_POLL_TIMEOUT) } else { wait }
    }

    /// Returns the earliest deadline of the shard timers, flow control, crash isolation and
    /// backpressure.
    fn next_timer(&self) -> Option<Instant> {
        let isolation = self.isolator.as_ref().and_then(|isolator| isolator.next_due());
        let due = [self.shared.timers.next_due(), self.slow_calls.next_at(), isolation];
        let flow = self.flow.next_due();
        due.into_iter().flatten().chain(flow).chain(self.backpressure.next_due()).min()
    }

    /// Returns the number of finished messages after which this thread should be woken, either to
    /// admit a backlog or to honour `commit_count`. `None` if neither applies.
    fn wake_threshold(&self) -> Option<u64> {
        let budget = || self.backpressure.refill_size() as u64;
        let budget = self.queues.have_backlogs().then(budget);
        let barrier = self.queues.unfinished_before_barrier();
        budget.into_iter().chain(barrier).chain(self.config.commit_count).min()
    }
}
