//! Checks a queue for an operator's offset reset, without fetching its backlog.
//!
//! Only a pull receives a reset, and every pull of a backlog returns a message. Another filter or offset
//! would avoid that, but the broker computes the group's lag metrics from both. A lookup of the group's
//! offset already shows a pending reset, so a backlog is pulled only if that offset is unexpected.

use std::time::{Duration, Instant};

use keylane_source::{Position, QueueId};

use super::Member;
use super::incoming::Incoming;
use super::queue::PullPlan;
use crate::Error;
use crate::wire::{reply, request};

/// A lookup shows neither expired messages nor a reset to the committed offset itself.
const PULL_EVERY: Duration = Duration::from_secs(10);

/// A check's lookup of the group's offset.
pub(crate) struct Lookup {
    queue: QueueId,
    plan: PullPlan,
    sent: Instant,
    stored: Result<Option<Position>, Error>,
}

impl Member {
    pub(super) fn start_check(&mut self, queue: QueueId, plan: PullPlan, now: Instant) {
        let avoids_pull = self.queues.get(&queue).is_some_and(|known| {
            known.has_backlog() && known.heard_at().is_some_and(|at| now < at + PULL_EVERY)
        });
        let Some(address) = self.group.master_of(queue).filter(|_| avoids_pull) else {
            return self.ask_pull(queue, plan, now);
        };
        let (request, outbox) =
            (request::query_offset(&self.config.group, queue), self.outbox.clone());
        self.client.ask(address, request, reply::committed, move |stored| {
            let _ = outbox.send(Incoming::CheckLookup(Lookup { queue, plan, sent: now, stored }));
        });
        self.request_end(queue);
    }

    pub(super) fn continue_check(&mut self, lookup: Lookup, now: Instant) {
        let Lookup { queue, plan, sent, stored } = lookup;
        let Some(known) = self.queues.get_mut(&queue) else { return };
        let has_crossed_commit =
            self.committing.contains_key(&queue) || known.advanced_at >= Some(sent);
        let is_expected = stored.is_ok_and(|it| it == known.committed || has_crossed_commit);
        if known.end_check(plan.turn).is_some() && !is_expected && !self.closing {
            self.ask_pull(queue, plan, now);
        }
    }
}
