//! How far each tenant's finished messages reach in an epoch, in fixed memory.
//!
//! A commit that lists a tenant redelivers all its messages from an offset on. This tells whether a
//! finished one is among them. Like a count-min sketch, it keeps each tenant in two slots that others
//! may share, so its result is an upper bound.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use keylane_source::Offset;

use super::tenant::{Tenant, TenantId};

/// With 100 tenants in a queue, nine in ten have a slot of their own.
const SLOTS: usize = 512;

/// Shards write it before they set a message's bit, which publishes the write.
#[derive(Debug, Default)]
pub(crate) struct TenantProgress {
    /// Allocated for the first message that has a tenant.
    slots: OnceLock<Box<[AtomicU64]>>,
    /// For messages whose tenant function has failed. They may belong to any tenant.
    unknown: AtomicU64,
}

fn slots_of(tenant: TenantId) -> [usize; 2] {
    let [a, b, c, d, ..] = tenant.to_le_bytes();
    [[a, b], [c, d]].map(|bytes| usize::from(u16::from_le_bytes(bytes)) % SLOTS)
}

impl TenantProgress {
    pub(crate) fn finish(&self, tenant: &Tenant, offset: Offset) {
        let raise = |slot: &AtomicU64| {
            if slot.load(Ordering::Relaxed) <= offset.get() {
                slot.fetch_max(offset.next().get(), Ordering::Relaxed);
            }
        };
        if tenant.known_name().is_none() {
            return raise(&self.unknown);
        }
        let slots = self.slots.get_or_init(|| (0..SLOTS).map(|_| AtomicU64::new(0)).collect());
        for slot in slots_of(tenant.id()) {
            raise(&slots[slot]);
        }
    }

    /// No message of the tenant is finished from this offset on.
    pub(crate) fn end(&self, tenant: TenantId) -> u64 {
        let load = |slot: usize| self.slots.get().map_or(0, |it| it[slot].load(Ordering::Relaxed));
        let [one, other] = slots_of(tenant).map(load);
        one.min(other).max(self.unknown.load(Ordering::Relaxed))
    }
}
