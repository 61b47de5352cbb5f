//! Admits the calls of each tenant, across all shards.
//!
//! A shard chooses a tenant, and requests admission from the [`TenantTable`]. If that is denied,
//! the shard queues in the tenant's [`Account`], and serves other tenants until it gets a *notice*
//! to try again.
//!
//! Invariant: *a queued shard gets a notice when its turn comes.* Every event that can let a tenant
//! start a call (the end of one of its calls, a timer, new rules) [re-evaluates](State::settle) its
//! account. A tenant may also lack only free workers. It then either has running calls, and is
//! re-evaluated when one ends, or waits in the line of [slow tenants](stragglers), which is served
//! after every change of the table and by a periodic sweep.
//!
//! Lock order: shard → flow → this table.

use std::collections::{BTreeSet, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use ahash::HashMap;
use bytes::Bytes;
use keylane_source::SourceWaker;
use parking_lot::Mutex;
use smallvec::SmallVec;

use super::independent::IndependentTopics;
use super::permits::Waiter;
use super::report::CallReport;
use super::rules::Rules;
use crate::config::{Calls, Config, Effect, Limits, Rate, Rule, Tenants};
use crate::control::{TenantStatus, TenantUsage};
use crate::observer::Event;
use crate::pipeline::shared::failure::{Exhaustion, Suspicion};
use crate::pipeline::shared::tenant::{Tenant, TenantId, id_hasher};

mod account;
mod direct;
mod fairness;
mod holds;
mod independent;
mod laggard;
mod outage;
mod running;
mod stragglers;
mod sweep;
mod turn;
mod usage;
mod workers;

pub(super) use account::Standing;
pub(crate) use fairness::Time;
pub(crate) use turn::{Denial, Ended, Grant, Request, Role, Success};
pub(crate) use workers::WorkerLimits;

use self::account::{Account, ConsumerContext};
use self::direct::{DirectCalls, Watchlist};
use self::independent::Share;
use self::laggard::Laggard;
use self::outage::Peers;
use self::workers::Workers;

/// The minimum table size for an eviction. Idle tenants are evicted each time the table has
/// doubled.
const EVICT_MIN: usize = 1_024;
/// The maximum number of idle tenants that remain after an eviction.
const IDLE_MAX: usize = 25_000;

/// The accounts of a consumer's tenants.
pub(crate) struct TenantTable {
    state: Mutex<State>,
    /// For each shard, whether it has pending notices to request admission for a tenant again.
    has_notices: Box<[AtomicBool]>,
    shards: OnceLock<Box<[Weak<dyn Waiter>]>>,
    exchange: SharedLimits,
    hasher: ahash::RandomState,
    laggard: Laggard,
    direct: DirectCalls,
    watchlist: Arc<Watchlist>,
    /// The number of rule changes. It matches the count in flow control's `View`, but is updated
    /// earlier. Written under the lock.
    rule_changes: AtomicU64,
    waker: SourceWaker,
    holds_on_try_later: bool,
    mixes_batches: bool,
    /// Whether there is a spill file. With a spill file, the consumer can read past any tenant's
    /// backlog.
    spills: bool,
    /// The most workers that calls in order of arrival may use.
    direct_workers: usize,
    /// Whether tenants must be served in fair order, because some tenant has a weight, or a limit
    /// applies to all tenants. Written under the lock.
    needs_fair_order: AtomicBool,
}

/// The [`WorkerLimits`], which flow control sets without the table's lock.
#[derive(Default)]
struct SharedLimits {
    ceiling: AtomicUsize,
    total: AtomicUsize,
}

/// Upper bounds on the tenants' rates, for named tenants and for all others.
#[derive(Default)]
struct Caps {
    named: HashMap<Bytes, Rate>,
    others: Option<Rate>,
}

struct State {
    /// The latest `now` that any thread has passed in, so that time never runs backwards.
    now: Instant,
    /// The accounts are boxed to keep the table small. Any thread may reallocate it, and the
    /// allocator then retains the old table's memory.
    accounts: HashMap<TenantId, Box<Account>>,
    evict_at: usize,
    defaults: Limits,
    independent: IndependentTopics,
    rules: Arc<Rules>,
    caps: Caps,
    batch_max: usize,
    is_per_key: bool,
    hide_keys: bool,
    give_up_after: Option<Duration>,
    workers: Workers,
    /// Whether the last call result was a success, ignoring tenants that are down. See [`Peers`].
    are_working: bool,
    watchlist: Arc<Watchlist>,
    /// The tenants that have had a running call since the last sweep for overdue calls.
    busy: Vec<TenantId>,
    sweep_at: Option<Instant>,
    /// The tenants that are waiting for free workers. Whenever a call ends, the first tenant in
    /// this list is checked again.
    crowded: VecDeque<TenantId>,
    timers: BTreeSet<(Instant, TenantId)>,
    /// The deadline for the source thread's next `tick`.
    due: Option<Instant>,
    notices: Vec<Vec<TenantId>>,
    /// The shards to wake once the lock is released.
    woken: SmallVec<usize, 2>,
    events: Vec<Event>,
}

impl TenantTable {
    pub(super) fn new(
        (config, tenants): (&Config, &Tenants),
        batch_max: usize,
        waker: SourceWaker,
        now: Instant,
    ) -> Self {
        let breaker = config.flow.breaker().unwrap_or_default();
        let independent = IndependentTopics::new(config);
        let direct_workers = independent.direct_workers();
        let state = State {
            now,
            accounts: HashMap::default(),
            evict_at: EVICT_MIN,
            defaults: tenants.limits.or(Limits::default().circuit_breaker(breaker)),
            rules: Arc::default(),
            caps: Caps::default(),
            batch_max,
            is_per_key: config.is_per_key,
            hide_keys: config.hide_keys,
            give_up_after: independent::abandon_after(config),
            workers: Workers::new(&independent),
            independent,
            are_working: false,
            watchlist: Arc::default(),
            busy: Vec::new(),
            sweep_at: None,
            crowded: VecDeque::new(),
            timers: BTreeSet::new(),
            due: None,
            notices: vec![Vec::new(); config.shards],
            woken: SmallVec::new(),
            events: Vec::new(),
        };
        let needs_fair_order = AtomicBool::new(state.needs_fair_order());
        let table = Self {
            watchlist: Arc::clone(&state.watchlist),
            state: Mutex::new(state),
            has_notices: (0..config.shards).map(|_| AtomicBool::new(false)).collect(),
            shards: OnceLock::new(),
            exchange: SharedLimits::default(),
            hasher: id_hasher(config.seed),
            laggard: Laggard::default(),
            direct: DirectCalls::default(),
            rule_changes: AtomicU64::new(0),
            waker,
            holds_on_try_later: tenants.holds_on_try_later,
            mixes_batches: tenants.mixes_batches,
            spills: config.spill.is_some(),
            direct_workers,
            needs_fair_order,
        };
        table.set_limits(WorkerLimits::all(usize::MAX));
        table.add_independent_topics();
        table
    }

    /// Registers the shards, in order of index, so that notices can wake them.
    pub(crate) fn connect(&self, shards: impl Iterator<Item = Arc<impl Waiter>>) {
        self.shards.get_or_init(|| shards.map(|shard| Arc::downgrade(&shard) as _).collect());
    }

    pub(crate) fn named(&self, name: &[u8]) -> Tenant {
        Tenant::new(Some(name), self.hasher.hash_one(name))
    }

    pub(super) fn set_limits(&self, limits: WorkerLimits) {
        self.exchange.ceiling.store(limits.ceiling, Ordering::Relaxed);
        self.exchange.total.store(limits.total, Ordering::Relaxed);
    }

    /// Returns whether a healthy tenant is waiting only because workers are kept free for others.
    pub(super) fn is_crowded(&self) -> bool {
        let state = self.state.lock();
        let mut crowded = state.crowded.iter().filter_map(|id| state.accounts.get(id));
        crowded.any(|account| account.lacks_workers(&state.workers, state.now))
    }

    /// Returns the number of rule changes. If this is called after an admission, the count includes
    /// every change that the admission was based on.
    pub(crate) fn rule_changes(&self) -> u64 {
        self.rule_changes.load(Ordering::Relaxed)
    }

    pub(crate) fn laggard(&self) -> &Laggard {
        &self.laggard
    }

    pub(crate) fn direct(&self) -> &DirectCalls {
        &self.direct
    }

    pub(crate) fn watchlist(&self) -> &Watchlist {
        &self.watchlist
    }

    /// Returns whether every call must go through fair queuing, because a tenant has a weight or a
    /// limit applies to all tenants. This rules out [`DirectCalls`].
    pub(crate) fn needs_fair_order(&self) -> bool {
        self.needs_fair_order.load(Ordering::SeqCst)
    }

    pub(crate) fn mixes_batches(&self) -> bool {
        self.mixes_batches
    }

    /// Returns the number of workers and the number of shards. Returns `None` if there are too few
    /// workers or there is a spill file. In those cases, short calls must not be served in order of
    /// arrival.
    pub(crate) fn many_workers(&self) -> Option<(usize, usize)> {
        let workers = self.exchange.total.load(Ordering::Relaxed).min(self.direct_workers);
        (workers::are_many(workers) && !self.spills).then_some((workers, self.has_notices.len()))
    }

    pub(crate) fn has_notices(&self, shard: usize) -> bool {
        self.has_notices[shard].load(Ordering::SeqCst)
    }

    /// Takes the shard's notices: the tenants for which it should request admission again.
    pub(crate) fn take_notices(&self, shard: usize) -> Vec<TenantId> {
        if !self.has_notices(shard) {
            return Vec::new();
        }
        let mut state = self.state.lock();
        self.has_notices[shard].store(false, Ordering::SeqCst);
        std::mem::take(&mut state.notices[shard])
    }

    /// Admits a call of `tenant`, unless another tenant should go first, or the shard has to queue.
    pub(crate) fn admit(
        &self,
        tenant: &Tenant,
        request: Request,
        now: Instant,
    ) -> Result<Grant, Denial> {
        self.update(tenant, now, |account, workers, now| {
            workers.note(tenant.id(), now);
            account.admit(request, workers, now)
        })
    }

    /// Removes the shard from the tenant's queue.
    pub(crate) fn withdraw(&self, tenant: &Tenant, shard: usize, now: Instant) {
        self.update(tenant, now, |account, _, _| account.withdraw(shard));
    }

    /// Refunds the unused part of a grant. If `used` is zero, the call did not start at all.
    pub(crate) fn refund(&self, tenant: &Tenant, grant: Grant, used: usize, now: Instant) {
        if used == 0 || (used < grant.messages && grant.has_tokens) {
            self.update(tenant, now, |account, _, now| account.refund(grant, used, now));
        }
    }

    /// Counts another running call for work that outlives its admitted call: a ticket, or the
    /// remainder of a call that was cut.
    pub(crate) fn extend(&self, tenant: &Tenant, now: Instant) {
        self.update(tenant, now, |account, workers, now| {
            workers.note(tenant.id(), now);
            account.usage.start_call();
        });
    }

    /// Records a successful call that has bypassed fair queuing. Only a sample of such calls is
    /// reported here.
    pub(crate) fn record_direct(&self, tenant: TenantId, started: Instant, now: Instant) {
        self.change(now, |state| {
            state.workers.note(tenant, state.now);
            state.note_success(started, now);
        });
    }

    /// Records the end of a call or a ticket. Returns the tenant's new virtual time (its weighted
    /// use of listener time).
    pub(crate) fn end(&self, tenant: &Tenant, ended: Ended, now: Instant) -> Time {
        self.change(now, |state| {
            if let Some(success) = ended.success {
                state.note_success(success.started, now);
            }
            let time = state.update(tenant, |account, workers, latest| {
                if let Some(Success { started, is_retry }) = ended.success {
                    account.record_success(is_retry, started, latest);
                }
                account.end(ended, workers, now)
            });
            state.serve_next_crowded();
            time
        })
    }

    /// Lets the next probe of the tenant's open breaker start without its delay.
    pub(super) fn probe_at_once(&self, tenant: &Tenant, now: Instant) {
        self.update(tenant, now, |account, _, now| account.probe_at_once(now));
    }

    pub(crate) fn record_success(
        &self,
        tenant: &Tenant,
        is_retry: bool,
        started: Instant,
        now: Instant,
    ) {
        self.change(now, |state| {
            state.note_success(started, now);
            state.update(tenant, |account, _, now| account.record_success(is_retry, started, now));
        });
    }

    /// Records a call in its tenant's breaker. Returns `None` if it has no tenant, or the tenant
    /// has no breaker.
    pub(super) fn record(
        &self,
        report: &mut CallReport,
        is_outage: bool,
        now: Instant,
    ) -> Option<Standing> {
        let tenant = report.tenant.clone()?;
        self.change(now, |state| {
            if !report.succeeded.is_empty() {
                state.note_success(report.started, now);
            }
            let (mut are_working, give_up_after) = (state.are_working, state.give_up_after);
            let standing = state.update(&tenant, |account, workers, now| {
                let peers = Peers {
                    evidence: workers.stragglers.evidence(),
                    are_working: &mut are_working,
                    outage_time: report.outage_time,
                };
                account.record(report, ConsumerContext { peers, is_outage, give_up_after }, now)
            });
            state.are_working = are_working;
            standing
        })
    }

    /// Returns whether the tenant's breaker has opened at or after the `since` time. If so, the
    /// failed attempts before that opening do not count.
    pub(crate) fn has_opened_since(&self, tenant: &Tenant, since: Instant) -> bool {
        self.state.lock().accounts.get(&tenant.id()).is_some_and(|it| it.has_opened_since(since))
    }

    /// Applies [`Breaker::judge`](super::breaker::Breaker::judge) with the tenant's breaker.
    pub(super) fn judge(&self, tenant: &Tenant, blame: &Suspicion, now: Instant) -> Exhaustion {
        self.update(tenant, now, |account, _, now| account.judge(blame, now))
    }

    pub(super) fn set_rules(&self, rules: &Arc<Rules>, now: Instant) {
        self.change(now, |state| {
            state.rules = Arc::clone(rules);
            self.rule_changes.fetch_add(1, Ordering::Relaxed);
            rules.tenants().for_each(|name| state.update(&self.named(name), |_, _, _| ()));
            for id in state.sorted_ids() {
                let account = state.accounts.get_mut(&id).expect("it was listed");
                account.configure(rules, state.defaults, state.batch_max, state.now);
                account.update_watchlist(&state.watchlist);
                state.settle(id);
            }
            self.needs_fair_order.store(state.needs_fair_order(), Ordering::SeqCst);
        });
    }

    pub(crate) fn set_caps(&self, named: HashMap<Bytes, Rate>, others: Option<Rate>, now: Instant) {
        self.change(now, |state| {
            let capped: Vec<_> = named.keys().map(|name| self.named(name)).collect();
            state.caps = Caps { named, others };
            capped.iter().for_each(|tenant| state.update(tenant, |_, _, _| ()));
            for id in state.sorted_ids() {
                let account = state.accounts.get_mut(&id).expect("it was listed");
                if account.set_cap(&state.caps, state.batch_max, state.now) {
                    account.update_watchlist(&state.watchlist);
                    state.settle(id);
                }
            }
            self.needs_fair_order.store(state.needs_fair_order(), Ordering::SeqCst);
        });
    }

    pub(crate) fn take_usage(&self, now: Instant) -> Vec<TenantUsage> {
        self.state.lock().accounts.values_mut().filter_map(|it| it.take_usage(now)).collect()
    }

    /// Runs the timers that are due, and returns the events to report.
    pub(super) fn tick(&self, now: Instant) -> Vec<Event> {
        self.change(now, |state| {
            while let Some(&(_, id)) = state.timers.first().filter(|(at, _)| *at <= state.now) {
                state.timers.pop_first();
                state.accounts.get_mut(&id).into_iter().for_each(|account| account.due = None);
                state.settle(id);
            }
            if state.sweep_at.take_if(|at| *at <= state.now).is_some() {
                state.sweep();
            }
            state.due = state.next_timer();
            std::mem::take(&mut state.events)
        })
    }

    pub(super) fn next_due(&self) -> Option<Instant> {
        self.state.lock().due
    }

    /// Adds the tenant's flow-control state to `status`.
    pub(crate) fn describe(&self, tenant: &Tenant, status: &mut TenantStatus, now: Instant) {
        let state = self.state.lock();
        match state.accounts.get(&tenant.id()) {
            Some(account) => account.describe(status, now),
            None => {
                Account::new(tenant, &state.rules, state.defaults, 1, now).describe(status, now);
            }
        }
    }

    fn update<T>(
        &self,
        tenant: &Tenant,
        now: Instant,
        change: impl FnOnce(&mut Account, &mut Workers, Instant) -> T,
    ) -> T {
        self.change(now, |state| state.update(tenant, change))
    }

    /// Runs the `change` closure under the lock. Then wakes the shards that have new notices, and
    /// the source thread if it has to tick earlier.
    fn change<T>(&self, now: Instant, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state.lock();
        state.now = state.now.max(now);
        let limits = WorkerLimits {
            ceiling: self.exchange.ceiling.load(Ordering::Relaxed),
            total: self.exchange.total.load(Ordering::Relaxed),
        };
        state.workers.set_limits(limits, self.direct.running());
        let result = change(&mut state);
        state.serve_first_straggler();
        self.direct.allow(state.workers.room_for_direct_calls());
        let due = if state.events.is_empty() { state.next_timer() } else { Some(state.now) };
        let wakes = due.is_some_and(|due| state.due.is_none_or(|planned| due < planned));
        state.due = if wakes { due } else { state.due };
        let woken = std::mem::take(&mut state.woken);
        woken.iter().for_each(|&shard| self.has_notices[shard].store(true, Ordering::SeqCst));
        drop(state);
        let shards = woken.iter().filter_map(|&shard| self.shards.get()?[shard].upgrade());
        shards.for_each(Waiter::permit_granted);
        if wakes {
            self.waker.wake();
        }
        result
    }
}

impl State {
    /// Returns the tenants' ids in a fixed order, so that simulations are reproducible.
    fn sorted_ids(&self) -> Vec<TenantId> {
        let mut ids: Vec<_> = self.accounts.keys().copied().collect();
        ids.sort_unstable();
        ids
    }

    fn needs_fair_order(&self) -> bool {
        let is_weight =
            |rule: &Rule| matches!(rule.effect, Effect::Limit(it) if it.weight.is_some());
        let Limits { concurrency, rate, .. } = self.defaults;
        concurrency.flatten().is_some()
            || rate.flatten().or(self.caps.others).is_some()
            || self.rules.all().iter().any(is_weight)
    }

    fn next_timer(&self) -> Option<Instant> {
        self.timers.first().map(|(at, _)| *at).into_iter().chain(self.sweep_at).min()
    }

    fn note_success(&mut self, started: Instant, ended: Instant) {
        self.are_working = true;
        self.workers.stragglers.record_success(started, ended);
    }

    fn update<T>(
        &mut self,
        tenant: &Tenant,
        change: impl FnOnce(&mut Account, &mut Workers, Instant) -> T,
    ) -> T {
        if self.accounts.len() >= self.evict_at {
            self.evict();
        }
        let new = || {
            let mut new =
                Account::new(tenant, &self.rules, self.defaults, self.batch_max, self.now);
            new.set_credit(self.is_per_key);
            if let Some(topic) = self.independent.get(tenant.name()) {
                new.set_credit(matches!(topic.calls, Calls::PerKey { .. }));
                new.share = Some(Share::of(topic));
                new.configure(&self.rules, self.defaults, self.batch_max, self.now);
            }
            new.set_cap(&self.caps, self.batch_max, self.now);
            new
        };
        let account = self.accounts.entry(tenant.id()).or_insert_with(|| Box::new(new()));
        let before = account.occupant();
        let result = change(account, &mut self.workers, self.now);
        let after = account.occupant();
        self.workers.replace(before, after, self.now);
        account.update_watchlist(&self.watchlist);
        account.record_call_usage();
        let needs_settling = account.needs_settling();
        if after.running + after.joined > 0 && !std::mem::replace(&mut account.is_swept, true) {
            self.busy.push(tenant.id());
            self.plan_sweep();
        }
        if needs_settling {
            self.settle(tenant.id());
        }
        result
    }

    /// Re-evaluates a tenant: notifies as many of its queued shards as may start a call, and
    /// schedules the next check.
    fn settle(&mut self, id: TenantId) {
        let Some(account) = self.accounts.get_mut(&id) else { return };
        self.events.extend(account.take_events(self.hide_keys, self.now));
        account.join_stragglers(&mut self.workers, self.now);
        let due = account.notify_shards(&self.workers, self.now, |shard| {
            self.notices[shard].push(id);
            self.woken.push(shard);
        });
        if let Some(due) = due.filter(|due| account.due.is_none_or(|planned| *due < planned)) {
            account.due.replace(due).map(|planned| self.timers.remove(&(planned, id)));
            self.timers.insert((due, id));
        }
        if !account.is_crowded && account.waits_for_workers(&self.workers, self.now) {
            account.is_crowded = true;
            self.crowded.push_back(id);
        }
    }

    /// Evicts idle tenants beyond `IDLE_MAX`. Unrestricted tenants go first, least recently used
    /// first.
    fn evict(&mut self) {
        // Keep a tenant that has a rule or a rate cap, so that its calls cannot bypass this table.
        let is_named = |name| self.rules.names_tenant(name) || self.caps.named.contains_key(name);
        let unnamed = self.accounts.iter().filter(|(_, it)| !is_named(it.name()));
        let idle = unnamed.filter_map(|(id, it)| Some((it.eviction_rank(self.now)?, *id)));
        let mut idle: Vec<_> = idle.collect();
        idle.sort_unstable();
        let surplus = idle.len().saturating_sub(IDLE_MAX);
        for (_, id) in &idle[..surplus] {
            self.accounts.remove(id).expect("it was listed").leave(&self.watchlist);
        }
        self.evict_at = EVICT_MIN.max(2 * self.accounts.len());
        self.accounts.shrink_to(self.evict_at);
    }
}

#[cfg(test)]
mod tests;
