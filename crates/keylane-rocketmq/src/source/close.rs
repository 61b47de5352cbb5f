//! Closes a member: waits for its commits, releases its locks, leaves the group, and closes the
//! connections. Each step has its own deadline, so a step that hangs does not prevent the next.

use std::time::{Duration, Instant};

use keylane_source::{SourceError, SourceEvent};

use super::inbox::Incoming;
use super::{Member, after};

/// At most this much of the close timeout is reserved for leaving the group and closing the
/// connections.
const RESERVE_MAX: Duration = Duration::from_secs(1);

impl Member {
    pub(super) fn close(
        &mut self,
        timeout: Duration,
        events: &mut Vec<SourceEvent>,
    ) -> Result<(), SourceError> {
        let start = Instant::now();
        let deadline = after(start, timeout);
        let reserve = (timeout / 2).min(RESERVE_MAX);
        let mut undone = Vec::new();
        self.closing = true;
        self.run_lock_calls();
        self.wait_for_commits_and_locks(deadline - reserve);
        undone.extend(
            self.offsets.committing().map(|queue| format!("the commit of {queue} got no response")),
        );
        if self.locks.is_releasing() {
            undone.push("locks were not released; they expire at their brokers".to_owned());
        }
        undone.extend(self.leave(deadline - reserve / 4));
        if let Err(error) = self.client.close(deadline) {
            undone.push(error.to_string());
        }
        // Close the message trace last, so that a failing trace topic cannot delay the handover of
        // the queues.
        self.trace.iter().for_each(|trace| trace.close(deadline - reserve / 4));
        // Closing the connections has failed all remaining requests. Handle those results.
        while let Ok(incoming) = self.inbox.try_recv() {
            self.handle(incoming, Instant::now());
        }
        self.events.retain(|event| {
            matches!(event, SourceEvent::CommitResult { .. } | SourceEvent::Lock { .. })
        });
        events.extend(self.events.drain(..));
        if undone.is_empty() {
            return Ok(());
        }
        undone.sort();
        Err(SourceError::retryable(format!(
            "close member {} of group {}: {}",
            self.client_id,
            self.config.group,
            undone.join("; ")
        )))
    }

    fn wait_for_commits_and_locks(&mut self, deadline: Instant) {
        loop {
            while let Ok(incoming) = self.inbox.try_recv() {
                self.handle(incoming, Instant::now());
            }
            self.release_locks();
            let mut until = deadline;
            if self.offsets.committing().next().is_none() {
                if !self.locks.is_releasing() {
                    return;
                }
                // An unlock has a long timeout, which matters only to a member that locks again.
                if let Some(sent_at) = self.locks.unlocks_sent_at() {
                    until = until.min(after(sent_at, self.config.call_timeout));
                }
            }
            if Instant::now() >= until {
                return;
            }
            if let Ok(incoming) = self.inbox.recv_deadline(until) {
                self.handle(incoming, Instant::now());
            }
        }
    }

    /// Unregisters from every broker, and returns a description of each failure.
    fn leave(&mut self, deadline: Instant) -> Vec<String> {
        let mut waiting = self.leave_group();
        let mut failures = Vec::new();
        while waiting > 0 {
            match self.inbox.recv_deadline(deadline) {
                Ok(Incoming::Unregistered { answer }) => {
                    waiting -= 1;
                    failures.extend(answer.err().map(|error| format!("leave the group: {error}")));
                }
                Ok(incoming) => self.handle(incoming, Instant::now()),
                Err(_) => {
                    failures.push(format!("{waiting} brokers did not confirm that it has left"));
                    break;
                }
            }
        }
        failures
    }
}
