//! Names the shard at which other threads should help, so that a tenant gets its share.
//!
//! Keys are not spread evenly, so a tenant's backlog gathers on the shard with the most keys. The other
//! shards then have nothing of that tenant to call, and would give its time to the others.

use std::sync::atomic::{AtomicU64, Ordering};

/// The shard with the largest backlog of a tenant that is behind. It is only a hint: updates may race.
#[derive(Debug, Default)]
pub(crate) struct Laggard {
    /// The backlog's length in the upper half, and the shard in the lower.
    packed: AtomicU64,
}

impl Laggard {
    /// Records how many messages wait at `shard` for a tenant that is behind, which may be none.
    pub(crate) fn report(&self, shard: usize, waiting: usize) {
        let waiting = u32::try_from(waiting).unwrap_or(u32::MAX);
        let (old, new) = (self.packed.load(Ordering::Relaxed), u64::from(waiting) << 32);
        if new >> 32 > old >> 32 || Self::unpack(old) == Some(shard) {
            self.packed.store(new | shard as u64, Ordering::Relaxed);
        }
    }

    pub(crate) fn shard(&self) -> Option<usize> {
        Self::unpack(self.packed.load(Ordering::Relaxed))
    }

    fn unpack(packed: u64) -> Option<usize> {
        usize::try_from(packed & u64::from(u32::MAX)).ok().filter(|_| packed >> 32 > 0)
    }
}
