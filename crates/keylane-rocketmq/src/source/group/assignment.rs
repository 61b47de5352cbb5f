//! Assigns and revokes queues as the group's allocation changes.

use std::collections::{HashMap, HashSet};
use std::time::Instant;

use keylane_source::{QueueId, SourceEvent};

use super::retention::Retention;
use crate::source::Member;
use crate::source::inbox::LookUp;
use crate::source::queue::Queue;

/// The queues that this member should read.
#[derive(Debug, Default)]
pub(crate) struct Assignment {
    /// The latest allocation of each topic.
    allocated: HashMap<String, HashSet<QueueId>>,
    /// Queues that are allocated to this member, but that the engine has declined.
    declined: HashSet<QueueId>,
    retention: Retention,
}

impl Member {
    /// Applies a topic's new allocation: revokes the queues that are not in it, and assigns the new
    /// ones. `members` is the list that it was computed from.
    pub(crate) fn apply_allocation(
        &mut self,
        topic: &str,
        allocated: Vec<QueueId>,
        members: Vec<String>,
        now: Instant,
    ) {
        let allocated: HashSet<QueueId> = allocated.into_iter().collect();
        self.assignment.declined.retain(|id| id.topic() != topic || allocated.contains(id));
        let mut gone: Vec<QueueId> = self.queues_of(topic, |q| !q.is_revoking());
        gone.retain(|id| !allocated.contains(id));
        let is_absent = self.is_state_broker_absent();
        if self.assignment.retention.keeps(topic, members, is_absent) {
            gone.retain(|id| !(self.group.reaches(*id) && self.holds_lock(*id, now)));
        }
        for id in gone {
            self.revoke(id);
        }
        // Another owner handles reused offsets itself, and its commit then shows where to resume.
        for id in self.group.route(topic).iter().flat_map(|route| route.readable()) {
            let awaits_check =
                self.queues.contains_key(id) && self.fetcher.witnesses.has_deferred(*id);
            if !allocated.contains(id) && !awaits_check {
                self.fetcher.witnesses.forget(*id, now);
            }
        }
        self.assignment.allocated.insert(topic.to_owned(), allocated);
        self.assign_allocated(topic);
    }

    /// Records the state topic's condition, which decides whether queues are [kept](Retention).
    pub(crate) fn record_state_topic(&mut self, is_failing: bool, has_outsider: bool) {
        let is_absent = is_failing && self.is_state_broker_absent();
        if self.assignment.retention.update(is_failing, has_outsider, is_absent) {
            self.group.notified(Instant::now());
        }
    }

    /// Returns whether members keep their queues, because the state topic's broker is away.
    pub(crate) fn are_queues_kept(&self) -> bool {
        self.assignment.retention.is_active(self.is_state_broker_absent())
    }

    fn is_state_broker_absent(&self) -> bool {
        let Some(topic) = &self.config.state_topic else { return false };
        let Some(route) = self.client.cached_route(&topic.name) else { return false };
        route
            .readable()
            .first()
            .and_then(|it| it.broker())
            .is_some_and(|it| self.group.is_absent(it))
    }

    fn revoke(&mut self, id: QueueId) {
        let generation = self.next_generation();
        let Some(queue) = self.queues.get_mut(&id).filter(|it| !it.is_revoking()) else { return };
        self.offsets.cancel_seek(id);
        self.queue_errors.remove(id);
        if queue.is_known() {
            self.events.push_back(queue.revoke(generation));
        } else {
            self.queues.remove(&id);
        }
    }

    /// Revokes a queue that is still allocated to this member. The queue is assigned again once the
    /// engine has released it.
    pub(crate) fn reassign(&mut self, id: QueueId) {
        self.revoke(id);
        self.assign_allocated(id.topic());
    }

    /// Starts the assignment of each allocated queue that this member does not have yet. A queue
    /// that is still being revoked is assigned again once the engine has released it.
    pub(crate) fn assign_allocated(&mut self, topic: &str) {
        let Some(allocated) = self.assignment.allocated.get(topic) else { return };
        let (queues, declined) = (&self.queues, &self.assignment.declined);
        let new = |id: &&QueueId| !queues.contains_key(*id) && !declined.contains(*id);
        let mut new: Vec<QueueId> = allocated.iter().filter(new).copied().collect();
        new.sort();
        for id in new {
            let generation = self.next_generation();
            let mut queue = Queue::new(id, generation);
            queue.set_outdated(self.subscriptions.is_outdated(topic), Instant::now());
            self.queues.insert(id, queue);
            self.request_committed(id, LookUp::First(generation));
        }
    }

    /// Reports a topic's queues as lost, because the broker has dropped this member and has
    /// notified the others.
    pub(crate) fn handle_expulsion(&mut self, topic: &str, address: &str) {
        let lost = self.queues_of(topic, |_| true);
        if !lost.is_empty() {
            log::warn!("{address} does not list {} any more: {topic} is lost", self.client_id);
        }
        for id in lost {
            self.offsets.forget(id);
            self.queue_errors.remove(id);
            if self.queues.remove(&id).is_some_and(|queue| queue.is_known()) {
                self.events.push_back(SourceEvent::lost(id));
            }
        }
    }

    fn queues_of(&self, topic: &str, which: impl Fn(&Queue) -> bool) -> Vec<QueueId> {
        let of_topic = |queue: &&Queue| queue.id.topic() == topic && which(queue);
        let mut ids: Vec<QueueId> =
            self.queues.values().filter(of_topic).map(|queue| queue.id).collect();
        ids.sort();
        ids
    }

    /// Removes a queue that the engine has released, either after a revocation or to decline it.
    pub(crate) fn release(&mut self, id: QueueId) {
        let Some(queue) = self.queues.remove(&id) else { return };
        self.offsets.forget(id);
        self.queue_errors.remove(id);
        if queue.is_revoking() {
            // The queue may have been allocated to this member again during its revocation.
            self.assign_allocated(id.topic());
        } else {
            self.assignment.declined.insert(id);
        }
    }
}
