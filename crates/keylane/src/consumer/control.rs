//! An operator's actions on a running consumer.

use keylane_source::{Offset, QueueId, SeekTo};

use super::Consumer;
use crate::control::{Action, BlockedKey, ControlError, TenantStatus};
use crate::metrics::FlowMetrics;

/// # Live control
///
/// These methods wait for one step of the source thread, and never for a listener.
impl Consumer {
    /// Lists up to `limit` blocked keys, ordered by queue and offset. For the next page, pass the
    /// queue and offset of the last entry as `after`.
    ///
    /// A key is blocked if its next message has failed or is throttled, its call has run for a
    /// second, or 1,000 messages wait behind it.
    #[doc(alias("stuck_keys"))]
    pub fn blocked_keys(&self, after: Option<(QueueId, Offset)>, limit: usize) -> Vec<BlockedKey> {
        self.threads.source_loop.lock().blocked_keys(after, limit, self.threads.shared.clock.now())
    }

    /// Describes the first fetched, unfinished message of the selected keys in each queue, whether it
    /// is blocked or not. For `keylane-service`; not a stable API.
    #[doc(hidden)]
    pub fn first_messages(&self, selects: &dyn Fn(QueueId, &[u8]) -> bool) -> Vec<BlockedKey> {
        self.threads.source_loop.lock().first_messages(selects, self.threads.shared.clock.now())
    }

    /// Returns whether the consumer is paused, and the state of its breaker and its hold. Unlike
    /// [`metrics`](Self::metrics), it scans no keys. For `keylane-service`; not a stable API.
    #[doc(hidden)]
    pub fn flow_state(&self) -> (bool, FlowMetrics) {
        let shared = &self.threads.shared;
        (shared.gate.is_paused(), self.threads.flow.metrics(shared.clock.now()))
    }

    /// Lists up to `limit` [tenants](crate::ConsumerBuilder::tenants) with unfinished messages.
    /// Tenants that are failing, paused, held or limited come first. The order then follows the
    /// number of waiting messages.
    pub fn tenants(&self, limit: usize) -> Vec<TenantStatus> {
        let mut tenants = self.threads.source_loop.lock().tenants(self.threads.shared.clock.now());
        tenants.truncate(limit);
        tenants
    }

    /// Retries, skips or dead-letters a message from [`blocked_keys`](Self::blocked_keys), and
    /// emits [`Event::Unblocked`](crate::Event::Unblocked).
    ///
    /// It also ends a ticket that has been open for longer than `call_timeout` or `stall_after`,
    /// and ignores its later result. The work behind that ticket is not stopped, so it can overlap
    /// with the key's next call.
    ///
    /// # Errors
    ///
    /// If the entry is stale or the message is being processed. To act on a key that is always in a
    /// call, or whose messages are not all fetched, use [a rule](Self::set_rules).
    pub fn unblock(
        &self,
        queue: QueueId,
        offset: Offset,
        action: Action,
    ) -> Result<(), ControlError> {
        let now = self.threads.shared.clock.now();
        let applied = self.threads.source_loop.lock().unblock((queue, offset), action, now)?;
        applied.publish(&self.threads.shared);
        Ok(())
    }

    /// Lifts the [dead-letter budget](crate::DeadLetterBudget) for the messages that this member's
    /// queues contain now, up to their last known ends. If the failure policy gives messages up, an
    /// open circuit breaker expires too. Returns the number of keys that were waiting.
    ///
    /// Use it when invalid messages block their keys, and health reports
    /// [`DeadLetterBudget`](crate::ProblemKind::DeadLetterBudget), or when only poison messages
    /// are left and keep the breaker open. Each waiting message is called again.
    /// Only a message that is then malformed, rejected or out of retries is dead-lettered,
    /// so valid messages still run, in order. A policy that skips messages that are out of retries
    /// skips them here too.
    ///
    /// First make sure that the messages are at fault: during a fault such as a missing column,
    /// this dead-letters the whole backlog of every queue. The budget still applies to later
    /// messages, and to a queue that is read again after a rebalance, a seek or a pause.
    ///
    /// # Errors
    ///
    /// If the consumer is stopping.
    #[doc(alias("release_malformed", "release_rejected"))]
    pub fn lift_dead_letter_budget(&self) -> Result<usize, ControlError> {
        self.threads.source_loop.lock().lift_budget()
    }

    /// Pauses a queue: no further call starts for it until [`resume_queue`](Self::resume_queue),
    /// even if it is revoked and assigned again. Other members are not affected.
    ///
    /// It ends the queue's epoch as a rebalance would: running calls are cancelled and awaited,
    /// finished messages are committed, and the others free their memory and are fetched again
    /// later.
    ///
    /// # Errors
    ///
    /// If the queue is not assigned, or the consumer is stopping.
    #[doc(alias = "pause_partition")]
    pub fn pause_queue(&self, queue: QueueId) -> Result<(), ControlError> {
        self.threads.source_loop.lock().pause_queue(queue, self.threads.shared.clock.now())
    }

    /// Resumes a queue after [`pause_queue`](Self::pause_queue).
    ///
    /// # Errors
    ///
    /// If the queue is neither paused nor assigned, or the consumer is stopping.
    pub fn resume_queue(&self, queue: QueueId) -> Result<(), ControlError> {
        self.threads.source_loop.lock().resume_queue(queue)
    }

    /// Moves an assigned queue to an offset or a time, which skips or replays messages.
    ///
    /// It first ends the epoch, like [`pause_queue`](Self::pause_queue).
    /// [`Event::Sought`](crate::Event::Sought) confirms the seek, and the next commit stores it.
    /// Until that commit, the seek is cancelled by a rebalance, a reset, a stop, or an expired lock
    /// or lease. If the broker has deleted the target offset, reading continues at the first
    /// remaining message.
    ///
    /// It also releases a queue with exactly-once outputs that waits after a change of routing. The
    /// outputs of the replayed messages are then stored again.
    ///
    /// # Errors
    ///
    /// If the queue is otherwise not being read, the position is past its end, or the consumer
    /// is stopping.
    pub fn seek(&self, queue: QueueId, to: SeekTo) -> Result<(), ControlError> {
        self.threads.source_loop.lock().seek(queue, to, self.threads.shared.clock.now())
    }
}

impl Consumer {
    /// Returns the option [`thread_name`](crate::ConsumerBuilder::thread_name), which is also the
    /// label `consumer` of exported metrics.
    #[doc(hidden)]
    pub fn thread_name(&self) -> &str {
        &self.threads.config.thread_name
    }
}
