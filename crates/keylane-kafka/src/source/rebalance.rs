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

use std::time::Instant;

use keylane_source::{QueueId, SourceError, SourceEvent};

use super::KafkaSource;
use super::context::context;
use super::group::subscribe;
use super::offsets::wake_fetchers;
use super::queues::Phase;
use crate::config::Topics;
use crate::native::Partition;

impl KafkaSource {
    pub(super) fn join(&mut self) {
        if self.closed {
            return;
        }
        if let Err(error) = subscribe(&context!(self)) {
            self.replacement.on_failure(error.to_string());
        }
        self.take_fixed_partitions();
    }

    /// Assigns the partitions of a fixed assignment, for which no group sends an event.
    fn take_fixed_partitions(&mut self) {
        if let Topics::Assign(partitions) = &self.options.topics {
            let queues = partitions.iter().map(|(topic, index)| QueueId::new(topic, *index));
            self.assign_partitions(queues.collect());
            self.cluster.joined();
        }
    }

    pub(super) fn on_assign(&mut self, partitions: &[Partition]) {
        if !partitions.is_empty() || !self.options.new_protocol || self.client.is_member() {
            self.cluster.joined();
        }
        self.group.log_eager_cost(&self.options, &self.client);
        self.assign_partitions(partitions.iter().map(|partition| partition.queue).collect());
    }

    fn assign_partitions(&mut self, queues: Vec<QueueId>) {
        for queue in &queues {
            // Forward the partition's queue before assigning the partition. Otherwise librdkafka
            // forwards it to the event queue, and the batched message read must not consume that
            // queue.
            self.fetcher.hold(*queue);
        }
        self.client.pause(&queues, true);
        self.group.on_assignment();
        self.offsets.hold_positions(&mut context!(self));
        let at: Vec<_> = queues.iter().map(|queue| (*queue, 0)).collect();
        if let Err(code) = self.client.assign(&at) {
            queues.iter().for_each(|queue| self.fetcher.detach(*queue));
            let text = format!("assign {}: {code}", shown(&queues));
            self.outbox.push_error(SourceError::retryable(text));
            return;
        }
        wake_fetchers(&mut context!(self), self.cluster.leaders());
        let catalog = self.cluster.catalog();
        let (omitted, read) =
            queues.into_iter().partition(|queue| catalog.is_omitted(queue.topic()));
        self.keep_unread(omitted);
        self.offsets.add_unopened(&mut self.queues, read);
        self.cluster.set_assigned(&self.queues);
        self.offsets.send_first_lookups(&mut context!(self), self.group.awaits_session());
    }

    /// Keeps assigned partitions paused, without reporting them to the engine.
    fn keep_unread(&mut self, queues: Vec<QueueId>) {
        for queue in queues {
            log::info!("not reading {queue}, which this consumer writes to");
            self.queues.insert(queue);
            self.queues.get_mut(queue).expect("it was inserted").phase = Phase::Released;
        }
    }

    pub(super) fn on_revoke(&mut self, partitions: &[Partition], now: Instant) {
        let revoked: Vec<_> = partitions.iter().map(|partition| partition.queue).collect();
        if self.group.is_assignment_lost(&self.client) {
            self.lose(&revoked);
            self.complete_revoke(&revoked);
            return;
        }
        // Report the leases first. If a lease has expired during the join, the engine needs the
        // renewed lease for its last commits.
        self.group.report_leases(&mut context!(self), now);
        let waiting = self.begin_revoking(&revoked);
        self.group.start_revoke(&self.options, revoked, waiting, now);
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
                    self.fetcher.hold(*queue);
                    state.drop_backlog();
                    waiting.push(*queue);
                    self.outbox.push(SourceEvent::revoking(*queue));
                }
                Phase::Revoking => waiting.push(*queue),
                Phase::LookingUp | Phase::Released => _ = self.queues.remove(*queue),
            }
        }
        waiting
    }

    /// Completes the revoke once the engine has released all partitions, the deadline has passed,
    /// or the assignment is lost.
    pub(super) fn serve_revoke(&mut self, now: Instant) {
        let has_unsent = |queues: &[QueueId]| self.committer.has_unsent(queues);
        let Some(revoke) = self.group.take_finished_revoke(&self.client, has_unsent, now) else {
            return;
        };
        self.lose(revoke.waiting());
        self.complete_revoke(revoke.revoked());
    }

    /// Removes partitions and reports them as lost to the engine, which must not commit them any
    /// more.
    pub(super) fn lose(&mut self, queues: &[QueueId]) {
        self.withdraw_outputs(queues);
        for queue in queues {
            let known = self.queues.remove(*queue);
            let was_open = known.is_some_and(|s| matches!(s.phase, Phase::Open | Phase::Revoking));
            if was_open {
                self.outbox.push(SourceEvent::lost(*queue));
            }
        }
    }

    pub(super) fn withdraw_outputs(&mut self, queues: &[QueueId]) {
        if let Some(sink) = &mut self.sink {
            sink.withdraw_from(queues);
        }
    }

    fn complete_revoke(&mut self, queues: &[QueueId]) {
        self.offsets.hold_positions(&mut context!(self));
        self.group.record_revoke(&context!(self), &mut self.cluster);
        queues.iter().for_each(|queue| self.fetcher.detach(*queue));
        if let Err(code) = self.client.unassign(queues) {
            let text = format!("unassign {}: {code}", shown(queues));
            self.outbox.push_error(SourceError::retryable(text));
        }
        wake_fetchers(&mut context!(self), self.cluster.leaders());
    }
}

fn shown(queues: &[QueueId]) -> String {
    queues.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}
