//! Checks a queue for an operator's offset reset, without fetching its backlog.
//!
//! A broker reports a reset only to a pull, and every pull of a backlog returns a message. Pulling
//! with another filter or offset would return no message, but would distort the group's lag
//! metrics, which the broker computes from the pull's filter and offset. A lookup of the group's
//! offset also shows a pending reset, so a check starts with that lookup. A queue with a backlog is
//! then pulled only if the offset is unexpected, or if `PULL_EVERY` has passed and the link is not
//! slow. A queue at its end is pulled at once, unless its long poll may be receiving a message,
//! which the check would fetch a second time.

use std::cmp::Reverse;
use std::time::{Duration, Instant};

use keylane_source::{Position, QueueId};

use super::decode::{Found, Pulled};
use super::reader::PullPlan;
use crate::Error;
use crate::source::Member;
use crate::source::inbox::Incoming;
use crate::source::queue::{Generation, Queue};
use crate::wire::{reply, request};

/// A check sends a pull at least this often. An offset lookup alone misses two things: messages
/// that have expired, and a reset to the offset that was already committed.
const PULL_EVERY: Duration = Duration::from_secs(10);

/// The result of a check's lookup of the group's offset.
pub(crate) struct Lookup {
    queue: QueueId,
    plan: PullPlan,
    sent: Instant,
    stored: Result<Option<Position>, Error>,
}

impl Member {
    pub(crate) fn start_check(&mut self, queue: QueueId, plan: PullPlan, now: Instant) {
        let avoids_pull = self.queues.get(&queue).is_some_and(|known| {
            let is_recent = known.last_pull_success_at().is_some_and(|at| now < at + PULL_EVERY);
            known.has_backlog() && (is_recent || self.fetcher.is_slow(queue, now))
        });
        let needs_lookup =
            |address: &&str| avoids_pull || self.client.are_polls_congested(address, now);
        let Some(address) = self.group.master_of(queue).filter(needs_lookup) else {
            return self.send_pull(queue, plan, None, now);
        };
        let (request, outbox) =
            (request::query_offset(&self.config.group, queue), self.outbox.clone());
        self.client.ask(address, request, reply::committed, move |stored| {
            let _ = outbox.send(Incoming::CheckLookup(Lookup { queue, plan, sent: now, stored }));
        });
        self.request_end(queue);
    }

    pub(crate) fn continue_check(&mut self, lookup: Lookup, now: Instant) {
        let Lookup { queue, plan, sent, stored } = lookup;
        let Some(known) = self.queues.get_mut(&queue) else { return };
        let has_crossed_commit =
            self.offsets.is_committing(queue) || known.advanced_at >= Some(sent);
        let is_expected = match stored {
            Ok(stored) => stored == known.committed || has_crossed_commit,
            // A congested proxy discards responses, and a pull would add to the congestion.
            Err(_) => {
                let address = self.group.master_of(queue);
                address.is_some_and(|address| self.client.are_polls_congested(address, now))
            }
        };
        if known.end_check(plan.generation).is_some() && !is_expected && !self.closing {
            self.send_pull(queue, plan, None, now);
        }
        self.schedule(queue);
    }

    /// Has all queues checked at once for which this queue is the [sentinel](super::sentinels).
    pub(crate) fn check_siblings(&mut self, sentinel: QueueId) {
        for (id, queue) in &mut self.queues {
            if self.fetcher.sentinels.covers(sentinel, *id) {
                queue.request_check();
                self.fetcher.to_pull.push(*id);
            }
        }
    }

    /// Starts a reset check if no pull of the queue has succeeded for its interval, and schedules
    /// the next check.
    pub(crate) fn check(&mut self, id: QueueId, now: Instant) {
        let every = self.config.check_every;
        let is_read = |queue| self.queues.get(&queue).and_then(Queue::position).is_some();
        let idle_every = self.fetcher.sentinels.interval(id, every, is_read);
        let Some(queue) = self.queues.get_mut(&id).filter(|_| !self.closing) else { return };
        let (plan, again_at) = queue.plan_check(every, idle_every, now);
        self.alarms.extend(again_at.map(|at| Reverse((at, id))));
        if let Some(plan) = plan {
            self.start_check(id, plan, now);
        }
    }

    pub(crate) fn handle_check(
        &mut self,
        queue: QueueId,
        generation: Generation,
        asked: Position,
        answer: Result<Pulled, Error>,
        now: Instant,
    ) {
        self.record_pull_result(queue, &answer, now);
        match answer {
            Ok(Pulled::Reset { to }) => return self.follow_reset(queue, to),
            Ok(Pulled::Found(Found { end, .. }) | Pulled::Nothing { end, .. }) => {
                self.report_end(queue, end);
            }
            _ => {}
        }
        let known = self.queues.get_mut(&queue);
        if let Some(event) = known.and_then(|known| known.checked(generation, asked, answer, now)) {
            self.out_of_range(event);
        }
        self.schedule(queue);
    }
}
