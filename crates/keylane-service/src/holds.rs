//! The times before which a handler wants no calls, for a tenant or for everything.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

const DELAY_MAX: Duration = Duration::from_secs(24 * 3_600);

#[derive(Default)]
pub(crate) struct Holds {
    /// Lets calls skip the lock while nothing is held. Written only under the lock.
    is_active: AtomicBool,
    deadlines: Mutex<Deadlines>,
}

#[derive(Default)]
struct Deadlines {
    all: Option<Instant>,
    /// Messages without a tenant have the empty name.
    tenants: HashMap<Vec<u8>, Option<Instant>>,
    latest: Option<Instant>,
}

impl Holds {
    /// Returns the delay that applies.
    pub(crate) fn hold_all(&self, delay: Duration) -> Duration {
        self.hold(delay, |deadlines, _| &mut deadlines.all)
    }

    /// Returns the delay that applies.
    pub(crate) fn hold_tenant(&self, tenant: Option<&[u8]>, delay: Duration) -> Duration {
        self.hold(delay, |Deadlines { tenants, .. }, now| {
            if tenants.len() == tenants.capacity() {
                tenants.retain(|_, until| *until > Some(now));
            }
            tenants.entry(tenant.unwrap_or_default().to_vec()).or_default()
        })
    }

    fn hold(
        &self,
        delay: Duration,
        slot: impl FnOnce(&mut Deadlines, Instant) -> &mut Option<Instant>,
    ) -> Duration {
        let (now, delay) = (Instant::now(), delay.min(DELAY_MAX));
        let mut deadlines = self.deadlines.lock();
        deadlines.latest = deadlines.latest.max(Some(now + delay));
        let slot = slot(&mut deadlines, now);
        *slot = (*slot).max(Some(now + delay));
        self.is_active.store(true, Ordering::Relaxed);
        delay
    }

    pub(crate) fn is_active(&self) -> bool {
        self.is_active.load(Ordering::Relaxed)
    }

    /// Returns how long a message of this tenant still has to wait.
    pub(crate) fn remaining(&self, tenant: Option<&[u8]>) -> Option<Duration> {
        let mut deadlines = self.deadlines.lock();
        let now = Instant::now();
        if deadlines.latest <= Some(now) {
            *deadlines = Deadlines::default();
            self.is_active.store(false, Ordering::Relaxed);
        }
        let own = deadlines.tenants.get(tenant.unwrap_or_default()).copied().flatten();
        own.max(deadlines.all)?.checked_duration_since(now)
    }
}
