//! Proves that this member's unlock of a queue is applied, before the member locks it again.
//!
//! With `lockInStrictMode`, a master acknowledges an unlock at once, and then sends it to all
//! replicas, itself included. A new lock of this member could overtake that unlock, which would
//! then free it. A client cannot see that setting. So within a lease of its unlock, a member first
//! *probes*: it locks the queue on the master under another name, which succeeds only once its old
//! lock is gone, and unlocks it again.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use keylane_source::QueueId;

use super::requests::LockRequest;
use crate::Error;
use crate::source::Member;
use crate::source::inbox::Incoming;
use crate::wire::body::MessageQueue;
use crate::wire::reply;
use crate::wire::request::{self, Scope};

/// When each unlock was acknowledged, until a probe has shown that it is applied.
#[derive(Debug, Default)]
pub(super) struct RecentUnlocks(HashMap<QueueId, Instant>);

impl RecentUnlocks {
    pub(super) fn insert(&mut self, queues: &[QueueId], now: Instant) {
        self.0.extend(queues.iter().map(|queue| (*queue, now)));
    }

    /// Forgets the unlocks that are a lease old. Any that is still not applied was lost.
    pub(super) fn expire(&mut self, lease: Duration, now: Instant) {
        self.0.retain(|_, at| now < *at + lease);
    }

    pub(super) fn contains(&self, queue: QueueId) -> bool {
        self.0.contains_key(&queue)
    }
}

impl Member {
    pub(super) fn send_probe(&mut self, request: LockRequest) {
        let name = self.locks.names.for_probe();
        let lock = request::lock(&self.config.group, &name, &request.queues, Scope::Master);
        let outbox = self.outbox.clone();
        self.client.ask(&request.address.clone(), lock, reply::locked, move |answer| {
            let _ = outbox.send(Incoming::ProbeLocked { request, answer });
        });
    }

    /// Unlocks the probe. That is also needed after a failure, which can hide a grant.
    pub(crate) fn unlock_probe(
        &mut self,
        request: LockRequest,
        granted: Result<Vec<MessageQueue>, Error>,
    ) {
        let name = self.locks.names.for_probe();
        let unlock = request::unlock(&self.config.group, &name, &request.queues, Scope::Master);
        let outbox = self.outbox.clone();
        self.client.ask(&request.address.clone(), unlock, reply::done, move |unlocked| {
            let answer = granted.and_then(|free| unlocked.map(|()| free));
            let _ = outbox.send(Incoming::ProbeUnlocked { request, answer });
        });
    }

    /// Locks the queues that the probe has found free, and reports the others as refused.
    pub(crate) fn handle_probe(
        &mut self,
        mut request: LockRequest,
        answer: Result<Vec<MessageQueue>, Error>,
        now: Instant,
    ) {
        let granted = answer.as_deref().unwrap_or_default();
        let is_free = |queue: &mut QueueId| granted.contains(&MessageQueue::from(*queue));
        let free: Vec<QueueId> = request.queues.extract_if(.., is_free).collect();
        if !free.is_empty() {
            self.locks.recent_unlocks.0.retain(|queue, _| !free.contains(queue));
            let address = request.address.clone();
            self.send_lock(LockRequest { address, queues: free, ..request });
        }
        if !request.queues.is_empty() {
            self.handle_lock(request, answer.map(|_| Vec::new()), now);
        }
    }
}
