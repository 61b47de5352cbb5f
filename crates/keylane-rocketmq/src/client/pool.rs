//! Connections that carry one request at a time.
//!
//! A proxy discards a response while more than 64 KiB wait to be written to the same connection. A
//! request whose response can be that large therefore needs a connection to itself.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;

use super::link::Link;
use crate::Error;

/// Grows to the number of concurrent requests, which the callers limit.
#[derive(Default)]
pub(super) struct Pool {
    /// By address. The pool also owns the links in use, so that `clear` ends their requests.
    slots: Mutex<HashMap<String, Vec<Slot>>>,
}

struct Slot {
    link: Arc<Link>,
    reservation: Reservation,
}

/// Keeps other requests off a link until it is dropped.
#[derive(Clone, Default)]
pub(super) struct Reservation(Arc<()>);

impl Slot {
    fn is_free(&self) -> bool {
        Arc::strong_count(&self.reservation.0) == 1
    }

    fn reserve(&self) -> (Arc<Link>, Reservation) {
        debug_assert!(self.is_free());
        (Arc::clone(&self.link), self.reservation.clone())
    }
}

impl Pool {
    /// Reserves a free link to this address, or a new one from `open`.
    pub(super) fn reserve(
        &self,
        address: &str,
        open: impl FnOnce() -> Result<Link, Error>,
    ) -> Result<(Arc<Link>, Reservation), Error> {
        let mut slots = self.slots.lock();
        let slots = slots.entry(address.to_owned()).or_default();
        if let Some(slot) = slots.iter().find(|slot| slot.is_free()) {
            return Ok(slot.reserve());
        }
        let slot = Slot { link: Arc::new(open()?), reservation: Reservation::default() };
        let reserved = slot.reserve();
        slots.push(slot);
        Ok(reserved)
    }

    pub(super) fn clear(&self) {
        self.slots.lock().clear();
    }
}
