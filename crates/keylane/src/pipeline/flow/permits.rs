//! Limits the number of concurrent calls across all shards.
//!
//! A thread holds a permit for one call or one [time slice](Permit::time_slice), a ticket holds it
//! until it is settled, and an async task for as many calls as it runs in a row. A *grant* is a
//! permit that is reserved for a waiting shard. The *quota* limits how many more calls may start.
//!
//! If demand exceeds the limit, grants follow the shards' [turns](crate::pipeline::shared::turn).
//! Shards that publish no turn converge on equal shares, and the same order decides the grants that
//! are due to the shards which were passed over.
//!
//! Invariants:
//!
//! 1. *No permit is free while a shard waits*, unless the quota is used up. A released permit is
//!    granted to a waiting shard, and that shard is woken.
//! 2. *A woken shard either takes the permits granted to it, or withdraws*, which passes them to
//!    other shards.
//! 3. *The [bypass] is open only while there is no quota, no waiter and no grant.* Its allowance is
//!    the limit minus the permits that were taken under the lock, and each change under the lock
//!    closes it first. So a release either happens before the bypass closes and is counted, or sees
//!    it closed and takes the lock.
//!
//! The models `permit`, `bypass` and `lower` in `keylane-verify` check this with loom.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use smallvec::SmallVec;

use self::bypass::Bypass;
use crate::control::CallUsage;
use crate::pipeline::shared::turn::{Overtakes, Turn};
use crate::sync::{Mutex, MutexGuard};

mod bypass;

/// A thread may keep a permit for this duration multiplied by the number of permits. So permits
/// change hands at most 10,000 times per second in total. A waiting shard waits this long for each
/// shard ahead of it in the queue.
const SLICE_PER_PERMIT: Duration = Duration::from_micros(100);
const SLICE_MAX: Duration = Duration::from_millis(50);

/// How long an async task keeps a permit that another shard is waiting for. Handing a permit over
/// ends one task and spawns another.
pub(crate) const QUANTUM: Duration = Duration::from_millis(1);

/// How strictly permits are divided among the shards. The limit is exact in both cases.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Shares {
    /// Each permit is counted for its shard.
    #[default]
    Strict,
    /// Free permits are taken without the lock, and are not counted per shard. While shards wait, a
    /// thread keeps its permit for a [time slice](Permit::time_slice).
    Loose,
}

/// A shard that can wait for permits.
pub(crate) trait Waiter: Send + Sync + 'static {
    fn permit_granted(self: Arc<Self>);
}

/// A fair semaphore whose waiters are shards.
pub(crate) struct Permits {
    state: Mutex<State>,
    /// A shard with more permits than this should release one. This and `is_over_limit` are hints
    /// that tasks read without the lock.
    fair_share: AtomicUsize,
    is_over_limit: AtomicBool,
    has_quota: AtomicBool,
    limit: AtomicUsize,
    /// The concurrency limit while threads share permits in [time slices](Permit::time_slice),
    /// otherwise zero.
    taking_turns: AtomicUsize,
    bypass: Bypass,
}

#[derive(Default)]
struct State {
    limit: usize,
    /// The number of permits in use or granted, excluding those taken through the lock-free bypass.
    taken: usize,
    /// The number of permits in use from the lock-free bypass, as of the last update.
    bypassed: usize,
    /// The number of permits that are granted but not yet in use.
    granted: usize,
    /// How many more calls may start, including granted ones. `None` means unlimited.
    quota: Option<usize>,
    shares: Shares,
    accounts: Vec<Account>,
    /// Waiting shards by [rank](Account::rank).
    queue: BTreeMap<(usize, i64), Request>,
    requests: i64,
    overtakes: Overtakes,
    usage: CallUsage,
}

/// The permits of one shard.
#[derive(Default)]
struct Account {
    /// The number of permits that the shard is using or has been granted.
    held: usize,
    granted: usize,
    /// The sequence number of the shard's latest request. It is negated for a priority request, so
    /// that the request sorts first.
    request: i64,
    turn: Option<Turn>,
}

struct Request {
    shard: usize,
    wanted: usize,
    waiter: Weak<dyn Waiter>,
}

/// Whether shards are waiting for permits, and how many permits are granted but not yet in use.
pub(super) struct Demand {
    pub(super) has_waiters: bool,
    pub(super) granted: usize,
}

/// The right to run one call at a time. The permit is released on drop.
pub(crate) struct Permit {
    permits: Arc<Permits>,
    /// The shard that the permit is counted for. `None` if the permit came from the bypass.
    shard: Option<usize>,
}

impl Permits {
    pub(crate) fn new(limit: usize) -> Arc<Self> {
        let permits = Self {
            state: Mutex::default(),
            fair_share: AtomicUsize::default(),
            is_over_limit: AtomicBool::default(),
            has_quota: AtomicBool::default(),
            limit: AtomicUsize::default(),
            taking_turns: AtomicUsize::default(),
            bypass: Bypass::closed(),
        };
        permits.set_limit(limit);
        Arc::new(permits)
    }

    /// Changes the limit. A lower limit takes effect as running calls end.
    pub(crate) fn set_limit(&self, limit: usize) {
        self.update(|state| state.limit = limit);
    }

    pub(crate) fn limit(&self) -> usize {
        self.limit.load(Ordering::Relaxed)
    }

    pub(crate) fn has_quota(&self) -> bool {
        self.has_quota.load(Ordering::Relaxed)
    }

    /// Returns whether all permits together would change hands at most once per [`QUANTUM`], if each
    /// did so after every call of this length.
    pub(crate) fn can_afford_handover(&self, call: Duration) -> bool {
        call >= QUANTUM.saturating_mul(u32::try_from(self.limit()).unwrap_or(u32::MAX))
    }

    /// Sets the turn of a shard's requests. `None` leaves the shard with its equal share.
    pub(crate) fn set_turn(&self, shard: usize, turn: Option<Turn>) {
        self.state.lock().account(shard).turn = turn;
    }

    /// Changes the limit, the quota and how permits are shared.
    pub(super) fn set_limits(&self, limit: usize, quota: usize, shares: Shares) -> Demand {
        let new = (limit, Some(quota).filter(|quota| *quota < usize::MAX), shares);
        let mut state = self.state.lock();
        // Every flow-control update calls this, usually with unchanged values.
        if (state.limit, state.quota, state.shares) != new {
            self.update_locked(state, |state| (state.limit, state.quota, state.shares) = new);
            state = self.state.lock();
        }
        Demand { has_waiters: !state.queue.is_empty(), granted: state.granted }
    }

    pub(super) fn in_use(&self) -> usize {
        let state = self.state.lock();
        state.taken - state.granted + self.bypass.in_use()
    }

    /// Returns the usage since the last call. It omits the bypass.
    pub(crate) fn take_usage(&self) -> CallUsage {
        let state = &mut *self.state.lock();
        let usage = std::mem::take(&mut state.usage);
        state.record_usage();
        usage
    }

    /// Gives a waiting shard priority when the quota next allows a call.
    pub(crate) fn promote(&self, shard: usize) {
        let state = &mut *self.state.lock();
        let rank = state.account(shard).rank();
        if let Some(request) = state.queue.remove(&rank) {
            state.requests += 1;
            state.accounts[shard].request = -state.requests;
            state.queue.insert(state.accounts[shard].rank(), request);
        }
    }

    /// Takes a permit. If none is available, queues the shard with a request for the `wanted`
    /// number of permits, and returns `None`.
    pub(crate) fn acquire(
        self: &Arc<Self>,
        shard: usize,
        wanted: usize,
        waiter: &Arc<impl Waiter>,
    ) -> Option<Permit> {
        let bypass =
            || self.bypass.enter().then(|| Permit { permits: Arc::clone(self), shard: None });
        if let Some(permit) = bypass() {
            return Some(permit);
        }
        let state = self.state.lock();
        // The lock-free bypass may have been closed only briefly, for one update. Retry the bypass
        // first. An update here would close the bypass again, and force more threads to take the
        // lock.
        if let Some(permit) = bypass() {
            return Some(permit);
        }
        let is_acquired = self.update_locked(state, |state| {
            let is_acquired = state.take(shard);
            if !is_acquired {
                let waiter = Arc::downgrade(waiter);
                state.enqueue(Request { shard, wanted, waiter });
            }
            is_acquired
        });
        is_acquired.then(|| Permit { permits: Arc::clone(self), shard: Some(shard) })
    }

    /// Removes the shard from the queue, and passes the permits reserved for it to other waiting
    /// shards.
    pub(crate) fn withdraw(&self, shard: usize) {
        if self.is_bypassed() {
            return;
        }
        self.update(|state| {
            let rank = state.account(shard).rank();
            state.queue.remove(&rank);
            state.revoke_grants(shard);
        });
    }

    /// Returns whether at least an eighth of the permits are free.
    pub(crate) fn has_spare(&self) -> bool {
        let state = self.state.lock();
        state.taken + self.bypass.in_use() + (state.limit / 8).max(1) <= state.limit
    }

    pub(crate) fn has_grant(&self, shard: usize) -> bool {
        !self.is_bypassed() && self.state.lock().account(shard).granted > 0
    }

    /// Returns the length of a [time slice](Permit::time_slice), which is zero unless threads are
    /// waiting for a fixed limit.
    pub(crate) fn time_slice(&self) -> Duration {
        let permits = self.taking_turns.load(Ordering::Relaxed);
        SLICE_MAX.min(SLICE_PER_PERMIT * u32::try_from(permits).unwrap_or(u32::MAX))
    }

    fn is_bypassed(&self) -> bool {
        self.bypass.is_open()
    }

    /// Applies a change, then grants the permits that are free.
    fn update<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        self.update_locked(self.state.lock(), change)
    }

    fn update_locked<T>(
        &self,
        mut state: MutexGuard<'_, State>,
        change: impl FnOnce(&mut State) -> T,
    ) -> T {
        state.bypassed = self.bypass.close();
        // Grant free permits before the change. A thread may have released a permit through the
        // bypass without having reached the lock yet. If a queued shard took that permit without a
        // grant, the shard would stay queued and get a second permit.
        let mut woken: SmallVec<_, 2> = std::iter::from_fn(|| state.grant()).collect();
        let result = change(&mut state);
        woken.extend(std::iter::from_fn(|| state.grant()));
        state.record_usage();
        let is_loose = state.shares == Shares::Loose && state.quota.is_none();
        let has_waiters = !state.queue.is_empty();
        if is_loose && !has_waiters && state.granted == 0 && state.used() <= state.limit {
            self.bypass.open(state.limit - state.taken);
        }
        let taking_turns = if is_loose && has_waiters { state.limit } else { 0 };
        self.taking_turns.store(taking_turns, Ordering::Relaxed);
        self.limit.store(state.limit, Ordering::Relaxed);
        self.has_quota.store(state.quota.is_some(), Ordering::Relaxed);
        self.fair_share.store(state.fair_share(), Ordering::Relaxed);
        self.is_over_limit.store(state.used() > state.limit, Ordering::Relaxed);
        drop(state);
        woken.iter().filter_map(Weak::upgrade).for_each(Waiter::permit_granted);
        result
    }
}

impl Account {
    /// Returns the shard's sort key in the queue: fewest permits first, then oldest request first.
    fn rank(&self) -> (usize, i64) {
        (self.held, self.request)
    }
}

impl State {
    fn account(&mut self, shard: usize) -> &mut Account {
        if shard >= self.accounts.len() {
            self.accounts.resize_with(shard + 1, Account::default);
        }
        &mut self.accounts[shard]
    }

    fn take(&mut self, shard: usize) -> bool {
        if self.quota == Some(0) && self.account(shard).granted > 0 {
            self.revoke_grants(shard);
        }
        if self.account(shard).granted > 0 {
            self.accounts[shard].granted -= 1;
            self.granted -= 1;
        } else if self.has_free() {
            self.accounts[shard].held += 1;
            self.taken += 1;
        } else {
            return false;
        }
        self.use_quota();
        true
    }

    fn used(&self) -> usize {
        self.taken + self.bypassed
    }

    fn record_usage(&mut self) {
        self.usage.record(self.taken, !self.queue.is_empty());
    }

    fn has_quota(&self) -> bool {
        self.quota.is_none_or(|quota| self.granted < quota)
    }

    fn use_quota(&mut self) {
        self.quota = self.quota.map(|quota| quota - 1);
    }

    fn has_free(&self) -> bool {
        self.used() < self.limit && self.has_quota()
    }

    fn revoke_grants(&mut self, shard: usize) {
        let granted = std::mem::take(&mut self.account(shard).granted);
        self.granted -= granted;
        self.release(shard, granted);
    }

    /// Queues a request. A shard that is already queued keeps its position.
    fn enqueue(&mut self, request: Request) {
        let account = &mut self.accounts[request.shard];
        if !self.queue.contains_key(&account.rank()) {
            self.requests += 1;
            account.request = self.requests;
        }
        self.queue.insert(account.rank(), request);
    }

    fn release(&mut self, shard: usize, permits: usize) {
        let account = &mut self.accounts[shard];
        let request = self.queue.remove(&account.rank());
        account.held -= permits;
        self.taken -= permits;
        request.into_iter().for_each(|request| self.enqueue(request));
    }

    /// Removes the next request to grant.
    fn pop_request(&mut self) -> Option<Request> {
        let fair = self.fair_rank()?;
        let with_turn = |(rank, request): (&(usize, i64), &Request)| {
            Some((self.accounts[request.shard].turn?, *rank))
        };
        let first = self.queue.iter().filter_map(with_turn).min();
        // If all shards have turns with the same lag, each one's message becomes the oldest.
        let has_other_lag = |request: &Request| {
            self.accounts[request.shard].turn.map(|it| it.lag) != first.map(|(it, _)| it.lag)
        };
        let may_starve = self.queue.values().any(has_other_lag);
        let rank = match first {
            Some((_, rank)) if !may_starve || self.overtakes.allows_another() => rank,
            _ => fair,
        };
        self.overtakes.record(may_starve && rank != fair);
        self.queue.remove(&rank)
    }

    /// Returns the request that is next for equal shares. If the quota of further calls is a tighter
    /// limit than the permits, that is the oldest one, however many permits its shard holds.
    fn fair_rank(&self) -> Option<(usize, i64)> {
        let rank = match self.quota {
            Some(quota) if quota - self.granted <= self.limit - self.used() => {
                self.queue.keys().min_by_key(|(_, request)| *request)
            }
            _ => self.queue.keys().next(),
        };
        rank.copied()
    }

    fn grant(&mut self) -> Option<Weak<dyn Waiter>> {
        let request = self.has_free().then(|| self.pop_request())??;
        let (account, waiter) = (&mut self.accounts[request.shard], Weak::clone(&request.waiter));
        account.held += 1;
        account.granted += 1;
        self.granted += 1;
        self.taken += 1;
        if request.wanted > 1 {
            self.enqueue(Request { wanted: request.wanted - 1, ..request });
        }
        Some(waiter)
    }

    fn fair_share(&self) -> usize {
        match self.queue.keys().next() {
            None => usize::MAX,
            Some((0, _)) => 0,
            // Allow a shard to hold one permit more than the first waiting shard. Handing that
            // permit over would only reverse the imbalance.
            Some((held, _)) => held + 1,
        }
    }
}

impl Permit {
    /// Returns whether the permit may be used for another call, which counts against the quota.
    pub(crate) fn renew(&self) -> bool {
        if !self.permits.has_quota() {
            return !self.is_over_limit();
        }
        let mut state = self.permits.state.lock();
        let is_renewed = state.has_quota() && state.used() <= state.limit;
        if is_renewed {
            state.use_quota();
        }
        is_renewed
    }

    /// Returns the *time slice*: how long a thread may keep this permit for further calls while
    /// other shards are waiting.
    pub(crate) fn time_slice(&self) -> Duration {
        self.permits.time_slice()
    }

    /// Returns whether a shard should release a permit to a waiting shard. `held` is the number of
    /// permits that the shard holds.
    pub(crate) fn is_contested(&self, held: usize) -> bool {
        held > self.permits.fair_share.load(Ordering::Relaxed)
    }

    /// Returns whether any shard waits for a permit.
    pub(crate) fn is_awaited(&self) -> bool {
        self.is_contested(usize::MAX)
    }

    /// Returns whether the limit was lowered below the number of permits in use.
    pub(crate) fn is_over_limit(&self) -> bool {
        self.permits.is_over_limit.load(Ordering::Relaxed)
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        match self.shard {
            Some(shard) => self.permits.update(|state| state.release(shard, 1)),
            None if self.permits.bypass.leave() => {}
            None => {
                let state = self.permits.state.lock();
                if !self.permits.is_bypassed() {
                    self.permits.update_locked(state, |_| ());
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Waiter for AtomicUsize {
        fn permit_granted(self: Arc<Self>) {
            self.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Acquires all available permits for the shard, and leaves it queued for ten more.
    fn acquire_all(permits: &Arc<Permits>, shard: usize) -> Vec<Permit> {
        std::iter::from_fn(|| permits.acquire(shard, 10, &Arc::new(AtomicUsize::new(0)))).collect()
    }

    #[test]
    fn a_withdrawn_grant_goes_to_the_next_shard() {
        let (permits, wakes) = (Permits::new(1), Arc::new(AtomicUsize::new(0)));
        let [first, ..] = [0, 1, 2].map(|shard| permits.acquire(shard, 1, &wakes));
        drop(first);
        assert!(permits.acquire(0, 1, &wakes).is_none(), "it is reserved for shard 1");
        permits.withdraw(1);
        assert_eq!([0, 1, 2].map(|shard| permits.has_grant(shard)), [false, false, true]);
        assert_eq!(wakes.load(Ordering::Relaxed), 2);
    }

    #[test]
    fn permits_from_the_bypass_count_against_a_later_limit() {
        let (permits, wakes) = (Permits::new(3), Arc::new(AtomicUsize::new(0)));
        permits.set_limits(3, usize::MAX, Shares::Loose);
        let locked = permits.state.lock();
        let [first, second, third] = [0, 1, 2].map(|shard| permits.acquire(shard, 1, &wakes));
        drop(third);
        permits.withdraw(2);
        drop(locked);
        permits.set_limit(1);
        assert!(permits.acquire(2, 1, &wakes).is_none());
        drop(first);
        assert!(!permits.has_grant(2));
        drop(second);
        permits.set_limit(usize::MAX);
        assert!(permits.has_grant(2) && !permits.is_bypassed());
        assert!(permits.acquire(2, 1, &wakes).is_some() && permits.is_bypassed());
    }

    #[test]
    fn shards_converge_on_equal_shares() {
        let permits = Permits::new(9);
        let mut first = acquire_all(&permits, 0);
        assert_eq!(acquire_all(&permits, 1).len(), 0);
        while first[0].is_contested(first.len()) {
            first.pop();
        }
        assert_eq!((first.len(), acquire_all(&permits, 1).len()), (5, 4));
    }

    #[test]
    fn only_a_shard_that_could_starve_interrupts_the_order_of_age() {
        use crate::pipeline::shared::turn::Lag;

        let now = crate::time::Clock.now();
        let older = Turn { lag: Lag::Near, since: now };
        let grants_of_newer = |newer| {
            let (permits, wakes) = (Permits::new(0), Arc::new(AtomicUsize::new(0)));
            for (shard, turn) in [(0, newer), (1, Some(older))] {
                permits.set_turn(shard, turn);
                assert!(permits.acquire(shard, 10, &wakes).is_none());
            }
            permits.set_limit(9);
            permits.state.lock().accounts[0].granted
        };
        let newer = |lag| Some(Turn { lag, since: now + QUANTUM });
        assert_eq!([newer(Lag::Near), newer(Lag::Far), None].map(grants_of_newer), [0, 3, 3]);
    }

    #[test]
    fn the_limit_can_shrink_and_grow() {
        let permits = Permits::new(4);
        let mut held = acquire_all(&permits, 0);
        permits.set_limit(1);
        while held[0].is_over_limit() {
            held.pop();
        }
        assert_eq!((held.len(), permits.has_grant(0)), (1, false));
        permits.set_limit(3);
        assert_eq!(acquire_all(&permits, 0).len(), 2);
    }
}
