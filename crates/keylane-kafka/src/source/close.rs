//! Closes the source: finishes the commits, then leaves the group. Each step has a share of the
//! timeout.

use std::time::{Duration, Instant};

use keylane_source::{SourceError, SourceEvent};

use super::KafkaSource;
use super::context::context;

/// The maximum part of the close timeout that is reserved for leaving the group.
const LEAVE_MAX: Duration = Duration::from_secs(1);
/// Keeps `Duration::MAX` from overflowing the deadline.
const TIMEOUT_MAX: Duration = Duration::from_secs(365 * 24 * 3_600);

impl KafkaSource {
    pub(super) fn close_within(
        &mut self,
        timeout: Duration,
        events: &mut Vec<SourceEvent>,
    ) -> Result<(), SourceError> {
        if self.closed {
            return Ok(());
        }
        let deadline = Instant::now() + timeout.min(TIMEOUT_MAX);
        self.group.stop_nudging();
        self.fetcher.suspend();
        if let Some(sink) = &mut self.sink {
            sink.withdraw();
        }
        // Send the last commits at once: there may be no time to wait for a request in flight.
        if !self.committer.has_refused() {
            self.committer.flush_commits(&mut context!(self), &mut self.cluster, Instant::now());
        }
        self.wait_for_commits(deadline - (timeout / 4).min(LEAVE_MAX));
        // From here on, every revoke is acknowledged at once.
        self.closed = true;
        self.committer.close_outputs();
        self.committer.fail_commits(&mut context!(self), &mut self.cluster);
        let left = self.leave(deadline);
        // Return only commit results. The engine requested the close, so it needs no events for its
        // open partitions.
        self.outbox.retain_commit_results();
        events.extend(self.outbox.drain());
        left
    }

    fn wait_for_commits(&mut self, deadline: Instant) {
        loop {
            let now = Instant::now();
            self.serve_events(now);
            self.serve_replies(now);
            self.serve_revoke(now);
            self.send_requests(now);
            if !self.committer.has_pending_commits(&self.requests) || now >= deadline {
                return;
            }
            self.next_tick = deadline; // Progress is no longer checked.
            let timer = self.next_timer().map_or(deadline, |timer| timer.min(deadline));
            self.signal.wait_until(timer);
            // Clear the wake flag, which would otherwise make every later wait return at once.
            self.signal.take_woken();
        }
    }

    fn leave(&mut self, deadline: Instant) -> Result<(), SourceError> {
        let group = self.options.group.clone();
        let failed = |text: &dyn std::fmt::Display| {
            SourceError::retryable(format!("leave group {group}: {text}"))
        };
        // An event that arrives during the close must find no partition to act on.
        let queues: Vec<_> = self.queues.iter().map(|(queue, _)| queue).collect();
        self.lose(&queues);
        let unanswered = self.group.abandon_revoke();
        self.client.begin_close().map_err(|code| failed(&code))?;
        // Depending on the protocol, the close waits until the pending revoke is acknowledged.
        if unanswered {
            self.client.unassign_while_closing();
        }
        loop {
            let now = Instant::now();
            self.serve_events(now);
            if self.clients.has_left(now) && self.client.is_closed() {
                return Ok(());
            }
            if now >= deadline {
                return Err(failed(&"timed out; the session will expire"));
            }
            // The last step of librdkafka's close raises no signal, so check again soon.
            self.signal.wait_until(deadline.min(now + Duration::from_millis(10)));
            self.signal.take_woken();
        }
    }
}
