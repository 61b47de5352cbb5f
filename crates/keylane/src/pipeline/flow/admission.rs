//! Admission of calls: translates the limits and the circuit breaker into
//! [permits](super::permits).
//!
//! | input | effect |
//! | --- | --- |
//! | concurrency limit, adaptive limit, cooldowns | how many permits may be in use |
//! | rate limit, open breaker, hold | how many more calls may start: the *quota* |
//!
//! A shard therefore waits for all of them in one fair queue. A *hold* is a pause of all calls that
//! the listener has requested. A *cooldown* keeps the permit of a call that failed quickly
//! unavailable for about as long as a successful call takes.
//!
//! Time is passed in as an argument, and the source thread calls [`Flow::tick`] when a timer is
//! due. The lock order is shard → flow → permits. While no limit is reached, a successful call
//! [takes neither the flow lock nor the permits lock](calls).
//!
//! Flow control is *idle* while no limit, hold or rule is in force, and no option needs to see
//! every call. Blocking calls then take no permit, so a limit that is set later counts only the
//! calls that start after it.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use keylane_source::SourceWaker;
use parking_lot::{Mutex, MutexGuard};

use super::adaptive::{AdaptiveLimit, Bounds, Demand};
use super::breaker::Breaker;
use super::canary::Canaries;
use super::evidence::RunningCall;
use super::hold::Releases;
use super::impasse::Impasse;
use super::independent::IndependentTopics;
use super::keys::KeyTable;
use super::lease::{Lent, Spare, TokenLease};
use super::letter_budget::LetterBudget;
use super::limiter::Limiter;
use super::permits::{Permits, Shares};
use super::report::Latency;
use super::rules::Rules;
use super::tenants::{TenantTable, WorkerLimits};
use crate::config::{Ceiling, Config, FailurePolicy, IsDecodable, Rate, Rule};
use crate::metrics::FlowMetrics;
use crate::observer::Event;
use crate::pipeline::shared::topic::Topics;

mod calls;
mod feedback;
mod give_up;
mod holds;
mod letters;
mod problems;

pub(crate) use feedback::RETRY_AFTER_MAX;
pub(crate) use letters::Ground;

/// Drift between the monotonic clock and the wall clock is ignored as noise up to this size.
const CLOCK_STEP: Duration = Duration::from_millis(5);

/// The flow control of one consumer.
pub(crate) struct Flow {
    pub(crate) permits: Arc<Permits>,
    pub(crate) ceiling: Ceiling,
    /// The timeout of all calls but those of independent topics that have their own.
    pub(crate) call_timeout: Option<Duration>,
    pub(crate) shortest_timeout: Option<Duration>,
    /// Whether any failure policy limits the attempts or their time.
    pub(crate) limits_failures: bool,
    pub(crate) expires_tickets: bool,
    pub(crate) keys: KeyTable,
    pub(crate) tenants: Option<TenantTable>,
    pub(crate) topics: Topics,
    pub(crate) independent: IndependentTopics,
    /// Whether the breaker or the budget needs each topic's successes, even while flow control is
    /// idle.
    pub(crate) counts_successes: bool,
    /// Its lock is taken without the lock of `state`.
    letter_budget: Option<Mutex<LetterBudget>>,
    /// Whether the dead-letter budget applies to malformed messages.
    judges_malformed: bool,
    decodable: Option<IsDecodable>,
    /// Whether the failure policy limits retries, and then skips or dead-letters the message.
    gives_up: bool,
    /// The same, for the consumer's or any independent topic's policy.
    any_gives_up: bool,
    /// Whether the consumer has the option `stop_at_end`.
    is_backfill: bool,
    is_adaptive: bool,
    /// Whether an option needs to see every call, so that flow control is never idle.
    watches_calls: bool,
    hide_keys: bool,
    batch_max: usize,
    waker: SourceWaker,
    published: Published,
    lease: TokenLease,
    state: Mutex<State>,
}

/// The state that shards read without the lock. It rarely changes, so it has its own cache line.
#[derive(Default)]
#[repr(align(128))]
struct Published {
    /// The version of the current [`View`].
    version: AtomicU64,
    is_idle: AtomicBool,
    /// Whether `State::due` is set.
    has_timer: AtomicBool,
    is_metered: AtomicBool,
    is_limited: AtomicBool,
    wants_successes: AtomicBool,
}

/// A snapshot of the flow-control state that affects lanes. Each shard updates its lanes when the
/// snapshot changes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct View {
    pub(crate) version: u64,
    pub(crate) is_open: bool,
    pub(crate) openings: u64,
    pub(crate) limits_keys: bool,
    /// Counts the changes that make throttled keys recompute their wake-up times, such as a new
    /// rate limit per key.
    pub(crate) key_rate_changes: u64,
    pub(crate) rule_changes: u64,
    pub(crate) releases: Releases,
}

struct State {
    /// The latest `now` that any thread has passed in, so that time never runs backwards.
    now: Instant,
    /// A reference point for converting monotonic time to Unix time.
    wall_clock: (Instant, Duration),
    concurrency_limit: Option<usize>,
    /// This member's share of its group's calls, which can be zero.
    cap: Option<usize>,
    /// Whether the listener uses tickets. A ticket occupies no thread, so only an explicit
    /// concurrency limit applies then.
    has_tickets: bool,
    /// The adaptive concurrency limit. Without the option `adaptive_concurrency`, it exists only
    /// while the service recovers from an outage.
    adaptive: Option<AdaptiveLimit>,
    limiter: Limiter,
    /// The rate limit tokens that the next lease will lend to shards, which take them without
    /// locking. The `lent` field describes the current lease.
    spare: Spare,
    lent: Option<Lent>,
    limits_keys: bool,
    key_rate_changes: u64,
    rules: Arc<Rules>,
    rule_changes: u64,
    releases: Releases,
    /// Events for rule and hold changes that have not been reported yet.
    events: Vec<Event>,
    canaries: Option<Canaries>,
    impasse: Option<Impasse>,
    /// The end times of the cooldowns. During its cooldown, a call that has failed quickly still
    /// counts against the concurrency limit.
    cooldowns: BinaryHeap<Reverse<Instant>>,
    latency: Latency,
    is_throttled: bool,
    /// Whether shards are waiting for the concurrency limit, and for nothing else.
    lacks_permits: bool,
    /// Since when flow control has continuously delayed messages, for any reason.
    waiting_since: Option<Instant>,
    metrics: FlowMetrics,
    view: View,
    /// The deadline for the source thread's next `tick`.
    due: Option<Instant>,
}

impl Flow {
    /// Creates the flow control of a consumer. `batch_max` is the maximum number of messages per
    /// call while a limit applies.
    pub(crate) fn new(
        config: &Config,
        ceiling: Ceiling,
        batch_max: usize,
        waker: SourceWaker,
        (now, unix): (Instant, Duration),
    ) -> Self {
        let options = &config.flow;
        let max = options.concurrency_limit.unwrap_or(ceiling.calls);
        let budget = options.dead_letter_budget;
        let bounds = |initial| Bounds { initial, max, call_timeout: options.call_timeout };
        let mut limiter = Limiter::default();
        limiter.set_rate(options.rate_limit, batch_max, now);
        limiter.set_breaker(options.breaker());
        limiter.set_credit(config.has_key_calls());
        let give_up_after =
            config.failure_policies().filter_map(|policy| policy.give_up_after).min();
        let state = State {
            now,
            wall_clock: (now, unix),
            concurrency_limit: options.concurrency_limit,
            cap: None,
            has_tickets: false,
            adaptive: options.adaptive.map(|it| AdaptiveLimit::new(bounds(it.initial), true, now)),
            limiter,
            spare: Spare::None,
            lent: None,
            limits_keys: options.key_rate_limit.is_some(),
            key_rate_changes: 0,
            rules: Arc::default(),
            rule_changes: 0,
            releases: Releases::default(),
            events: Vec::new(),
            canaries: give_up_after.map(|limit| Canaries::new(limit, now)),
            impasse: Impasse::of(config),
            cooldowns: BinaryHeap::new(),
            latency: Latency::default(),
            is_throttled: false,
            lacks_permits: false,
            waiting_since: None,
            metrics: FlowMetrics::default(),
            view: View::default(),
            due: None,
        };
        let table = |tenants| TenantTable::new((config, tenants), batch_max, waker.clone(), now);
        let flow = Self {
            permits: Permits::new(max),
            ceiling,
            call_timeout: options.call_timeout,
            shortest_timeout: config.call_timeouts().min(),
            limits_failures: config.failure_policies().any(FailurePolicy::is_limited),
            expires_tickets: options.expire_tickets,
            batch_max,
            keys: KeyTable::new(config, now),
            tenants: config.tenants.as_ref().map(table),
            judges_malformed: budget.is_some_and(|budget| budget.malformed),
            topics: Topics::new(now),
            independent: IndependentTopics::new(config),
            counts_successes: budget.is_some() || options.breaker().is_some(),
            letter_budget: budget.map(|budget| Mutex::new(LetterBudget::new(budget, now))),
            decodable: config.decodable.clone(),
            gives_up: config.failure.gives_up(),
            any_gives_up: config.failure_policies().any(FailurePolicy::gives_up),
            is_backfill: config.stop_at_end,
            is_adaptive: options.adaptive.is_some(),
            watches_calls: options.breaker().is_some()
                || options.call_timeout.is_some()
                || options.dead_key_after.is_some()
                || config.tenants.is_some(),
            hide_keys: config.hide_keys,
            waker,
            published: Published::default(),
            lease: TokenLease::new(now),
            state: Mutex::new(state),
        };
        flow.set_rules(config.rules.clone(), now);
        flow
    }

    pub(crate) fn has_changed(&self, seen: &View) -> bool {
        self.published.version.load(Ordering::SeqCst) != seen.version
    }

    pub(crate) fn view(&self) -> View {
        self.state.lock().view
    }

    #[inline]
    pub(crate) fn is_idle(&self) -> bool {
        self.published.is_idle.load(Ordering::SeqCst)
    }

    /// Returns whether a [`tick`](Self::tick) could have anything to do.
    #[inline]
    pub(crate) fn needs_ticks(&self) -> bool {
        !self.is_idle() || self.published.has_timer.load(Ordering::SeqCst)
    }

    pub(crate) fn is_breaker_open(&self) -> bool {
        !self.is_idle() && self.view().is_open
    }

    #[inline]
    pub(crate) fn is_metered(&self) -> bool {
        self.published.is_metered.load(Ordering::SeqCst)
    }

    /// Returns whether a limit applies to calls, not counting the cooldowns that follow failed
    /// calls.
    pub(crate) fn is_limited(&self) -> bool {
        self.published.is_limited.load(Ordering::SeqCst)
    }

    /// Returns whether successful calls have to be [recorded](Self::record).
    pub(crate) fn wants_successes(&self) -> bool {
        self.published.wants_successes.load(Ordering::SeqCst)
    }

    pub(crate) fn set_concurrency_limit(&self, limit: Option<usize>, now: Instant) {
        self.update(now, |state| {
            state.concurrency_limit = limit;
            state.adaptive.take_if(|_| !self.is_adaptive);
            if let Some(adaptive) = &mut state.adaptive {
                adaptive.set_max(limit.unwrap_or(self.ceiling.calls), state.now);
            }
        });
    }

    /// Sets a cap on concurrent calls, and returns the permits in use.
    pub(crate) fn cap_calls(&self, calls: usize, now: Instant) -> usize {
        self.update(now, |state| state.cap = Some(calls));
        self.permits.in_use()
    }

    /// Returns how many messages the rate limit allows in `time`, or `None` without a rate limit.
    pub(crate) fn messages_in(&self, time: Duration) -> Option<usize> {
        if self.is_idle() {
            return None;
        }
        Some(self.state.lock().limiter.rate()?.tokens_in(time))
    }

    pub(crate) fn set_rate_limit(&self, rate: Option<Rate>, now: Instant) {
        self.update(now, |state| state.limiter.set_rate(rate, self.batch_max, state.now));
    }

    pub(crate) fn set_key_rate_limit(&self, rate: Option<Rate>, now: Instant) {
        self.update(now, |state| {
            state.key_rate_changes += 1;
            state.limits_keys = rate.is_some();
            self.keys.set_rate(rate, state.now);
        });
    }

    pub(crate) fn rules(&self) -> Arc<Rules> {
        Arc::clone(&self.state.lock().rules)
    }

    pub(crate) fn set_rules(&self, rules: Vec<Rule>, now: Instant) {
        let rules = Arc::new(Rules::new(rules));
        self.update(now, |state| {
            if rules.all() == state.rules.all() {
                return;
            }
            self.tenants.iter().for_each(|tenants| tenants.set_rules(&rules, now));
            let summary = rules.describe(|_| true, self.hide_keys);
            state.events.push(Event::RulesChanged { rules: rules.all().len(), summary });
            state.key_rate_changes += u64::from(state.rules.limits_keys() || rules.limits_keys());
            (state.rules, state.rule_changes) = (rules, state.rule_changes + 1);
        });
    }

    /// Cancels the wake-up times reserved by throttled messages. Called when throttled messages are
    /// dropped with their queue. Otherwise the remaining messages would wait behind reservations
    /// that are never used.
    pub(crate) fn reset_turns(&self, now: Instant) {
        self.update(now, |state| {
            if state.limits_keys && self.keys.reset_turns() {
                state.key_rate_changes += 1;
            }
        });
    }

    /// Runs the timers that are due, and returns the events to report. `is_idle` means that no
    /// message is in flight.
    pub(crate) fn tick(&self, now: Instant, unix: Duration, is_idle: bool) -> Vec<Event> {
        let state = &mut *self.state.lock();
        state.advance(&self.lease, now);
        if state.unix().abs_diff(unix) > CLOCK_STEP {
            state.wall_clock = (now, unix);
        }
        if let Some(breaker) = state.limiter.breaker_mut().filter(|_| is_idle) {
            breaker.reset(state.now);
        }
        state.due = self.apply_limits(state);
        set(&self.published.has_timer, state.due.is_some());
        state.lent = self.lease.begin(state.spare, state.now);
        let of_tenants = self.tenants.as_ref().map(|tenants| tenants.tick(now));
        self.publish(state);
        let mut events = std::mem::take(&mut state.events);
        events.extend(
            state.limiter.breaker_mut().into_iter().flat_map(|breaker| breaker.events.drain(..)),
        );
        events.extend(of_tenants.into_iter().flatten());
        events
    }

    /// Returns whether the adaptive limit is active, and so needs periodic calls to
    /// [`scan`](Self::scan).
    pub(crate) fn needs_call_scans(&self) -> bool {
        self.is_metered() && self.state.lock().adaptive.is_some()
    }

    /// Updates the adaptive limit from a snapshot of the running calls.
    pub(crate) fn scan(&self, calls: &[RunningCall], now: Instant) {
        self.update(now, |state| {
            self.apply_limits(state);
            let is_crowded = || self.tenants.as_ref().is_some_and(TenantTable::is_crowded);
            let demand = if state.lacks_permits || is_crowded() {
                Demand::Waiting
            } else if state.limiter.is_open() {
                Demand::Unknown
            } else {
                Demand::None
            };
            let clocks = (state.now, state.unix());
            let evidence = &state.limiter.evidence();
            if let Some(adaptive) = &mut state.adaptive {
                adaptive.scan(calls, evidence, demand, state.latency.mean(), clocks);
            }
            state.adaptive.take_if(|it| !self.is_adaptive && it.has_caught_up(evidence));
        });
    }

    /// Returns when the next [`tick`](Self::tick) is due. Any change that brings this deadline
    /// forward wakes the source thread.
    pub(crate) fn next_due(&self) -> Option<Instant> {
        if !self.needs_ticks() {
            return None;
        }
        let due = self.state.lock().due;
        due.into_iter().chain(self.tenants.as_ref().and_then(TenantTable::next_due)).min()
    }

    pub(crate) fn metrics(&self, now: Instant) -> FlowMetrics {
        self.update(now, |state| FlowMetrics {
            concurrency_limit: self.limits(state).map(|limits| limits.total),
            breaker: state.limiter.breaker().map(Breaker::state).unwrap_or_default(),
            breaker_openings: state.view.openings,
            rules: state.rules.all().len() as u64,
            held_for: state.limiter.held_for(state.now),
            ..state.metrics
        })
    }

    /// Returns whether messages are waiting for the consumer's rate limit.
    pub(crate) fn is_throttled(&self) -> bool {
        self.state.lock().is_throttled
    }

    /// Runs the `change` closure under the lock, then recomputes the limits, and wakes the source
    /// thread if it has to tick earlier.
    fn update<T>(&self, now: Instant, change: impl FnOnce(&mut State) -> T) -> T {
        self.update_locked(self.state.lock(), now, change)
    }

    fn update_locked<T>(
        &self,
        mut state: MutexGuard<'_, State>,
        now: Instant,
        change: impl FnOnce(&mut State) -> T,
    ) -> T {
        state.advance(&self.lease, now);
        let result = change(&mut state);
        let due = self.apply_limits(&mut state);
        state.lent = self.lease.begin(state.spare, state.now);
        let has_changed = self.publish(&mut state) || !state.events.is_empty();
        let due = if has_changed { Some(state.now) } else { due };
        if due.is_some_and(|due| state.due.is_none_or(|planned| due < planned)) {
            state.due = due;
            set(&self.published.has_timer, true);
            drop(state);
            self.waker.wake();
        }
        result
    }

    /// Returns the limits on concurrent calls, or `None` if concurrency is unlimited.
    fn limits(&self, state: &State) -> Option<WorkerLimits> {
        let fixed = state.concurrency_limit.or((!state.has_tickets).then_some(self.ceiling.calls));
        let Some(adaptive) = &state.adaptive else { return fixed.map(WorkerLimits::all) };
        Some(WorkerLimits { ceiling: fixed.unwrap_or(self.ceiling.calls), total: adaptive.limit() })
    }

    /// Recomputes the limit and the quota of the permits. Returns when they must next be
    /// recomputed.
    fn apply_limits(&self, state: &mut State) -> Option<Instant> {
        let now = state.now;
        let is_limited = state.is_limited();
        let is_metered = is_limited || !state.cooldowns.is_empty();
        let is_steady =
            state.adaptive.is_none() && state.cooldowns.is_empty() && !state.is_throttled;
        state.spare = if is_steady { state.limiter.spare(now) } else { Spare::None };
        let is_scarce = state.spare == Spare::None;
        let wants_successes = is_scarce || state.limiter.needs_successes();
        // Publish the flags before changing the permits, because a shard that is denied a permit
        // checks `is_metered` again.
        set(&self.published.is_metered, is_metered);
        set(&self.published.is_limited, is_limited);
        set(&self.published.wants_successes, wants_successes);
        let has_rules = state.limits_keys || !state.rules.all().is_empty();
        let is_active = self.watches_calls || is_metered || wants_successes || has_rules;
        set(&self.published.is_idle, !is_active);
        let limits = self.limits(state).unwrap_or(WorkerLimits::all(usize::MAX));
        self.tenants.iter().for_each(|tenants| tenants.set_limits(limits));
        // With a thread per shard, the number of threads already enforces the ceiling.
        let has_threads = self.ceiling.option == "shards";
        let is_enforced = is_metered || !has_threads;
        let limit = if is_enforced { limits.total } else { usize::MAX };
        // Tenants do not see the cap. They would keep a part of it free, and so hide their demand.
        let limit = limit.min(state.cap.unwrap_or(usize::MAX));
        let limit = limit.saturating_sub(state.cooldowns.len());
        let tokens = state.limiter.tokens(now).filter(|_| is_scarce).unwrap_or(usize::MAX);
        let probe_at = state.limiter.probe_at();
        let quota = if is_scarce { state.limiter.room(now) } else { usize::MAX };
        // Threads may take permits through the lock-free bypass. Async tasks do not need it,
        // because they renew their permits without a lock.
        // The use of a cap is measured under the lock.
        let is_loose = has_threads && !is_scarce && state.cap.is_none();
        let shares = if is_loose { Shares::Loose } else { Shares::Strict };
        let queue = self.permits.set_limits(limit, quota, shares);
        state.is_throttled = queue.has_waiters && tokens <= queue.granted;
        state.lacks_permits = queue.has_waiters && quota > queue.granted;
        let is_waiting = queue.has_waiters
            || probe_at.or(state.limiter.held_until(now)).is_some()
            || state.adaptive.as_ref().is_some_and(AdaptiveLimit::has_demand);
        state.waiting_since = is_waiting.then(|| state.waiting_since.unwrap_or(now));
        let awaited = [
            state.limiter.rate().filter(|_| state.is_throttled).and_then(|rate| rate.next_due(now)),
            probe_at.filter(|at| *at > now),
            state.limiter.probing_until(now),
            state.cooldowns.peek().map(|until| until.0),
        ];
        let awaited = awaited.into_iter().flatten().filter(|_| queue.has_waiters);
        awaited.chain(state.limiter.next_expiry(now)).min()
    }

    /// Updates the [`View`], and returns whether it has changed.
    fn publish(&self, state: &mut State) -> bool {
        let view = View {
            version: state.view.version,
            is_open: state.limiter.is_open(),
            openings: state.limiter.breaker().map_or(0, |breaker| breaker.openings),
            limits_keys: state.limits_keys || state.rules.limits_keys(),
            key_rate_changes: state.key_rate_changes,
            rule_changes: state.rule_changes,
            releases: state.releases,
        };
        let has_changed = view != state.view;
        if has_changed {
            state.view = View { version: view.version + 1, ..view };
            self.published.version.store(state.view.version, Ordering::SeqCst);
        }
        has_changed
    }
}

/// Writes the flag only if it changes, to avoid invalidating its readers' cache line.
fn set(flag: &AtomicBool, value: bool) {
    if flag.load(Ordering::Relaxed) != value {
        flag.store(value, Ordering::SeqCst);
    }
}

impl State {
    fn is_limited(&self) -> bool {
        self.concurrency_limit.or(self.cap).is_some()
            || self.adaptive.is_some()
            || self.limiter.is_limited(self.now)
    }

    /// Advances the time to `now`. Ends the token lease, and deducts the tokens that shards have
    /// used from the rate limit. Also expires cooldowns and the breaker's open state.
    fn advance(&mut self, lease: &TokenLease, now: Instant) {
        if self.is_throttled {
            self.metrics.throttled += now.saturating_duration_since(self.now);
        }
        self.now = self.now.max(now);
        if let Some(lent) = self.lent.take() {
            let (used, by) = lease.end(lent, self.now);
            self.limiter.take_tokens(used, by);
        }
        while self.cooldowns.peek().is_some_and(|until| until.0 <= self.now) {
            self.cooldowns.pop();
        }
        self.limiter.expire(self.now);
    }

    fn unix(&self) -> Duration {
        self.wall_clock.1 + self.now.saturating_duration_since(self.wall_clock.0)
    }
}

impl fmt::Debug for Flow {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Flow").finish_non_exhaustive()
    }
}
