//! Tracks a revoke until the engine has released its partitions.

use std::time::{Duration, Instant};

use keylane_source::QueueId;

use super::Group;
use crate::config::Options;
use crate::native::Client;
use crate::source::cluster::Cluster;
use crate::source::context::Context;
use crate::source::queues::Phase;

/// Added to the revoke time that the engine requests, so that the engine's timeout expires first.
pub(crate) const REVOKE_MARGIN: Duration = Duration::from_secs(1);

/// A revoke in progress.
#[derive(Debug)]
pub(crate) struct Revoke {
    /// The partitions that are being revoked.
    revoked: Vec<QueueId>,
    /// The revoked partitions that the engine has not released yet.
    waiting: Vec<QueueId>,
    started: Instant,
    deadline: Instant,
}

impl Revoke {
    pub(crate) fn revoked(&self) -> &[QueueId] {
        &self.revoked
    }

    pub(crate) fn waiting(&self) -> &[QueueId] {
        &self.waiting
    }
}

impl Group {
    pub(crate) fn start_revoke(
        &mut self,
        options: &Options,
        revoked: Vec<QueueId>,
        waiting: Vec<QueueId>,
        now: Instant,
    ) {
        let deadline = now + options.revoke_bound;
        self.revoke = Some(Revoke { revoked, waiting, started: now, deadline });
    }

    pub(crate) fn is_revoking(&self) -> bool {
        self.revoke.is_some()
    }

    pub(super) fn revoke_deadline(&self) -> Option<Instant> {
        self.revoke.as_ref().map(|revoke| revoke.deadline)
    }

    /// Extends the running revoke as far as the group's timeouts or `revoke_bound` allow.
    pub(crate) fn grant_revoke_time(&mut self, options: &Options, wanted: Duration) -> Duration {
        let Some(revoke) = &mut self.revoke else { return wanted };
        let bound = wanted.saturating_add(REVOKE_MARGIN).min(options.revoke_max);
        revoke.deadline = revoke.deadline.max(revoke.started + bound);
        if bound < wanted && !std::mem::replace(&mut self.has_warned_of_revoke, true) {
            log::warn!(
                "kafka group {}: revoke_timeout and the last commit need {wanted:?}, but a rebalance \
                 waits only {bound:?}; raise max.poll.interval.ms or revoke_bound",
                options.group
            );
        }
        wanted.min(revoke.deadline.saturating_duration_since(Instant::now()))
    }

    /// Ends the revoke and returns it, if it can be acknowledged. `has_unsent` returns whether one
    /// of the given partitions has a commit that is not sent yet.
    pub(crate) fn take_finished_revoke(
        &mut self,
        client: &Client,
        has_unsent: impl FnOnce(&[QueueId]) -> bool,
        now: Instant,
    ) -> Option<Revoke> {
        let revoke = self.revoke.as_ref()?;
        let done = revoke.waiting.is_empty();
        // Commits that the engine requested before the release must be sent before the revoke is
        // acknowledged.
        let flushed = !has_unsent(&revoke.revoked);
        let over = now >= revoke.deadline || self.is_assignment_lost(client);
        if !(done && flushed || over) {
            return None;
        }
        self.revoke.take()
    }

    /// Forgets the revoke in progress, and returns whether there was one.
    pub(crate) fn abandon_revoke(&mut self) -> bool {
        self.revoke.take().is_some()
    }

    pub(crate) fn on_release(&mut self, cx: &mut Context<'_>, queue: QueueId) {
        let Some(state) = cx.queues.get_mut(queue) else { return };
        match state.phase {
            Phase::Revoking => {
                cx.queues.remove(queue);
                if let Some(revoke) = &mut self.revoke {
                    revoke.waiting.retain(|waiting| *waiting != queue);
                }
            }
            Phase::Open => {
                state.phase = Phase::Released;
                state.drop_backlog();
                state.seek = None;
                cx.client.pause(&[queue], true);
            }
            Phase::LookingUp | Phase::Released => {}
        }
    }

    /// Records a revoke for the health status, just before the revoke is acknowledged.
    pub(crate) fn record_revoke(&self, cx: &Context<'_>, cluster: &mut Cluster) {
        if self.is_assignment_lost(cx.client) {
            cluster.count_rejoin(self.membership.has_lost_response());
        } else if !cx.client.is_incremental() {
            cluster.joining();
        } else if !cx.options.new_protocol {
            cluster.on_handover(cx.client.generation());
        }
    }
}
