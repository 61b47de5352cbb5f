//! Handles the assignment and revocation of partitions.
//!
//! librdkafka raises a rebalance event and waits for the source to acknowledge it, while its own
//! threads keep the session alive. An assignment is acknowledged at once. Each partition is routed
//! and paused before it is assigned, so that nothing is fetched until the engine seeks. The
//! partition is reported to the engine once its committed offset is known. A revoke is acknowledged
//! when the engine has released every revoked partition, or at the deadline.
//!
//! While librdkafka waits, it stops fetching *all* partitions, including those that stay assigned.
//! It later restarts them at the position that it has recorded. That position is wrong after an
//! end-of-partition event, because librdkafka counts the event as a message. The position also lags
//! behind a read in progress. So before each acknowledgement, the source seeks the remaining
//! partitions to where they were really read.

use std::time::{Duration, Instant};

use keylane_source::{QueueId, SourceError, SourceEvent};

use super::queues::Phase;
use super::{KafkaSource, Topics};
use crate::acl;
use crate::config::Options;
use crate::native::{Code, Partition};

pub(super) mod broker_session;
mod continuity;
pub(super) mod coverage;
mod lease;
pub(super) mod membership;
pub(super) mod racks;
mod reconciliation;

/// Added to the revoke time that the engine requests, so that the engine's timeout expires first.
pub(super) const REVOKE_MARGIN: Duration = Duration::from_secs(1);

/// A revoke in progress.
#[derive(Debug)]
pub(super) struct Revoke {
    /// The partitions that are being revoked.
    revoked: Vec<QueueId>,
    /// The revoked partitions that the engine has not released yet.
    waiting: Vec<QueueId>,
    started: Instant,
    pub(super) deadline: Instant,
}

impl KafkaSource {
    /// Assigns the partitions of a fixed assignment, for which no group sends an event.
    pub(super) fn take_fixed_partitions(&mut self) {
        if let Topics::Assign(partitions) = &self.options.topics {
            let queues = partitions.iter().map(|(topic, index)| QueueId::new(topic, *index));
            self.assign_partitions(queues.collect());
            self.reach.joined();
        }
    }

    pub(super) fn on_assign(&mut self, partitions: &[Partition]) {
        if !partitions.is_empty() || !self.options.new_protocol || self.client.is_member() {
            self.reach.joined();
        }
        self.log_eager_cost();
        self.assign_partitions(partitions.iter().map(|partition| partition.queue).collect());
    }

    /// Returns a suggested fix for a group error, to be appended to the error's text.
    pub(super) fn remedy(&self, code: Code) -> String {
        if code == Code::OTHER_ASSIGNOR {
            return "; other members of the group use another partition.assignment.strategy, \
                    so stop all of them before you change it"
                .to_owned();
        }
        acl::to_join(code, &self.options.group)
    }

    /// Logs the cost of eager rebalances, once. The default stays eager, because a running group
    /// cannot change its assignor member by member.
    fn log_eager_cost(&mut self) {
        if self.has_logged_eager_cost || self.client.is_incremental() {
            return;
        }
        self.has_logged_eager_cost = true;
        let Options { group, session, .. } = &self.options;
        log::info!(
            "kafka group {group}: rebalances are eager, so each one pauses all partitions, for up to \
             {session:?} after a member is killed; to pause only those that move, stop all members \
             and set partition.assignment.strategy=cooperative-sticky"
        );
    }

    fn assign_partitions(&mut self, queues: Vec<QueueId>) {
        for queue in &queues {
            // Forward the partition's queue before assigning the partition. Otherwise librdkafka
            // forwards it to the event queue, and the batched message read must not consume that
            // queue.
            self.fetching.hold(*queue);
        }
        self.client.pause(&queues, true);
        self.expelled = false;
        self.hold_positions();
        let at: Vec<_> = queues.iter().map(|queue| (*queue, 0)).collect();
        if let Err(code) = self.client.assign(&at) {
            queues.iter().for_each(|queue| self.fetching.detach(*queue));
            let text = format!("assign {}: {code}", shown(&queues));
            self.pending_errors.push_back(SourceError::retryable(text));
            return;
        }
        self.wake_fetchers();
        self.unopened.extend(queues.into_iter().map(|queue| (queue, self.queues.insert(queue))));
        self.reach.set_assigned(self.queues.iter().map(|(queue, _)| queue.topic()));
        self.send_first_lookups();
    }

    pub(super) fn on_revoke(&mut self, partitions: &[Partition], now: Instant) {
        let revoked: Vec<_> = partitions.iter().map(|partition| partition.queue).collect();
        if self.is_assignment_lost() {
            self.lose(&revoked);
            self.complete_revoke(&revoked);
            return;
        }
        // Report the leases first. If a lease has expired during the join, the engine needs the
        // renewed lease for its last commits.
        self.report_leases(now);
        let waiting = self.begin_revoking(&revoked);
        let deadline = now + self.options.revoke_bound;
        self.revoke = Some(Revoke { revoked, waiting, started: now, deadline });
    }

    /// Starts to revoke partitions, and returns those that the engine has to release.
    pub(super) fn begin_revoking(&mut self, queues: &[QueueId]) -> Vec<QueueId> {
        let mut waiting = Vec::new();
        for queue in queues {
            let Some(state) = self.queues.get_mut(*queue) else { continue };
            match state.phase {
                Phase::Open => {
                    state.phase = Phase::Revoking;
                    // Stop the partition from fetching. librdkafka does not pause it if the revoke
                    // is for a client replacement.
                    self.fetching.hold(*queue);
                    state.drop_backlog();
                    waiting.push(*queue);
                    self.pending_events.push_back(SourceEvent::Revoking { queue: *queue });
                }
                Phase::Revoking => waiting.push(*queue),
                Phase::LookingUp | Phase::Released => _ = self.queues.remove(*queue),
            }
        }
        waiting
    }

    /// Extends the running revoke as far as the group's timeouts or `revoke_bound` allow.
    pub(super) fn grant_revoke_time(&mut self, wanted: Duration) -> Duration {
        let Some(revoke) = &mut self.revoke else { return wanted };
        let bound = wanted.saturating_add(REVOKE_MARGIN).min(self.options.revoke_max);
        revoke.deadline = revoke.deadline.max(revoke.started + bound);
        if bound < wanted && !std::mem::replace(&mut self.has_warned_of_revoke, true) {
            log::warn!(
                "kafka group {}: revoke_timeout and the last commit need {wanted:?}, but a rebalance \
                 waits only {bound:?}; raise session.timeout.ms, max.poll.interval.ms or revoke_bound",
                self.options.group
            );
        }
        wanted.min(revoke.deadline.saturating_duration_since(Instant::now()))
    }

    /// Completes the revoke once the engine has released all partitions, the deadline has passed,
    /// or the assignment is lost.
    pub(super) fn serve_revoke(&mut self, now: Instant) {
        let Some(revoke) = &self.revoke else { return };
        let done = revoke.waiting.is_empty();
        // Commits that the engine requested before the release must be sent before the revoke is
        // acknowledged.
        let has_outputs = self.outgoing.as_ref().is_some_and(|it| it.has_waiting(&revoke.revoked));
        let has_commits = self.commits.iter().any(|it| revoke.revoked.contains(&it.commit.queue));
        let flushed = !has_commits && !has_outputs;
        let over = now >= revoke.deadline || self.is_assignment_lost();
        if !(done && flushed || over) {
            return;
        }
        let Some(revoke) = self.revoke.take() else { return };
        self.lose(&revoke.waiting);
        self.complete_revoke(&revoke.revoked);
    }

    /// Whether the assignment is lost, so that other members may already own the partitions.
    pub(super) fn is_assignment_lost(&self) -> bool {
        self.expelled || self.client.assignment_lost()
    }

    pub(super) fn on_release(&mut self, queue: QueueId) {
        let Some(state) = self.queues.get_mut(queue) else { return };
        match state.phase {
            Phase::Revoking => {
                self.queues.remove(queue);
                if let Some(revoke) = &mut self.revoke {
                    revoke.waiting.retain(|waiting| *waiting != queue);
                }
            }
            Phase::Open => {
                state.phase = Phase::Released;
                state.drop_backlog();
                state.seek = None;
                self.client.pause(&[queue], true);
            }
            Phase::LookingUp | Phase::Released => {}
        }
    }

    /// Removes partitions and reports them as lost to the engine, which must not commit them any
    /// more.
    pub(super) fn lose(&mut self, queues: &[QueueId]) {
        for queue in queues {
            let known = self.queues.remove(*queue);
            let was_open = known.is_some_and(|s| matches!(s.phase, Phase::Open | Phase::Revoking));
            if was_open {
                self.pending_events.push_back(SourceEvent::Lost { queue: *queue });
            }
        }
    }

    fn complete_revoke(&mut self, queues: &[QueueId]) {
        self.hold_positions();
        if self.expelled || self.client.assignment_lost() {
            self.count_rejoin();
        } else if !self.client.is_incremental() {
            self.reach.joining();
        } else if !self.options.new_protocol {
            self.reach.on_handover(self.client.generation());
        }
        queues.iter().for_each(|queue| self.fetching.detach(*queue));
        if let Err(code) = self.client.unassign(queues) {
            let text = format!("unassign {}: {code}", shown(queues));
            self.pending_errors.push_back(SourceError::retryable(text));
        }
        self.wake_fetchers();
    }

    /// Records a lost assignment for the health status. If a heartbeat has timed out, that timeout
    /// is recorded as the cause.
    pub(super) fn count_rejoin(&mut self) {
        if self.membership.has_lost_response() {
            self.reach.on_session_timeout("a heartbeat has timed out".to_owned());
        }
        self.reach.on_assignment_lost();
    }

    /// Seeks every fetching partition to the position after its last read message, because
    /// librdkafka's own position is unreliable after a rebalance.
    fn hold_positions(&mut self) {
        let fetching = self.queues.iter().filter(|(_, state)| state.is_fetching());
        let moves: Vec<_> = fetching.map(|(queue, state)| (queue, state.resume_at())).collect();
        for ((queue, _), result) in moves.iter().zip(self.seek_now(&moves)) {
            if result.is_err() {
                self.refetch(*queue);
            }
        }
    }

    /// Wakes librdkafka's broker threads after a rebalance, so that they resume fetching at once.
    fn wake_fetchers(&mut self) {
        let running = self.queues.iter().filter(|(_, state)| state.started && !state.paused);
        let queues = running.map(|(queue, _)| queue).collect();
        self.request_ends(queues);
    }
}

fn shown(queues: &[QueueId]) -> String {
    queues.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}
