//! Decides how far each queue reads ahead. This is a state machine of the source thread. It has no
//! clock or I/O, and no access to queues or shards.
//!
//! A queue requests a [grant](Backpressure::grant) for its fetched messages, and gets either room
//! or the [`Limit`] that blocks them. It [releases](Backpressure::release) the room when they are
//! finished. By default, the limit on messages is a *window* that adapts to the throughput.
//!
//! While a limit blocks admission, the source thread *sweeps* (inspects) the shards and passes in
//! an [`Observation`]. Messages found waiting behind their own key are then *parked*: they stop
//! counting against the limit on messages, so that other keys can be read.
//!
//! | module | job |
//! | --- | --- |
//! | [`policy`] | what the options select, and the fractions of the byte budget |
//! | [`account`] | one epoch's share |
//! | [`budget`] | divides messages and bytes among the queues |
//! | [`overflow`] | when a large message may exceed the byte budget |
//! | [`window`] | sizes the default limit on messages |
//! | [`lag`] | which queues have caught up |
//! | [`span`] | limits the distance from the watermark |
//! | [`mod@plan`] | decides how to react to a sweep, as a pure function |
//! | [`spill`] | when parked messages move to disk |
//! | [`stall`] | reports a queue that stays at a limit |

use std::sync::Arc;
use std::time::Instant;

use keylane_source::{FetchLimits, Message};

mod account;
mod budget;
mod lag;
mod overflow;
mod plan;
mod policy;
mod span;
mod spill;
mod stall;
mod window;

pub(crate) use account::Account;
pub(crate) use budget::{Granting, Parked, Used};
pub(crate) use plan::{BACKLOG_POLL_TIMEOUT, Observation, PER_ITEM, Plan, SweptQueue};
pub(crate) use stall::{Blocked, Stopped};

use self::budget::Budget;
use self::lag::{Lags, Remaining};
use self::policy::Policy;
use self::spill::Spill;
use self::window::{Window, Workers};
use crate::config::Config;
use crate::listener::Factory;
use crate::observer::Event;
use crate::pipeline::flow::admission::Flow;
use crate::pipeline::shard::SpillPlan;
use crate::pipeline::shared::turn::Lag;

/// Controls how often a full window of messages is refilled. The source thread is woken each time
/// 1/n of the window's messages have finished, where n is this value.
const REFILLS_PER_WINDOW: usize = 8;

/// Why a queue's next message is not admitted. All but the first are hard limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Limit {
    /// The queue's share of the default limit on messages (the *window*), which grows if workers
    /// run out of messages.
    Window,
    /// The queue's share of `in_flight_max`, or `queue_in_flight_max`.
    Messages,
    /// The queue's share of `in_flight_bytes_max`.
    Bytes,
    /// The part of `in_flight_bytes_max` that may be used by messages that are parked behind their
    /// own key.
    ParkedMemory,
    /// The queue's `span_max`: the distance from its first unfinished message.
    Span,
}

/// The limits on reading ahead, for all queues of a consumer.
pub(crate) struct Backpressure {
    policy: Policy,
    budget: Budget,
    workers: Workers,
    /// The adaptive limit on messages in flight. `None` if that limit is fixed.
    window: Option<Window>,
    /// Whether a queue with a backlog has filled its share of a window that can still grow. This is
    /// set even if a hard limit is reached too. The flag triggers an inspection of the shards,
    /// which can make room by counting blocked messages as parked.
    is_window_full: bool,
    lags: Lags,
    spill: Spill,
    sweep_at: Instant,
}

/// Granting and releasing budget.
impl Backpressure {
    pub(crate) fn new(config: &Config, factory: &Factory, flow: &Arc<Flow>, now: Instant) -> Self {
        let (policy, workers) = (Policy::new(config), Workers::new(config, factory, flow));
        let max = Used { messages: config.in_flight_max.get(), bytes: config.in_flight_bytes_max };
        let window = || Window::new(max.messages, workers.window_min(), now);
        Self {
            budget: Budget::new(max, config.queue_max()),
            window: policy.has_timed_window.then(window),
            is_window_full: false,
            lags: Lags::default(),
            spill: Spill::default(),
            sweep_at: now,
            policy,
            workers,
        }
    }

    /// Creates the budget account for a new epoch.
    pub(crate) fn open(&self) -> Account {
        Account::new(self.policy.span_max)
    }

    /// Checks that enough memory would be left even if all of the queue's next messages had to wait
    /// behind their keys.
    pub(crate) fn check_parking(&self, account: &Account) -> Result<(), Limit> {
        let has_room = self.budget.may_park(account.parked, account.resident());
        if has_room { Ok(()) } else { Err(Limit::ParkedMemory) }
    }

    /// Starts admitting one queue's messages against its account.
    pub(crate) fn grant<'a>(&'a mut self, account: &'a mut Account) -> Granting<'a> {
        self.budget.granting(&mut account.used)
    }

    /// Releases the budget of finished messages, including any that are still counted as parked.
    pub(crate) fn release(&mut self, account: &mut Account, finished: Used) {
        if let Some(parked) = account.parked_without(finished.messages) {
            self.park(account, parked);
        }
        self.budget.release(&mut account.used, finished.messages, finished.bytes);
    }

    /// Releases all budget that an epoch holds.
    pub(crate) fn close(&mut self, account: &mut Account) {
        self.count_outputs(account, 0);
        self.park(account, Parked::default());
        self.release(account, account.used);
        self.budget.count_oversize(&mut account.oversize, 0);
        self.lags = Lags::default(); // It may have been the longest queue.
    }

    /// Sets the bytes of a queue's outputs that wait for their commit.
    pub(crate) fn count_outputs(&mut self, account: &mut Account, bytes: usize) {
        if bytes != account.output_bytes {
            self.budget.count_outputs(&mut account.used, &mut account.output_bytes, bytes);
        }
    }

    /// Returns whether uncommitted outputs use so much of the budget that they must be committed
    /// early.
    pub(crate) fn is_full_of_outputs(&self) -> bool {
        self.budget.is_full_of_outputs()
    }

    /// Counts bytes of fetch buffers that are no longer needed. Returns whether they add up to
    /// another quarter of the byte budget. That amount is called a
    /// [turnover](policy::Memory::turnover).
    pub(crate) fn count_finished(&mut self, bytes: usize) -> bool {
        self.budget.count_finished(bytes)
    }

    /// Divides the budget among the assigned queues. `queues` yields the current usage of each.
    pub(crate) fn divide(&mut self, queues: impl Iterator<Item = Used> + Clone) {
        self.budget.divide(queues);
    }

    /// Divides the budget again if the window's size has changed.
    pub(crate) fn resize(&mut self, queues: impl Iterator<Item = Used> + Clone) {
        if let Some(size) = self.window.as_ref().map(Window::size)
            && size != self.budget.window()
        {
            self.budget.resize(size, queues);
        }
    }

    /// Ends a round of admissions. `waiting` yields the accounts of the queues that still have a
    /// backlog, and `finished` is the total number of messages finished so far.
    pub(crate) fn end_round<'a>(
        &mut self,
        mut waiting: impl Iterator<Item = &'a Account> + Clone,
        finished: u64,
        now: Instant,
    ) {
        let waits_for_bytes = waiting.clone().any(|account| account.limit() == Some(Limit::Bytes));
        self.budget.end_round(waits_for_bytes, finished, now);
        let Some(window) = &mut self.window else { return };
        window.measure(finished, now);
        self.is_window_full =
            self.budget.is_narrowed() && waiting.any(|it| self.budget.has_filled_window(it.used));
    }

    /// Returns the lag of the queue in `slot`, which has this many `unread` offsets.
    pub(crate) fn lag(&mut self, slot: usize, account: &Account, unread: usize) -> Lag {
        let remaining = Remaining { unread, in_flight: account.in_flight() };
        self.lags.classify(slot, remaining, self.budget.window(), || self.workers.at_once())
    }

    /// Returns whether a backlog is blocked by a window that can still grow.
    pub(crate) fn is_window_full(&self) -> bool {
        self.is_window_full
    }

    /// Returns how many messages should finish before another round of admissions is worthwhile.
    pub(crate) fn refill_size(&self) -> usize {
        (self.budget.window() / REFILLS_PER_WINDOW).clamp(1, self.policy.fetch.messages)
    }

    /// Returns the messages and bytes that count against the limits.
    pub(crate) fn total(&self) -> Used {
        self.budget.total()
    }

    /// Like [`total`](Self::total), but the message count includes parked messages.
    pub(crate) fn in_flight(&self) -> Used {
        self.budget.in_flight()
    }
}

/// Limits on fetching.
impl Backpressure {
    pub(crate) fn fetch_limits(&self) -> FetchLimits {
        let Policy { fetch, grown_fetch_max, .. } = self.policy;
        FetchLimits::new(
            self.budget.fetch_messages(grown_fetch_max).max(fetch.messages),
            self.budget.fetch_bytes(fetch.bytes),
        )
    }

    pub(crate) fn note_fetch(&self, account: &mut Account) {
        account.reserve_max = account.reserve_max.max(self.budget.reserve_bytes());
    }

    /// Records the size of an oversized message in a queue's backlog. Only the last message can
    /// exceed the byte limit of a fetch.
    pub(crate) fn note_backlog(&mut self, account: &mut Account, backlog: &[Message]) {
        let last_bytes = backlog.last().map_or(0, Message::size);
        let needs_only_bytes = backlog.len() == 1
            && account.limit() == Some(Limit::Bytes)
            && !self.budget.is_exceeded_indefinitely();
        let oversize = if last_bytes <= self.fetch_limits().bytes {
            0
        } else if needs_only_bytes {
            last_bytes
        } else {
            last_bytes.min(self.policy.memory.blocked_oversize_max())
        };
        self.budget.count_oversize(&mut account.oversize, oversize);
    }

    /// Updates [`holds_fetches`](Self::holds_fetches), and returns whether it has changed.
    pub(crate) fn decide_on_fetches(&mut self) -> bool {
        self.budget.decide_on_fetches()
    }

    /// Returns whether every queue has to be paused at the source.
    pub(crate) fn holds_fetches(&self) -> bool {
        self.budget.holds_fetches()
    }
}

/// Sweeps: inspections of the shards while a limit blocks admission.
impl Backpressure {
    /// Returns an observation for the caller to fill in if a sweep of the shards is due.
    pub(crate) fn begin_sweep(
        &mut self,
        has_backlogs: bool,
        is_open: bool,
        has_idle_thread: impl FnOnce() -> bool,
        now: Instant,
    ) -> Option<Observation> {
        let had_parked = self.spill.is_active() || self.budget.parked_bytes() > 0;
        let is_scarce = has_backlogs || self.total().bytes > self.policy.memory.scarce_from();
        if !(had_parked || is_scarce) || now < self.sweep_at {
            return None;
        }
        self.sweep_at = now + self.policy.sweep_interval?;
        let wants_room = is_scarce && is_open;
        let seen = Observation {
            had_parked,
            is_window_full: self.is_window_full,
            fills_rate: self
                .window
                .as_ref()
                .is_some_and(|it| it.size() >= self.workers.rate_per_period()),
            seeks_tenants: wants_room && self.policy.has_tenants,
            has_idle_worker: wants_room && self.workers.has_spare_permit() && has_idle_thread(),
            ..Observation::default()
        };
        (had_parked || seen.is_window_full || seen.seeks_tenants || seen.has_idle_worker)
            .then_some(seen)
    }

    /// Turns the result of a sweep into a plan. The caller applies it to the queues, and then calls
    /// [`resize`](Self::resize).
    pub(crate) fn observe<'a>(
        &mut self,
        seen: &Observation,
        queues: impl Iterator<Item = SweptQueue<'a>>,
        now: Instant,
    ) -> Plan {
        let plan = plan::plan(&self.policy, &self.budget, seen, queues, now);
        if let Some(window) = self.window.as_mut().filter(|_| seen.is_window_full) {
            window.sample(self.workers.window_min(), plan.is_starving);
        }
        self.sweep_at = plan.sweep_at;
        self.spill.observe(&seen.sweep, &plan);
        plan
    }

    /// Updates how many of a queue's messages are counted as parked.
    pub(crate) fn park(&mut self, account: &mut Account, parked: Parked) {
        self.budget.count_parked(&mut account.used, &mut account.parked, parked);
    }

    /// Returns when the next sweep must run even if nothing else wakes the source thread.
    pub(crate) fn next_due(&self) -> Option<Instant> {
        self.spill.is_active().then_some(self.sweep_at)
    }

    /// Returns how much the next sweep of the shards may move to and from disk. `None` without a
    /// spill file.
    pub(crate) fn spill_quotas(&self, now: Instant) -> Option<SpillPlan> {
        self.policy.spills.then(|| self.spill.quotas(&self.policy, self.budget.free_bytes(), now))
    }

    /// Records the spill activity of a sweep, and returns an event if there is a new disk error.
    pub(crate) fn record_spill(&mut self, done: &SpillPlan, now: Instant) -> Option<Event> {
        self.spill.record(done, now)
    }

    pub(crate) fn spill_problem(&self, now: Instant) -> Option<&str> {
        self.spill.problem(now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::listener::{IntoListener, listen};
    use crate::outcome::Outcome;

    #[test]
    fn a_full_window_is_swept_although_a_hard_limit_binds_too() {
        let (config, now) = (Config { shards: 1, ..Config::default() }, crate::time::Clock.now());
        let listener = listen::each(|_: &Message, _| Ok(Outcome::Done));
        let factory = listener.into_factory().expect("no executor is needed");
        let flow = factory.flow_control(&config, &keylane_source::SourceWaker::noop());
        let mut backpressure = Backpressure::new(&config, &factory, &flow, now);
        let mut account = backpressure.open();
        backpressure.divide(std::iter::once(account.used));
        let limit = (0..).find_map(|_| backpressure.grant(&mut account).admit(1).err());
        assert_eq!(limit, Some(Limit::Messages));
        account.set_limit(limit);

        // The window shrinks below what is in flight.
        backpressure.resize(std::iter::once(account.used));
        backpressure.end_round(std::iter::once(&account), 0, now);
        let seen = backpressure.begin_sweep(true, true, || false, now);
        assert!(seen.is_some_and(|seen| seen.is_window_full));
    }
}
