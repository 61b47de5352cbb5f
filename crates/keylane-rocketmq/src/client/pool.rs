//! A pool of extra connections, besides the one on which a member is registered. Idle connections
//! are closed. A state machine without clock or I/O.
//!
//! A proxy discards a response while more than 64 KiB wait to be written to the same connection. A
//! request whose response can be that large therefore needs a connection to itself. If the server
//! limits its connections, such requests wait for a free one.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::Error;

/// A link is not reused after it has been idle for this long, because a NAT gateway may have
/// dropped it silently.
const IDLE_MAX: Duration = Duration::from_secs(30);
/// How long the pool stays small after a server has refused a connection.
const LIMIT_LASTS: Duration = Duration::from_secs(60);

/// A pool of links `L`, and the requests `R` that wait for one. It grows to the number of
/// concurrent requests, and the callers limit that number.
pub(super) struct Pool<L, R> {
    /// The pool also owns the links in use, so that `close` ends their requests.
    servers: HashMap<String, Server<L, R>>,
}

struct Server<L, R> {
    slots: Vec<Slot<L>>,
    /// The most links to keep, and when that limit ends.
    limit: Option<(usize, Instant)>,
    /// Not empty only while a link is in use, whose release starts the next request.
    waiting: VecDeque<R>,
}

/// A link, with a reference count of the requests that use it.
pub(super) struct Slot<L> {
    link: Arc<L>,
    reservation: Reservation,
    reserved_at: Instant,
    /// The number of links that the server had when this one was opened.
    opened_beside: usize,
}

/// A guard that marks a link as in use.
pub(super) struct Reservation(Arc<()>);

impl<L> Slot<L> {
    pub(super) fn new(link: L, now: Instant) -> Self {
        let reservation = Reservation(Arc::default());
        Self { link: Arc::new(link), reservation, reserved_at: now, opened_beside: 0 }
    }

    pub(super) fn link(&self) -> &L {
        &self.link
    }

    pub(super) fn is_free(&self) -> bool {
        Arc::strong_count(&self.reservation.0) == 1
    }

    fn reserve(&mut self, now: Instant) -> (Arc<L>, Reservation) {
        self.reserved_at = now;
        self.share()
    }

    pub(super) fn share(&self) -> (Arc<L>, Reservation) {
        (Arc::clone(&self.link), Reservation(Arc::clone(&self.reservation.0)))
    }
}

impl<L, R> Server<L, R> {
    fn links_max(&self, now: Instant) -> usize {
        self.limit.filter(|(_, until)| now < *until).map_or(usize::MAX, |(links, _)| links)
    }

    fn add(&mut self, link: L, now: Instant) -> (Arc<L>, Reservation) {
        let slot = Slot { opened_beside: self.slots.len(), ..Slot::new(link, now) };
        self.slots.push_mut(slot).share()
    }

    /// Closes the links that are idle, or free and beyond the limit.
    fn close_unused(&mut self, now: Instant) {
        self.slots.retain(|slot| !slot.is_free() || now < slot.reserved_at + IDLE_MAX);
        while self.slots.len() > self.links_max(now)
            && let Some(index) = self.slots.iter().rposition(Slot::is_free)
        {
            self.slots.remove(index);
        }
    }
}

impl<L, R> Pool<L, R> {
    pub(super) fn new() -> Self {
        Self { servers: HashMap::new() }
    }

    fn server(&mut self, address: &str, now: Instant) -> &mut Server<L, R> {
        let new = || Server { slots: Vec::new(), limit: None, waiting: VecDeque::new() };
        let server = self.servers.entry(address.to_owned()).or_insert_with(new);
        server.close_unused(now);
        server
    }

    /// Returns how many requests to this address have a link or wait for one.
    pub(super) fn requests(&self, address: &str) -> usize {
        let Some(server) = self.servers.get(address) else { return 0 };
        server.waiting.len() + server.slots.iter().filter(|slot| !slot.is_free()).count()
    }

    pub(super) fn has_waiting(&self, address: &str) -> bool {
        self.servers.get(address).is_some_and(|server| !server.waiting.is_empty())
    }

    pub(super) fn push(&mut self, address: &str, request: R, now: Instant) {
        self.server(address, now).waiting.push_back(request);
    }

    /// Removes the oldest waiting request if it can have a free link, or a new one from `open`.
    #[expect(clippy::type_complexity, reason = "the request is returned with a failure too")]
    pub(super) fn pop(
        &mut self,
        address: &str,
        now: Instant,
        open: impl FnOnce() -> Result<L, Error>,
    ) -> Option<(R, Result<(Arc<L>, Reservation), Error>)> {
        let server = self.server(address, now);
        let free = server.slots.iter().position(Slot::is_free);
        if free.is_none() && server.slots.len() >= server.links_max(now) {
            return None;
        }
        let request = server.waiting.pop_front()?;
        let link = match free {
            Some(index) => Ok(server.slots[index].reserve(now)),
            None => open().map(|link| server.add(link, now)),
        };
        Some((request, link))
    }

    /// Shares the first link to this address, whether or not it is in use.
    pub(super) fn share(
        &mut self,
        address: &str,
        now: Instant,
        open: impl FnOnce() -> Result<L, Error>,
    ) -> Result<(Arc<L>, Reservation), Error> {
        let server = self.server(address, now);
        match server.slots.first_mut() {
            Some(slot) => Ok(slot.reserve(now)),
            None => Ok(server.add(open()?, now)),
        }
    }

    /// Returns the link that [`Self::share`] uses, if it exists.
    pub(super) fn first(&self, address: &str) -> Option<&L> {
        self.servers.get(address)?.slots.first().map(Slot::link)
    }

    /// Removes a link whose connection has failed. Returns the number of links beside which it was
    /// opened.
    pub(super) fn remove(&mut self, address: &str, reservation: &Reservation) -> Option<usize> {
        let slots = &mut self.servers.get_mut(address)?.slots;
        let index = slots.iter().position(|it| Arc::ptr_eq(&it.reservation.0, &reservation.0))?;
        Some(slots.remove(index).opened_beside)
    }

    /// Records that the server has refused a connection beside `accepted` others. The pool keeps
    /// half of those, and leaves the rest to other clients. Returns whether the limit is new.
    pub(super) fn limit(&mut self, address: &str, accepted: usize, now: Instant) -> bool {
        let server = self.server(address, now);
        let known = server.links_max(now);
        server.limit = Some((known.min(accepted / 2).max(1), now + LIMIT_LASTS));
        known == usize::MAX
    }

    /// Closes the idle links, and all free links to servers that are no longer needed.
    pub(super) fn close_idle(&mut self, now: Instant, is_needed: impl Fn(&String) -> bool) {
        self.servers.retain(|address, server| {
            if !is_needed(address) && server.waiting.is_empty() {
                server.slots.retain(|slot| !slot.is_free());
            }
            server.close_unused(now);
            !server.slots.is_empty() || !server.waiting.is_empty()
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Requests a link, which is `new` unless another one is reused.
    fn reserve(pool: &mut Pool<u32, ()>, now: Instant, new: u32) -> Option<(u32, Reservation)> {
        pool.push("a", (), now);
        let (link, reservation) = pool.pop("a", now, || Ok(new))?.1.unwrap();
        Some((*link, reservation))
    }

    #[test]
    fn only_a_free_and_recently_used_link_is_reused() {
        let (mut pool, start) = (Pool::new(), Instant::now());
        let mut reserve = |after, new| reserve(&mut pool, start + after, new).unwrap();
        let _held = reserve(Duration::ZERO, 1);
        assert_eq!(reserve(Duration::ZERO, 2).0, 2);
        assert_eq!(reserve(IDLE_MAX / 2, 3).0, 2);
        assert_eq!(reserve(IDLE_MAX, 4).0, 2);
        assert_eq!(reserve(IDLE_MAX * 2, 5).0, 5);
        assert_eq!((pool.requests("a"), pool.requests("b")), (1, 0));
    }

    #[test]
    fn after_a_refusal_requests_wait_for_half_of_the_links() {
        let (mut pool, now) = (Pool::new(), Instant::now());
        let mut held: Vec<_> = (0..6).map(|new| reserve(&mut pool, now, new).unwrap()).collect();
        for (_, refused) in held.split_off(4).into_iter().rev() {
            let accepted = pool.remove("a", &refused).unwrap();
            assert_eq!(pool.limit("a", accepted, now), accepted == 5);
        }
        assert!(reserve(&mut pool, now, 6).is_none());
        held.truncate(2);
        assert!(pool.pop("a", now, || Ok(6)).is_none(), "the links beyond the limit are closed");
        held.truncate(1);
        let (link, _reservation) = pool.pop("a", now, || Ok(6)).unwrap().1.unwrap();
        assert_eq!(*link, 1);
        assert_eq!(reserve(&mut pool, now + LIMIT_LASTS, 7).unwrap().0, 7);
    }
}
