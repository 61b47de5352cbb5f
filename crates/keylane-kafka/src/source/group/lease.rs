//! Reports the [membership](super::membership)'s lease to the engine, for each partition.

use std::time::{Duration, Instant};

use keylane_source::SourceEvent;

use super::Group;
use super::broker_session::{BrokerSession, SETTING};
use super::membership::{Line, rebalance_timeout_min};
use crate::config::{Options, Topics};
use crate::native::{Code, is_tested_version, version_name};
use crate::source::cluster::{Cluster, Leaders};
use crate::source::context::Context;
use crate::source::queues::{Phase, Queues};
use crate::{Error, acl};

/// Checks that a lease can cover this `max.poll.interval.ms`. In the classic protocol, librdkafka
/// has a stricter check.
pub(crate) fn check_poll_interval(poll_interval: Duration, session: Duration) -> Result<(), Error> {
    if poll_interval >= rebalance_timeout_min(session) {
        return Ok(());
    }
    Err(Error::new(format!(
        "max.poll.interval.ms is {poll_interval:?}: it must be at least half of the session timeout \
         ({session:?}), or two members may work on one key after a slow rebalance"
    )))
}

fn is_subscribed(options: &Options) -> bool {
    matches!(options.topics, Topics::Subscribe(_))
}

impl Group {
    pub(super) fn track_membership(
        &mut self,
        cx: &Context<'_>,
        facility: &str,
        text: &str,
        logged_at: Instant,
    ) {
        match Line::parse(facility, text, !cx.options.new_protocol) {
            // librdkafka also leaves `wait-sync` to revoke a lost assignment, which is not a
            // successful sync.
            Some(Line::JoinState { from: "wait-sync", to })
                if to.contains("unassign") && cx.client.assignment_lost() =>
            {
                self.membership.on_line(Line::JoinState { from: "", to }, logged_at);
            }
            Some(line) => self.membership.on_line(line, logged_at),
            None => {}
        }
    }

    /// Whether new partitions have to wait for the first lookup of the session timeout.
    pub(crate) fn awaits_session(&self) -> bool {
        self.broker_session.as_ref().is_some_and(BrokerSession::is_awaited)
    }

    /// Looks up the session timeout of a KIP-848 group. The lookup is delayed until the client is a
    /// member, so that an outage at startup does not fail the first lookup.
    pub(crate) fn send_session_lookup(
        &mut self,
        cx: &mut Context<'_>,
        cluster: &Cluster,
        has_unopened: bool,
        now: Instant,
    ) {
        let is_member = self.membership.lease().is_some() || has_unopened;
        let Some(session) = &mut self.broker_session else { return };
        if is_member && !cx.closed && session.start_if_due(now) {
            let tag = cx.requests.next_tag();
            let (group, timeout) =
                (cx.options.group.clone(), cluster.probe_timeout(cx.options, now));
            cx.client.look_up_group_setting(group, SETTING, timeout, tag);
        }
    }

    pub(crate) fn on_session_setting(
        &mut self,
        options: &mut Options,
        value: Result<String, Code>,
        now: Instant,
    ) {
        let Some(session) = &mut self.broker_session else { return };
        let failure = session.on_result(value, now);
        let (group, timeout) = (&options.group, session.timeout());
        if let Some(code) = failure {
            log::warn!(
                "kafka group {group}: cannot read the group's {SETTING}: {code}{}. Assuming \
                 {timeout:?}: if it is shorter, set broker_session_timeout, or two members may \
                 work on one key after a network failure",
                acl::to_describe_configs(code, group)
            );
        }
        if timeout != options.session {
            log::info!("kafka group {group}: the session timeout is {timeout:?}");
            options.session = timeout;
            self.membership.set_session(timeout);
        }
    }

    /// Describes why the lease cannot cover the session timeout that the broker has reported.
    pub(crate) fn describe_long_session(&self, options: &Options) -> Option<String> {
        self.broker_session.as_ref()?;
        Some(check_poll_interval(options.poll_interval, options.session).err()?.to_string())
    }

    /// Whether the log of librdkafka shows heartbeats. If no heartbeats are visible, the lease is
    /// not enforced. A librdkafka version that words its log differently must not stop all
    /// consumption.
    pub(super) fn can_see_heartbeats(&self) -> bool {
        self.membership.has_seen_heartbeat()
            || (is_tested_version() && !self.membership.has_seen_unknown_line())
    }

    /// Describes why the lease is unreliable with this librdkafka.
    pub(crate) fn describe_unknown_log(
        &self,
        options: &Options,
        member_for: Duration,
    ) -> Option<String> {
        // A member logs its first heartbeat within a quarter of the session timeout.
        let is_overdue = member_for > options.session;
        let symptom = if self.membership.has_seen_unknown_line() {
            "logs heartbeats in an unknown way"
        } else if is_subscribed(options) && is_overdue && !self.can_see_heartbeats() {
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

    /// Returns the end of the lease, or `None` for a fixed assignment, which needs no lease.
    fn lease(&self, options: &Options, now: Instant) -> Option<Instant> {
        if !is_subscribed(options) {
            return None;
        }
        if !self.can_see_heartbeats() {
            return Some(now + options.session);
        }
        Some(self.membership.lease().unwrap_or(now))
    }

    /// Records that a partition has opened, and has no lease yet.
    pub(crate) fn on_partition_opened(&mut self) {
        self.reported_lease = None;
    }

    /// Reports the first lease of new partitions, and renews the lease once an eighth of it has
    /// elapsed.
    pub(crate) fn report_leases(&mut self, cx: &mut Context<'_>, now: Instant) {
        if self.next_nudge.take_if(|at| *at <= now).is_some() {
            // Query the client only to wake librdkafka's main thread. That thread sends a due
            // heartbeat only when it is awake.
            cx.client.generation();
            self.next_nudge = cx.options.nudge_every.map(|every| now + every);
        }
        let Some(until) = self.lease(cx.options, now) else { return };
        let is_due = |reported: Instant| {
            reported.max(now) < until
                && reported < now + cx.options.session / 8 * 7
                && !self.is_assignment_lost(cx.client)
        };
        if self.reported_lease.is_none_or(is_due) {
            self.reported_lease = Some(until);
            let is_continuous = !self.membership.take_gap() && self.can_see_heartbeats();
            let event =
                if is_continuous { SourceEvent::continuous_lease } else { SourceEvent::lease };
            // A revoked partition needs its lease for the outputs of a call that is still running.
            let is_owned = |phase| matches!(phase, Phase::Open | Phase::Revoking);
            let leased = cx.queues.iter().filter(|(_, state)| is_owned(state.phase));
            cx.outbox.extend(leased.map(|(queue, _)| event(queue, until)));
        }
    }

    /// Describes an expired lease, if it blocks any open partition.
    pub(crate) fn describe_expiry(
        &self,
        options: &Options,
        queues: &Queues,
        leaders: &Leaders,
        now: Instant,
    ) -> Option<String> {
        self.lease(options, now).filter(|until| *until <= now)?;
        queues.iter().find(|(_, state)| state.is_open())?;
        let Options { servers, session, .. } = options;
        let missing = match self.membership.is_session_over(now) {
            true => format!("has accepted no heartbeat for {session:?}"),
            false => "has not confirmed the assignment within max.poll.interval.ms".to_owned(),
        };
        let cause = leaders.describe_coordinator(Code::TIMED_OUT, now);
        Some(format!("calls are suspended: the coordinator at {servers} {missing}: {cause}"))
    }
}

#[cfg(test)]
mod tests;
