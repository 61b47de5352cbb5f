//! Lets very short calls start without the tenant table, while no tenant is restricted.
//!
//! Nobody knows whose messages such a call has, so any number of them could hang for one tenant. They
//! therefore get only a part of the workers, and the table hands out the rest. A call that does hang is
//! cut, and then counts for its tenant.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

/// Counts the calls that the table has not admitted.
#[derive(Debug, Default)]
#[repr(align(128))]
pub(crate) struct Bypass {
    /// Written under the table's lock.
    allowed: AtomicUsize,
    running: AtomicUsize,
}

impl Bypass {
    pub(super) fn allow(&self, calls: usize) {
        if self.allowed.load(Ordering::Relaxed) != calls {
            self.allowed.store(calls, Ordering::SeqCst);
        }
    }

    pub(super) fn running(&self) -> usize {
        self.running.load(Ordering::Relaxed)
    }

    pub(crate) fn is_open(&self) -> bool {
        self.allowed.load(Ordering::SeqCst) > 0
    }

    /// Returns whether a call may start. It then has to [`leave`](Self::leave).
    pub(crate) fn enter(&self) -> bool {
        let allowed = self.allowed.load(Ordering::SeqCst);
        let add = |running: usize| (running < allowed).then_some(running + 1);
        self.running.fetch_update(Ordering::SeqCst, Ordering::SeqCst, add).is_ok()
    }

    pub(crate) fn leave(&self) {
        let before = self.running.fetch_sub(1, Ordering::SeqCst);
        debug_assert!(before > 0, "a call leaves once");
    }
}

/// What keeps the bypass closed. A state machine without clock or I/O.
#[derive(Debug, Default)]
pub(super) struct Restrictions {
    /// There are rules, or all tenants have a limit.
    is_configured: bool,
    /// The end of the longest hold.
    held_until: Option<Instant>,
    /// The tenants that fail or are slow. The table has to see their successes.
    troubled: usize,
}

impl Restrictions {
    pub(super) fn configure(&mut self, has_limits_or_rules: bool) {
        self.is_configured = has_limits_or_rules;
    }

    pub(super) fn set_held_until(&mut self, until: Option<Instant>) {
        self.held_until = until;
    }

    pub(super) fn hold(&mut self, until: Option<Instant>) {
        self.held_until = self.held_until.max(until);
    }

    /// Counts a tenant, in place of what was `counted` for it before.
    pub(super) fn count(&mut self, counted: &mut bool, is_troubled: bool) {
        let was_troubled = std::mem::replace(counted, is_troubled);
        self.troubled = self.troubled + usize::from(is_troubled) - usize::from(was_troubled);
    }

    pub(super) fn apply(&self, now: Instant) -> bool {
        self.is_configured || self.troubled > 0 || self.held_until.is_some_and(|at| now < at)
    }
}
