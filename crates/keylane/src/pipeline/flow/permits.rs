//! Limits the number of concurrent calls across all shards.
//!
//! A thread holds a permit for one call, a ticket until it is settled, and an async task for as many
//! calls as it runs in a row. Shards that want more than there is converge on equal shares.
//!
//! Invariants:
//!
//! 1. *No permit is free while a shard waits*, unless the quota is used up. A released permit is granted
//!    to the waiting shard that holds the fewest, and that shard is woken.
//! 2. *A woken shard acquires its grants or withdraws*, which passes them on.
//! 3. *The bypass is open only while there is no limit, no quota, no waiter and no grant.* A permit is
//!    then counted in one atomic, without the lock.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use smallvec::SmallVec;

use crate::sync::Mutex;

/// A shard that can wait for permits.
pub(crate) trait Waiter: Send + Sync + 'static {
    fn permit_granted(self: Arc<Self>);
}

/// A fair semaphore whose waiters are shards.
pub(crate) struct Permits {
    state: Mutex<State>,
    /// A shard with more permits than this should release one. Like the next field, it is a hint that
    /// tasks read without the lock.
    fair_share: AtomicUsize,
    is_over_limit: AtomicBool,
    has_quota: AtomicBool,
    /// The number of permits that were taken without the lock, and the flag [`CLOSED`].
    bypass: AtomicUsize,
}

const CLOSED: usize = 1 << (usize::BITS - 1);

#[derive(Default)]
struct State {
    limit: usize,
    /// Permits in use or granted, except those from the bypass.
    taken: usize,
    /// Permits from the bypass, as of the last update.
    bypassed: usize,
    /// Permits that are granted and not yet in use.
    granted: usize,
    /// How many more calls may start, the granted ones included. `None`: any number.
    quota: Option<usize>,
    accounts: Vec<Account>,
    /// Waiting shards by [rank](Account::rank).
    queue: BTreeMap<(usize, i64), Request>,
    requests: i64,
}

/// The permits of one shard.
#[derive(Default)]
struct Account {
    /// In use or granted.
    held: usize,
    granted: usize,
    /// The number of its latest request, negated if it was promoted.
    request: i64,
}

struct Request {
    shard: usize,
    wanted: usize,
    waiter: Weak<dyn Waiter>,
}

/// The shards that wait for permits.
pub(super) struct Demand {
    pub(super) has_waiters: bool,
    pub(super) granted: usize,
}

/// The right to run one call at a time. Dropping it releases it.
pub(crate) struct Permit {
    permits: Arc<Permits>,
    /// `None` if it is from the bypass.
    shard: Option<usize>,
}

impl Permits {
    pub(crate) fn new(limit: usize) -> Arc<Self> {
        let (state, fair_share, is_over_limit, has_quota) = Default::default();
        let permits = Self { state, fair_share, is_over_limit, has_quota, bypass: CLOSED.into() };
        permits.set_limit(limit);
        Arc::new(permits)
    }

    /// Changes the limit. A lower one takes effect as running calls end.
    pub(crate) fn set_limit(&self, limit: usize) {
        self.update(|state| state.limit = limit);
    }

    pub(crate) fn limit(&self) -> usize {
        self.state.lock().limit
    }

    /// Changes the limit and the quota.
    pub(super) fn set_limits(&self, limit: usize, quota: usize) -> Demand {
        let quota = Some(quota).filter(|quota| *quota < usize::MAX);
        let mut state = self.state.lock();
        // Each metered call gets here three times, and mostly changes nothing.
        if (state.limit, state.quota) != (limit, quota) {
            drop(state);
            self.update(|state| (state.limit, state.quota) = (limit, quota));
            state = self.state.lock();
        }
        Demand { has_waiters: !state.queue.is_empty(), granted: state.granted }
    }

    pub(super) fn in_use(&self) -> usize {
        let state = self.state.lock();
        state.taken - state.granted + (self.bypass.load(Ordering::SeqCst) & !CLOSED)
    }

    /// Moves a waiting shard to the front of the queue for the quota.
    pub(crate) fn promote(&self, shard: usize) {
        let state = &mut *self.state.lock();
        let rank = state.account(shard).rank();
        if let Some(request) = state.queue.remove(&rank) {
            state.requests += 1;
            state.accounts[shard].request = -state.requests;
            state.queue.insert(state.accounts[shard].rank(), request);
        }
    }

    /// Takes a permit. If there is none, the shard queues for `wanted` of them.
    pub(crate) fn acquire(
        self: &Arc<Self>,
        shard: usize,
        wanted: usize,
        waiter: &Arc<impl Waiter>,
    ) -> Option<Permit> {
        let enter = |permits| (permits & CLOSED == 0).then(|| permits + 1);
        if self.bypass.fetch_update(Ordering::SeqCst, Ordering::SeqCst, enter).is_ok() {
            return Some(Permit { permits: Arc::clone(self), shard: None });
        }
        let is_acquired = self.update(|state| {
            let is_acquired = state.take(shard);
            if !is_acquired {
                let waiter = Arc::downgrade(waiter);
                state.enqueue(Request { shard, wanted, waiter });
            }
            is_acquired
        });
        is_acquired.then(|| Permit { permits: Arc::clone(self), shard: Some(shard) })
    }

    /// Removes the shard from the queue, and passes its grants on.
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
        state.used() + (state.limit / 8).max(1) <= state.limit
    }

    pub(crate) fn has_grant(&self, shard: usize) -> bool {
        !self.is_bypassed() && self.state.lock().account(shard).granted > 0
    }

    fn is_bypassed(&self) -> bool {
        self.bypass.load(Ordering::SeqCst) & CLOSED == 0
    }

    /// Applies a change, then grants the permits that are free.
    fn update<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state.lock();
        state.bypassed = self.bypass.load(Ordering::SeqCst) & !CLOSED;
        let result = change(&mut state);
        let is_unlimited = state.limit == usize::MAX && state.quota.is_none();
        if !is_unlimited && self.is_bypassed() {
            state.bypassed = self.bypass.fetch_or(CLOSED, Ordering::SeqCst);
        }
        let woken: SmallVec<[_; 2]> = std::iter::from_fn(|| state.grant()).collect();
        if is_unlimited && state.granted == 0 && !self.is_bypassed() {
            self.bypass.fetch_and(!CLOSED, Ordering::SeqCst);
        }
        self.has_quota.store(state.quota.is_some(), Ordering::Relaxed);
        self.fair_share.store(state.fair_share(), Ordering::Relaxed);
        self.is_over_limit.store(state.used() > state.limit, Ordering::Relaxed);
        drop(state);
        woken.iter().filter_map(Weak::upgrade).for_each(Waiter::permit_granted);
        result
    }
}

impl Account {
    /// Fewest permits first, then oldest request first.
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

    /// A shard that is queued already keeps its place.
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

    /// If the quota is scarcer than permits, shards take turns however many permits they hold.
    fn pop_request(&mut self) -> Option<Request> {
        let rank = match self.quota {
            Some(quota) if quota - self.granted <= self.limit - self.used() => {
                *self.queue.keys().min_by_key(|(_, request)| *request)?
            }
            _ => return self.queue.pop_first().map(|(_, request)| request),
        };
        self.queue.remove(&rank)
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
            // Moving a permit would only swap the roles of two shards that differ by one.
            Some((held, _)) => held + 1,
        }
    }
}

impl Permit {
    /// Returns whether the permit may be used for another call, which counts against the quota.
    pub(crate) fn renew(&self) -> bool {
        if !self.permits.has_quota.load(Ordering::Relaxed) {
            return !self.is_over_limit();
        }
        let mut state = self.permits.state.lock();
        let is_renewed = state.has_quota() && state.used() <= state.limit;
        if is_renewed {
            state.use_quota();
        }
        is_renewed
    }

    /// Returns whether another shard has a better claim, given that this one holds `held` permits.
    pub(crate) fn is_contested(&self, held: usize) -> bool {
        held > self.permits.fair_share.load(Ordering::Relaxed)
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
            None if self.permits.bypass.fetch_sub(1, Ordering::SeqCst) & CLOSED == 0 => {}
            None => self.permits.update(|_| ()),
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

    /// Acquires all that the shard can get, and leaves it queued for ten more.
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
        let (permits, wakes) = (Permits::new(usize::MAX), Arc::new(AtomicUsize::new(0)));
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
