//! Reports the [membership](super::membership)'s lease to the engine, for each partition.

use std::time::Instant;

use keylane_source::SourceEvent;

use super::membership::{Line, rebalance_timeout_min};
use super::queues::Phase;
use super::{KafkaSource, Topics};
use crate::config::Options;
use crate::native::{Code, is_tested_version};

impl KafkaSource {
    pub(super) fn track_membership(&mut self, facility: &str, text: &str, logged_at: Instant) {
        match Line::parse(facility, text, !self.options.new_protocol) {
            // librdkafka also leaves this state to revoke an assignment that it has lost.
            Some(Line::JoinState { from: "wait-sync", to })
                if to.contains("unassign") && self.client.assignment_lost() =>
            {
                self.membership.on_line(Line::JoinState { from: "", to }, logged_at);
            }
            Some(line) => self.membership.on_line(line, logged_at),
            None => {}
        }
    }

    pub(super) fn warn_of_short_poll_interval(&self) {
        let Options { group, poll_interval, session, topics, .. } = &self.options;
        if matches!(topics, Topics::Subscribe(_))
            && *poll_interval < rebalance_timeout_min(*session)
        {
            log::warn!(
                "kafka group {group}: max.poll.interval.ms ({poll_interval:?}) is below half of the \
                 session ({session:?}), so two members may work on one key after a slow rebalance"
            );
        }
    }

    /// The end of the lease. `None` for a fixed assignment, which needs none.
    fn lease(&self, now: Instant) -> Option<Instant> {
        if matches!(self.options.topics, Topics::Assign(_)) {
            return None;
        }
        // A librdkafka with other log lines must not stop all consumption.
        if !self.membership.has_seen_heartbeat() && !is_tested_version() {
            return Some(now + self.options.session);
        }
        Some(self.membership.lease().unwrap_or(now))
    }

    /// Reports the first lease of new partitions, and renews those that are an eighth used.
    pub(super) fn report_leases(&mut self, now: Instant) {
        if self.next_nudge.take_if(|at| *at <= now).is_some() {
            // librdkafka sends a due heartbeat only when its main thread wakes, which any query causes.
            self.client.generation();
            self.next_nudge = self.options.nudge_every.map(|every| now + every);
        }
        let Some(until) = self.lease(now) else { return };
        let is_due = |reported: Instant| {
            reported.max(now) < until
                && reported < now + self.options.session / 8 * 7
                && !self.gone()
        };
        if self.reported_lease.is_none_or(is_due) {
            self.reported_lease = Some(until);
            let leased = self.queues.iter().filter(|(_, state)| state.phase == Phase::Open);
            self.told.extend(leased.map(|(queue, _)| SourceEvent::lease(queue, until)));
        }
    }

    /// Describes an expired lease, if there are partitions that wait for it.
    pub(super) fn describe_expiry(&self, now: Instant) -> Option<String> {
        self.lease(now).filter(|until| *until <= now)?;
        self.queues.iter().find(|(_, state)| state.is_open())?;
        let Options { servers, session, .. } = &self.options;
        let missing = match self.membership.is_session_over(now) {
            true => format!("has accepted no heartbeat for {session:?}"),
            false => "has not confirmed the assignment within max.poll.interval.ms".to_owned(),
        };
        let cause = self.leaders.describe_coordinator(Code::TIMED_OUT, now);
        Some(format!("calls are suspended: the coordinator at {servers} {missing}: {cause}"))
    }
}
