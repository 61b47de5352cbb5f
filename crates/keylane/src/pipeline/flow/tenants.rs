//! Admits the calls of each tenant, across all shards.
//!
//! A shard chooses a tenant and asks here. If it is denied, it queues in the tenant's [`Account`] and
//! serves other tenants until it gets a *notice*.
//!
//! Invariant: *a queued shard gets a notice when its turn comes.* Whatever can give a tenant room (the
//! end of one of its calls, a timer, new rules) [settles](State::settle) its account. A tenant that
//! only lacks free workers has running calls, whose end does that too.
//!
//! Lock order: shard → flow → this table.

use std::collections::{BTreeSet, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, Instant};

use ahash::HashMap;
use keylane_source::SourceWaker;
use parking_lot::Mutex;
use smallvec::SmallVec;

use super::admission::CallReport;
use super::breaker::Exhaustion;
use super::permits::Waiter;
use super::rules::Rules;
use crate::config::{Config, Limits, Tenants};
use crate::control::TenantStatus;
use crate::observer::Event;
use crate::pipeline::shared::tenant::{Tenant, TenantId};

mod account;
mod fairness;
mod laggard;
mod workers;

pub(crate) use account::{Denial, Grant, Request};
pub(crate) use fairness::Time;

use self::account::Account;
use self::laggard::Laggard;
use self::workers::Workers;

/// Idle tenants are forgotten when the table has doubled, and is at least this large.
const EVICT_MIN: usize = 1_024;
/// The most idle tenants that an eviction keeps.
const IDLE_MAX: usize = 25_000;

/// The accounts of a consumer's tenants.
pub(crate) struct TenantTable {
    state: Mutex<State>,
    /// For each shard, whether it has notices.
    has_notices: Box<[AtomicBool]>,
    shards: OnceLock<Box<[Weak<dyn Waiter>]>>,
    /// The consumer's current limit on concurrent calls.
    limit: AtomicUsize,
    laggard: Laggard,
    /// Counts as the flow's view does, but earlier. Written under the lock.
    rule_changes: AtomicU64,
    waker: SourceWaker,
    holds_on_try_later: bool,
}

struct State {
    /// The latest time that any thread has passed in.
    now: Instant,
    /// Boxed, because any thread may reallocate the table, and its allocator keeps the old one.
    accounts: HashMap<TenantId, Box<Account>>,
    evict_at: usize,
    defaults: Limits,
    rules: Arc<Rules>,
    batch_max: usize,
    hide_keys: bool,
    workers: Workers,
    /// Tenants that wait for free workers. Each end of a call settles the next one.
    crowded: VecDeque<TenantId>,
    timers: BTreeSet<(Instant, TenantId)>,
    /// The source thread ticks by then.
    due: Option<Instant>,
    notices: Vec<Vec<TenantId>>,
    /// The shards to wake once the lock is released.
    woken: SmallVec<[usize; 2]>,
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
        let state = State {
            now,
            accounts: HashMap::default(),
            evict_at: EVICT_MIN,
            defaults: tenants.limits.or(Limits::default().circuit_breaker(breaker)),
            rules: Arc::default(),
            batch_max,
            hide_keys: config.hide_keys,
            workers: Workers::default(),
            crowded: VecDeque::new(),
            timers: BTreeSet::new(),
            due: None,
            notices: vec![Vec::new(); config.shards],
            woken: SmallVec::new(),
            events: Vec::new(),
        };
        Self {
            state: Mutex::new(state),
            has_notices: (0..config.shards).map(|_| AtomicBool::new(false)).collect(),
            shards: OnceLock::new(),
            limit: AtomicUsize::new(usize::MAX),
            laggard: Laggard::default(),
            rule_changes: AtomicU64::new(0),
            waker,
            holds_on_try_later: tenants.holds_on_try_later,
        }
    }

    /// Names the shards, in order, so that a notice can wake them.
    pub(crate) fn connect(&self, shards: impl Iterator<Item = Arc<impl Waiter>>) {
        self.shards.get_or_init(|| shards.map(|shard| Arc::downgrade(&shard) as _).collect());
    }

    pub(super) fn set_limit(&self, calls: usize) {
        self.limit.store(calls, Ordering::Relaxed);
    }

    /// After an admission, this counts at least the rules that it was based on.
    pub(crate) fn rule_changes(&self) -> u64 {
        self.rule_changes.load(Ordering::Relaxed)
    }

    pub(crate) fn laggard(&self) -> &Laggard {
        &self.laggard
    }

    pub(crate) fn has_notices(&self, shard: usize) -> bool {
        self.has_notices[shard].load(Ordering::SeqCst)
    }

    /// The tenants for which this shard should ask again.
    pub(crate) fn take_notices(&self, shard: usize) -> Vec<TenantId> {
        if !self.has_notices(shard) {
            return Vec::new();
        }
        let mut state = self.state.lock();
        self.has_notices[shard].store(false, Ordering::SeqCst);
        std::mem::take(&mut state.notices[shard])
    }

    /// Admits a call, unless another tenant goes first, or the shard has to queue.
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

    /// Takes the shard out of the tenant's queue.
    pub(crate) fn withdraw(&self, tenant: &Tenant, shard: usize, now: Instant) {
        self.update(tenant, now, |account, _, _| account.withdraw(shard));
    }

    /// Takes back what a call of `used` messages left of its grant. An empty call did not start.
    pub(crate) fn refund(&self, tenant: &Tenant, grant: Grant, used: usize, now: Instant) {
        if used == 0 || (used < grant.messages && grant.has_tokens) {
            self.update(tenant, now, |account, _, now| account.refund(grant, used, now));
        }
    }

    /// Counts a ticket, or the remainder of a cut call, which outlives its admitted call.
    pub(crate) fn extend(&self, tenant: &Tenant, now: Instant) {
        self.update(tenant, now, |account, _, _| account.extend());
    }

    /// A call or a ticket has ended. Returns the tenant's time.
    pub(crate) fn end(&self, tenant: &Tenant, charged: Time, took: Duration, now: Instant) -> Time {
        self.change(now, |state| {
            let time =
                state.update(tenant, |account, workers, _| account.end(charged, took, workers));
            if let Some(id) = state.crowded.pop_front() {
                state.accounts.get_mut(&id).into_iter().for_each(|it| it.is_crowded = false);
                state.settle(id);
            }
            time
        })
    }

    /// The listener has postponed a message of the tenant.
    pub(crate) fn postpone(&self, tenant: &Tenant, until: Instant, now: Instant) {
        if self.holds_on_try_later {
            self.update(tenant, now, |account, _, now| account.hold(until, now));
        }
    }

    pub(crate) fn record_success(
        &self,
        tenant: &Tenant,
        is_retry: bool,
        started: Instant,
        now: Instant,
    ) {
        self.update(tenant, now, |account, _, now| account.record_success(is_retry, started, now));
    }

    /// Feeds a call to the tenant's breaker. Returns whether that excuses it; `None`: there is none.
    pub(super) fn record(
        &self,
        report: &mut CallReport<'_>,
        is_outage: bool,
        now: Instant,
    ) -> Option<bool> {
        let tenant = report.tenant.clone()?;
        self.update(&tenant, now, |account, _, now| account.record(report, is_outage, now))
    }

    /// Returns whether the tenant's breaker has opened since then, which refunds earlier attempts.
    pub(crate) fn has_opened_since(&self, tenant: &Tenant, since: Instant) -> bool {
        self.state.lock().accounts.get(&tenant.id()).is_some_and(|it| it.has_opened_since(since))
    }

    /// See [`Breaker::judge`](super::breaker::Breaker::judge).
    pub(super) fn judge(
        &self,
        tenant: &Tenant,
        first_failure: Option<Instant>,
        now: Instant,
    ) -> Exhaustion {
        self.update(tenant, now, |account, _, now| account.judge(first_failure, now))
    }

    pub(super) fn set_rules(&self, rules: &Arc<Rules>, now: Instant) {
        self.change(now, |state| {
            state.rules = Arc::clone(rules);
            self.rule_changes.fetch_add(1, Ordering::Relaxed);
            let mut ids: Vec<_> = state.accounts.keys().copied().collect();
            ids.sort_unstable();
            for id in ids {
                let account = state.accounts.get_mut(&id).expect("it was listed");
                account.configure(rules, state.defaults, state.batch_max, state.now);
                state.settle(id);
            }
        });
    }

    /// Does what is due, and returns the events to report.
    pub(super) fn tick(&self, now: Instant) -> Vec<Event> {
        self.change(now, |state| {
            while let Some(&(_, id)) = state.timers.first().filter(|(at, _)| *at <= state.now) {
                state.timers.pop_first();
                state.accounts.get_mut(&id).into_iter().for_each(|account| account.due = None);
                state.settle(id);
            }
            state.due = state.timers.first().map(|(at, _)| *at);
            std::mem::take(&mut state.events)
        })
    }

    pub(super) fn next_due(&self) -> Option<Instant> {
        self.state.lock().due
    }

    /// Adds what only this table knows.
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

    /// Applies a change, then wakes the shards with notices, and the source thread for a timer.
    fn change<T>(&self, now: Instant, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state.lock();
        state.now = state.now.max(now);
        state.workers.set_limit(self.limit.load(Ordering::Relaxed));
        let result = change(&mut state);
        let first = state.timers.first().map(|(at, _)| *at);
        let due = if state.events.is_empty() { first } else { Some(state.now) };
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
    fn update<T>(
        &mut self,
        tenant: &Tenant,
        change: impl FnOnce(&mut Account, &mut Workers, Instant) -> T,
    ) -> T {
        if self.accounts.len() >= self.evict_at {
            self.evict();
        }
        let new = || Account::new(tenant, &self.rules, self.defaults, self.batch_max, self.now);
        let account = self.accounts.entry(tenant.id()).or_insert_with(|| Box::new(new()));
        let before = account.occupant();
        let result = change(account, &mut self.workers, self.now);
        self.workers.replace(before, account.occupant());
        if account.needs_settling() {
            self.settle(tenant.id());
        }
        result
    }

    /// Sends the notices that the tenant has room for, and plans when to do that again.
    fn settle(&mut self, id: TenantId) {
        let Some(account) = self.accounts.get_mut(&id) else { return };
        self.events.extend(account.take_events(self.hide_keys, self.now));
        let due = account.call_shards(&self.workers, self.now, |shard| {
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

    /// Forgets tenants that have no call and no queued shard, starting with those that lose least.
    fn evict(&mut self) {
        let idle = self.accounts.iter().filter_map(|(id, it)| Some((it.worth(self.now)?, *id)));
        let mut idle: Vec<_> = idle.collect();
        idle.sort_unstable();
        let surplus = idle.len().saturating_sub(IDLE_MAX);
        idle[..surplus].iter().for_each(|(_, id)| drop(self.accounts.remove(id)));
        self.evict_at = EVICT_MIN.max(2 * self.accounts.len());
        self.accounts.shrink_to(self.evict_at);
    }
}

#[cfg(test)]
mod tests;
