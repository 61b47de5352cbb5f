//! Sends lock requests, and keeps locks safe across a failover.
//!
//! Brokers keep locks in memory. A new or restarted master grants any lock, although the previous
//! holder trusts that lock for up to one more lease. Therefore:
//!
//! 1. For one lease after a master change or the loss of a working connection, a member only renews
//!    locks.
//! 2. A member restores its locks as soon as it joins a broker. That locks out the members that do
//!    not follow rule 1: Java clients, and members that started after the failover.
//! 3. A demoted master still grants locks. So each renewal refreshes the route, and a grant counts
//!    only if it comes from the current master.
//! 4. Behind a proxy, a broker that the proxy could not reach counts as a lost connection.
//!
//! A batch holds the queues of only one broker. A proxy gives all brokers the same address and
//! forwards a batch to only one of them. That broker would also grant the locks on the other
//! brokers' queues, and those locks would protect nothing.

use std::collections::BTreeMap;
use std::time::Instant;

use keylane_source::{LockReply, LockTag, QueueId, SourceError, SourceEvent};
use log::Level;

use super::table::LockCall;
use crate::Error;
use crate::source::Member;
use crate::source::inbox::Incoming;
use crate::wire::body::MessageQueue;
use crate::wire::reply;
use crate::wire::request::{self, Scope};

pub(crate) struct LockRequest {
    pub(super) address: String,
    pub(super) queues: Vec<QueueId>,
    /// The engine's tag for the request. `None` if the source is restoring the locks on its own.
    pub(super) tag: Option<LockTag>,
    pub(super) sent: Instant,
}

/// Queues by the name and address of their broker.
#[derive(Default)]
struct Batches(BTreeMap<(Option<&'static str>, String), Vec<QueueId>>);

impl Batches {
    fn add(&mut self, address: String, queue: QueueId) {
        self.0.entry((queue.broker(), address)).or_default().push(queue);
    }

    /// Returns each batch with its broker's address.
    fn into_requests(self) -> impl Iterator<Item = (String, Vec<QueueId>)> {
        self.0.into_iter().map(|((_, address), queues)| (address, queues))
    }
}

impl Member {
    /// Executes the engine's queued calls to acquire and release locks, in order.
    pub(crate) fn run_lock_calls(&mut self) {
        for call in self.locks.calls.take() {
            match call {
                LockCall::Acquire(queues, tag) => self.acquire(queues, tag, Instant::now()),
                LockCall::Release(queues) => {
                    queues.into_iter().for_each(|queue| self.locks.table.release(queue));
                }
                // A successor with the same id would no longer see a twin, and share the locks.
                LockCall::LeaveGroup if self.config.client_id.is_some() => {}
                LockCall::LeaveGroup => _ = self.leave_group(),
            }
        }
        self.release_locks();
    }

    pub(crate) fn holds_lock(&self, queue: QueueId, now: Instant) -> bool {
        self.locks.table.granted_at(queue).is_some_and(|at| now < at + self.config.lock_lease)
    }

    fn acquire(&mut self, queues: Vec<QueueId>, tag: LockTag, now: Instant) {
        let mut batches = Batches::default();
        let mut to_probe = Batches::default();
        self.locks.recent_unlocks.expire(self.config.lock_lease, now);
        for queue in queues {
            if !self.locks.table.start_request(queue, tag) {
                continue; // Requested again once its release has completed.
            }
            match self.lock_address(queue, now) {
                Ok(address) if self.locks.recent_unlocks.contains(queue) => {
                    to_probe.add(address, queue);
                }
                Ok(address) => batches.add(address, queue),
                Err(error) => self.report_lock(queue, Some(tag), now, Err(error)),
            }
        }
        for (address, queues) in batches.into_requests() {
            self.send_lock(LockRequest { address, queues, tag: Some(tag), sent: now });
        }
        for (address, queues) in to_probe.into_requests() {
            self.send_probe(LockRequest { address, queues, tag: Some(tag), sent: now });
        }
    }

    fn lock_address(&mut self, queue: QueueId, now: Instant) -> Result<String, Error> {
        let (address, lease) = (self.master_of(queue)?, self.config.lock_lease);
        if self.holds_lock(queue, now) {
            self.group.refresh_route(queue.topic(), now);
        } else if let Some((at, cause)) = self.group.lock_loss(queue)
            && now < *at + lease
        {
            return Err(Error::unreachable(format!(
                "{address}: waiting {lease:?} (lock_lease) for earlier locks to expire, because \
                 the broker may have lost them: {cause}"
            )));
        }
        Ok(address)
    }

    /// Requests this member's locks again from a master that may have lost them.
    pub(crate) fn restore_locks(&mut self, address: &str, now: Instant) {
        self.restore_where(now, |_, master| master == address);
    }

    fn restore_where(&mut self, now: Instant, is_affected: impl Fn(QueueId, &str) -> bool) {
        let mut batches = Batches::default();
        for queue in self.queues.keys().copied().filter(|queue| self.holds_lock(*queue, now)) {
            if let Some(address) = self.group.master_of(queue).filter(|a| is_affected(queue, a)) {
                batches.add(address.to_owned(), queue);
            }
        }
        for (address, queues) in batches.into_requests() {
            queues.iter().for_each(|queue| self.locks.table.restoring(*queue));
            self.send_lock(LockRequest { address, queues, tag: None, sent: now });
        }
    }

    /// Behind a proxy, uses the result of a queue's request to detect that the queue's broker may
    /// have restarted.
    pub(crate) fn note_reachability(
        &mut self,
        queue: QueueId,
        error: Option<&Error>,
        now: Instant,
    ) {
        if error.is_some_and(|error| !error.is_forwarding_failure())
            || !self.group.set_reachable(queue, error, now)
        {
            return;
        }
        if error.is_some() {
            self.offsets.handle_connection_loss();
            self.handle_disruption(|other, _| other.broker() == queue.broker());
        } else {
            self.restore_where(now, |other, _| other.broker() == queue.broker());
        }
    }

    pub(super) fn send_lock(&mut self, request: LockRequest) {
        let Some(name) = self.locks.names.get(&request.address) else {
            return self.await_name(request);
        };
        let lock = request::lock(&self.config.group, name, &request.queues, Scope::Replicas);
        let outbox = self.outbox.clone();
        self.client.ask(&request.address.clone(), lock, reply::locked, move |answer| {
            let _ = outbox.send(Incoming::Locked { request, answer });
        });
    }

    /// Defers a lock request until the broker's member list has arrived. That list decides which
    /// client name this member uses for locks.
    fn await_name(&mut self, request: LockRequest) {
        let address = request.address.clone();
        let is_first = !self.awaits_name(&address);
        self.locks.unnamed.push(request);
        // This member may still be registering at this broker, because queues are allocated as soon
        // as any one broker lists this member. In that case, the member list is requested after the
        // heartbeat.
        if is_first && !self.group.is_joining_at(&address) {
            self.request_members_before_lock(address);
        }
    }

    pub(crate) fn awaits_name(&self, address: &str) -> bool {
        self.locks.unnamed.iter().any(|waiting| waiting.address == address)
    }

    pub(crate) fn request_members_before_lock(&mut self, address: String) {
        let (members, outbox) = (request::members(&self.config.group), self.outbox.clone());
        self.client.ask(&address.clone(), members, reply::members, move |answer| {
            let _ = outbox.send(Incoming::MembersBeforeLock { address, answer });
        });
    }

    pub(crate) fn handle_claimants(
        &mut self,
        address: &str,
        answer: Result<Vec<String>, Error>,
        now: Instant,
    ) {
        if !self.awaits_name(address) {
            return; // An earlier response has served the requests.
        }
        let decided = answer.and_then(|members| self.locks.names.decide(address, &members, now));
        let waiting = self.locks.unnamed.extract_if(.., |request| request.address == address);
        for request in waiting.collect::<Vec<_>>() {
            match &decided {
                Ok(()) => self.send_lock(request),
                Err(error) => self.handle_lock(request, Err(error.clone()), now),
            }
        }
    }

    pub(crate) fn handle_lock(
        &mut self,
        request: LockRequest,
        answer: Result<Vec<MessageQueue>, Error>,
        now: Instant,
    ) {
        let LockRequest { address, queues, tag, sent } = request;
        self.note_reachability(queues[0], answer.as_ref().err(), now);
        if let (None, Err(error)) = (tag, &answer)
            && !(error.is_forwarding_failure() && self.group.is_proxy(&address))
        {
            // Treat this as a failed join, so that the next heartbeat restores the locks.
            let error = error.clone().context(format_args!("restore locks at {address}"));
            log::warn!("{error}");
            self.group.handle_heartbeat(&address, Err(error), now);
        }
        for queue in queues {
            let granted = match &answer {
                Ok(_) if self.group.master_of(queue) != Some(&address) => {
                    Err(Error::unreachable(format!("{address} is no longer the master")))
                }
                Ok(granted) => Ok(granted.contains(&MessageQueue::from(queue))),
                Err(error) => Err(error.clone()),
            };
            self.report_lock(queue, tag, sent, granted);
        }
    }

    fn report_lock(
        &mut self,
        queue: QueueId,
        tag: Option<LockTag>,
        sent: Instant,
        granted: Result<bool, Error>,
    ) {
        let failed = |error: Error| SourceError::from(error.context(format_args!("lock {queue}")));
        let reply = self.locks.table.record_response(queue, sent, granted.map_err(failed));
        let is_assigned = self.queues.get(&queue).is_some_and(|known| known.is_known());
        if tag.is_some() || (is_assigned && matches!(reply, LockReply::Lost)) {
            self.events.push_back(SourceEvent::lock(queue, tag, reply));
        }
    }

    pub(crate) fn release_locks(&mut self) {
        let now = Instant::now();
        let is_busy = |id| self.offsets.is_storing(id) || self.locks.holds.contains(id);
        let mut batches = Batches::default();
        let mut masterless = Vec::new();
        for (queue, granted_at) in self.locks.table.take_releasable(is_busy, now) {
            // A successor with the same client id may hold an expired lock by now, and the broker
            // compares only ids.
            let is_valid = granted_at.is_some_and(|at| now < at + self.config.lock_lease);
            if self.config.client_id.is_some() && !is_valid {
                self.locks.table.record_unlock(queue);
            } else if let Some(address) = self.group.master_of(queue) {
                batches.add(address.to_owned(), queue);
            } else {
                masterless.push(queue);
            }
        }
        if !masterless.is_empty() {
            let answer = Err(Error::unsent("their broker has no master at present"));
            let _ = self.outbox.send(Incoming::Unlocked { queues: masterless, answer });
        }
        // An unlock that is served late would free this member's next lock on the queue. The queue
        // is not locked again while the unlock is in flight, so wait for it as long as rule 1 waits
        // after a lost connection.
        let timeout = self.config.call_timeout.max(self.config.lock_lease);
        for (address, queues) in batches.into_requests() {
            let name = self.locks.names.for_release(&address);
            let request = request::unlock(&self.config.group, name, &queues, Scope::Replicas);
            let outbox = self.outbox.clone();
            self.client.ask_within(timeout, &address, request, reply::done, move |answer| {
                let _ = outbox.send(Incoming::Unlocked { queues, answer });
            });
        }
    }

    pub(crate) fn handle_unlock(
        &mut self,
        queues: Vec<QueueId>,
        answer: Result<(), Error>,
        now: Instant,
    ) {
        if answer.is_ok() {
            self.locks.recent_unlocks.insert(&queues, now);
        }
        if let Err(error) = answer {
            // A hung broker serves the unlock when it resumes, even from a closed connection.
            if error.is_unanswered()
                && !error.is_timeout()
                && let Ok(address) = self.master_of(queues[0])
            {
                self.group.suspect_lock_loss(&address, &error, now);
            }
            // The failure of a broker that is down has been logged already.
            let level = if self.group.reaches(queues[0]) { Level::Warn } else { Level::Debug };
            log::log!(level, "unlock {queues:?}: {error}; the locks expire at the broker");
        }
        for queue in queues {
            if let Some(tag) = self.locks.table.record_unlock(queue) {
                self.acquire(vec![queue], tag, now);
            }
        }
    }
}
