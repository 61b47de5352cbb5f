//! Reports the [membership](super::membership)'s lease to the engine, for each partition.

use std::time::Instant;

use keylane_source::SourceEvent;

use super::broker_session::SETTING;
use super::membership::{Line, rebalance_timeout_min};
use crate::acl;
use crate::config::Options;
use crate::native::{Code, is_tested_version, version_name};
use crate::source::queues::Phase;
use crate::source::{KafkaSource, Topics};

impl KafkaSource {
    pub(crate) fn track_membership(&mut self, facility: &str, text: &str, logged_at: Instant) {
        match Line::parse(facility, text, !self.options.new_protocol) {
            // librdkafka also leaves `wait-sync` to revoke a lost assignment, which is not a
            // successful sync.
            Some(Line::JoinState { from: "wait-sync", to })
                if to.contains("unassign") && self.client.assignment_lost() =>
            {
                self.membership.on_line(Line::JoinState { from: "", to }, logged_at);
            }
            Some(line) => self.membership.on_line(line, logged_at),
            None => {}
        }
    }

    pub(crate) fn warn_of_short_poll_interval(&self) {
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

    /// Looks up the session timeout of a KIP-848 group. The lookup is delayed until the client is a
    /// member, so that an outage at startup does not fail the first lookup.
    pub(crate) fn send_session_lookup(&mut self, now: Instant) {
        let is_member = self.membership.lease().is_some() || !self.unopened.is_empty();
        let Some(session) = &mut self.broker_session else { return };
        if is_member && !self.closed && session.start_if_due(now) {
            self.last_tag += 1;
            let (group, timeout) = (self.options.group.clone(), self.probe_timeout(now));
            self.client.look_up_group_setting(group, SETTING, timeout, self.last_tag);
        }
    }

    pub(crate) fn on_session_setting(&mut self, value: Result<String, Code>, now: Instant) {
        let Some(session) = &mut self.broker_session else { return };
        let failure = session.on_result(value, now);
        let (group, timeout) = (&self.options.group, session.timeout());
        if let Some(code) = failure {
            log::warn!(
                "kafka group {group}: cannot read the group's {SETTING}: {code}{}. Assuming \
                 {timeout:?}: if it is shorter, set broker_session_timeout, or two members may \
                 work on one key after a network failure",
                acl::to_describe_configs(code, group)
            );
        }
        if timeout != self.options.session {
            log::info!("kafka group {group}: the session timeout is {timeout:?}");
            self.options.session = timeout;
            self.membership.set_session(timeout);
            self.warn_of_short_poll_interval();
        }
    }

    /// Whether the log of librdkafka shows heartbeats. If no heartbeats are visible, the lease is
    /// not enforced. A librdkafka version that words its log differently must not stop all
    /// consumption.
    pub(crate) fn can_see_heartbeats(&self) -> bool {
        self.membership.has_seen_heartbeat()
            || (is_tested_version() && !self.membership.has_seen_unknown_line())
    }

    /// Describes why the lease is unreliable with this librdkafka.
    pub(crate) fn describe_unknown_log(&self) -> Option<String> {
        // A member logs its first heartbeat within a quarter of the session timeout.
        let is_overdue = self.partition_scan.member_for() > self.options.session;
        let symptom = if self.membership.has_seen_unknown_line() {
            "logs heartbeats in an unknown way"
        } else if self.is_subscribed() && is_overdue && !self.can_see_heartbeats() {
            "logs no heartbeats"
        } else {
            return None;
        };
        Some(format!(
            "librdkafka {} {symptom}, so calls may continue after this member has lost its \
             partitions; use a version that keylane-kafka was tested with",
            version_name()
        ))
    }

    fn is_subscribed(&self) -> bool {
        matches!(self.options.topics, Topics::Subscribe(_))
    }

    /// Returns the end of the lease, or `None` for a fixed assignment, which needs no lease.
    fn lease(&self, now: Instant) -> Option<Instant> {
        if !self.is_subscribed() {
            return None;
        }
        if !self.can_see_heartbeats() {
            return Some(now + self.options.session);
        }
        Some(self.membership.lease().unwrap_or(now))
    }

    /// Reports the first lease of new partitions, and renews the lease once an eighth of it has
    /// elapsed.
    pub(crate) fn report_leases(&mut self, now: Instant) {
        if self.next_nudge.take_if(|at| *at <= now).is_some() {
            // Query the client only to wake librdkafka's main thread. That thread sends a due
            // heartbeat only when it is awake.
            self.client.generation();
            self.next_nudge = self.options.nudge_every.map(|every| now + every);
        }
        let Some(until) = self.lease(now) else { return };
        let is_due = |reported: Instant| {
            reported.max(now) < until
                && reported < now + self.options.session / 8 * 7
                && !self.is_assignment_lost()
        };
        if self.reported_lease.is_none_or(is_due) {
            self.reported_lease = Some(until);
            let is_continuous = !self.membership.take_gap() && self.can_see_heartbeats();
            let event =
                if is_continuous { SourceEvent::continuous_lease } else { SourceEvent::lease };
            let leased = self.queues.iter().filter(|(_, state)| state.phase == Phase::Open);
            self.pending_events.extend(leased.map(|(queue, _)| event(queue, until)));
        }
    }

    /// Describes an expired lease, if it blocks any open partition.
    pub(crate) fn describe_expiry(&self, now: Instant) -> Option<String> {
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

#[cfg(test)]
mod tests;
