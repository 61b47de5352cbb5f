//! Tracks until when the coordinator has confirmed this client's membership. A state machine
//! without clock or I/O.
//!
//! librdkafka has no API for heartbeats, so this reads its `cgrp` and `consumer` debug logs. The
//! coordinator restarts a member's session when it accepts a request. librdkafka always logs the
//! request before then. The lease therefore counts from the log line of the last accepted request.
//!
//! | protocol | request | accepted if |
//! | --- | --- | --- |
//! | classic | `SyncGroup` | the join state does not return to `init` |
//! | classic | `Heartbeat` | the next one follows without an error line, or the error is a rebalance |
//! | KIP-848 | `ConsumerGroupHeartbeat` | its response is logged, which happens only on success |

use std::time::{Duration, Instant};

use super::continuity::Continuity;
use super::reconciliation::Reconciliation;

/// The values of librdkafka's `debug` that [`Line::parse`] needs.
pub(crate) const DEBUG_CONTEXTS: &str = "cgrp,consumer";

/// A client is stuck if it makes no progress while this many metadata responses arrive, which takes
/// 6 to 9 s.
const STUCK_AFTER: u32 = 3;

/// How often librdkafka retries a request (`RD_KAFKA_REQUEST_DEFAULT_RETRIES`).
const REPEATS: u32 = 2;

/// Returns the smallest `max.poll.interval.ms` that the lease honors. With a smaller value, the
/// lease could expire between two heartbeats.
pub(super) fn rebalance_timeout_min(session: Duration) -> Duration {
    session / 2
}

/// A line of librdkafka's log that concerns the membership.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Line<'a> {
    /// A classic heartbeat was sent, which implies that the previous one has completed.
    Heartbeat,
    /// A classic heartbeat has failed.
    HeartbeatFailed {
        is_rebalancing: bool,
    },
    /// A KIP-848 heartbeat was sent. Only the response to a full heartbeat repeats the assignment.
    Request {
        is_full: bool,
    },
    /// The coordinator has accepted a KIP-848 heartbeat.
    Accepted,
    /// A KIP-848 heartbeat has failed in a way that librdkafka recovers from.
    Refused,
    /// A KIP-848 heartbeat has failed because the coordinator is loading. librdkafka retries it
    /// without logging a `Request` line.
    Loading,
    Coordinator {
        is_connected: bool,
    },
    JoinState {
        from: &'a str,
        to: &'a str,
    },
    /// A classic join has succeeded.
    Joined {
        generation: i32,
        member: &'a str,
    },
    /// The coordinator does not support KIP-848. librdkafka then sends no further heartbeat.
    Unsupported,
    /// A line about classic heartbeats that no tested version of librdkafka logs.
    Unknown,
}

impl<'a> Line<'a> {
    pub(super) fn parse(facility: &str, text: &'a str, is_classic: bool) -> Option<Self> {
        match facility {
            "CGRPSTATE" => Some(Self::Coordinator { is_connected: text.contains(" -> up (") }),
            "JOINGROUP" if text.ends_with(": (no error)") => {
                let (generation, rest) =
                    text.split_once("JoinGroup response: GenerationId ")?.1.split_once(',')?;
                let (member, _) =
                    rest.split_once(", my MemberId ")?.1.rsplit_once(", member metadata count ")?;
                Some(Self::Joined { generation: generation.parse().ok()?, member })
            }
            "CGRPJOINSTATE" => {
                let (from, to) = text.rsplit_once(" changed join state ")?.1.split_once(" -> ")?;
                Some(Self::JoinState { from, to: to.split(' ').next()? })
            }
            "HEARTBEAT" if is_classic && text.contains("Heartbeat for group \"") => {
                Some(Self::Heartbeat)
            }
            "HEARTBEAT" if is_classic && reports_failure(text) => Some(Self::HeartbeatFailed {
                is_rebalancing: text.contains("Broker: Group rebalance in progress"),
            }),
            // Ignore this line, because the failure has already been logged.
            "HEARTBEAT" if is_classic && text.contains("discarding outdated request") => None,
            "HEARTBEAT" if is_classic => Some(Self::Unknown),
            "COORD" if text.contains("ConsumerGroupHeartbeatRequest not supported by broker") => {
                Some(Self::Unsupported)
            }
            "HEARTBEAT" if text.contains("ConsumerGroupHeartbeat of member id ") => {
                let partial = "subscribed topics \"NULL\", subscribed topic regex \"NULL\"";
                Some(Self::Request { is_full: !text.contains(partial) })
            }
            "HEARTBEAT" if text.contains("ConsumerGroupHeartbeat response received for ") => {
                Some(Self::Accepted)
            }
            "HEARTBEAT" if text.contains("ConsumerGroupHeartbeat failed due to") => {
                let is_loading = text.contains(") loading in progress: ");
                Some(if is_loading { Self::Loading } else { Self::Refused })
            }
            _ => None,
        }
    }
}

/// Whether a log line reports a failed heartbeat. This also matches a reworded line, because
/// librdkafka's error texts start with `Broker:` or `Local:`.
fn reports_failure(text: &str) -> bool {
    ["heartbeat error response", " Broker: ", " Local: "].iter().any(|part| text.contains(part))
}

/// The membership of one client.
#[derive(Debug)]
pub(super) struct Membership {
    session: Duration,
    poll_interval: Duration,
    /// The heartbeat in flight: when it was sent, and whether it is a full heartbeat.
    heartbeat: Option<(Instant, bool)>,
    /// Whether the latest heartbeat has failed with no retry left. The heartbeat's outcome is then
    /// known, so the next heartbeat does not imply a lost response.
    is_refused: bool,
    repeats: u32,
    sync_sent_at: Option<Instant>,
    /// The send time of the last request that the coordinator accepted.
    confirmed_at: Option<Instant>,
    /// The send time of the last request that the coordinator accepted outside of a rebalance.
    settled_at: Option<Instant>,
    /// Since when the membership has been uninterrupted, which means that the member has not
    /// rejoined and its lease has not expired.
    unbroken_since: Option<Instant>,
    reconciliation: Reconciliation,
    continuity: Continuity,
    has_seen_heartbeat: bool,
    has_seen_unknown_line: bool,
    is_unsupported: bool,
    assignment: Assignment,
    /// The number of metadata responses since the join began to wait for metadata. `None` if it is
    /// not waiting.
    awaits_metadata: Option<u32>,
    /// Whether the coordinator is holding a join or sync request until the other members have
    /// joined.
    awaits_group: bool,
    has_coordinator: bool,
    /// The number of consecutive metadata responses since the session expired. The count restarts
    /// if librdkafka logs any membership activity, or if the coordinator is not connected.
    since_expiry: u32,
}

/// Whether a KIP-848 member knows its assignment. The coordinator sends each change only once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Assignment {
    Known,
    /// A heartbeat response was lost. A full heartbeat may still restore the assignment.
    Doubtful,
    /// After a lost response, librdkafka has continued without a full heartbeat.
    Stale,
}

impl Membership {
    pub(super) fn new(session: Duration, poll_interval: Duration) -> Self {
        Self {
            session,
            poll_interval,
            heartbeat: None,
            is_refused: false,
            repeats: 0,
            sync_sent_at: None,
            confirmed_at: None,
            settled_at: None,
            unbroken_since: None,
            reconciliation: Reconciliation::default(),
            continuity: Continuity::default(),
            has_seen_heartbeat: false,
            has_seen_unknown_line: false,
            is_unsupported: false,
            assignment: Assignment::Known,
            awaits_metadata: None,
            awaits_group: false,
            has_coordinator: false,
            since_expiry: 0,
        }
    }

    pub(super) fn set_session(&mut self, session: Duration) {
        self.session = session;
    }

    /// Handles a log line. `logged_at` must not be later than the time at which the line was
    /// logged.
    pub(super) fn on_line(&mut self, line: Line<'_>, logged_at: Instant) {
        self.since_expiry = 0;
        match line {
            Line::Coordinator { is_connected } => self.has_coordinator = is_connected,
            Line::Unsupported => self.is_unsupported = true,
            // Do not treat an unknown line as a failed heartbeat. If librdkafka logged such a line
            // after every heartbeat, the lease would expire and all listener calls would stop.
            Line::Unknown => self.has_seen_unknown_line = true,
            Line::Heartbeat => {
                self.has_seen_heartbeat = true;
                if let Some((sent_at, _)) = self.heartbeat.replace((logged_at, true)) {
                    self.confirm(sent_at, true);
                }
            }
            Line::HeartbeatFailed { is_rebalancing } => {
                if let Some((sent_at, _)) = self.heartbeat.take().filter(|_| is_rebalancing) {
                    self.confirm(sent_at, false);
                }
            }
            Line::Request { is_full } => {
                if self.heartbeat.replace((logged_at, is_full)).is_some() && !self.is_refused {
                    self.assignment = Assignment::Doubtful;
                }
                (self.is_refused, self.repeats) = (false, 0);
                self.reconciliation.on_request();
            }
            Line::Loading if self.repeats < REPEATS => self.repeats += 1,
            Line::Refused | Line::Loading => {
                self.is_refused = true;
                self.reconciliation.on_failure();
            }
            Line::Accepted => {
                let Some((sent_at, is_full)) = self.heartbeat.take() else { return };
                self.has_seen_heartbeat = true;
                let is_settled = self.reconciliation.on_accepted(self.has_lost_response());
                self.confirm(sent_at, is_settled);
                self.continuity.on_accepted();
                let is_known = is_full || self.assignment == Assignment::Known;
                self.assignment = if is_known { Assignment::Known } else { Assignment::Stale };
            }
            Line::Joined { generation, member } => self.continuity.on_joined(generation, member),
            Line::JoinState { from, to } => {
                let synced = self.sync_sent_at.take().filter(|_| from == "wait-sync");
                if let Some(sent_at) = synced.filter(|_| to != "init") {
                    self.confirm(sent_at, true);
                    self.continuity.on_synced();
                }
                if to == "init" {
                    self.continuity.on_rejoin();
                }
                self.unbroken_since.take_if(|_| to == "wait-join");
                self.sync_sent_at = (to == "wait-sync").then_some(logged_at);
                self.reconciliation.on_join_state(to);
                self.awaits_metadata = (to == "wait-metadata").then_some(0);
                self.awaits_group = matches!(to, "wait-join" | "wait-sync");
            }
        }
    }

    /// Marks the assignment as doubtful if the heartbeat in flight has timed out. If
    /// `socket.timeout.ms` is below the heartbeat interval, librdkafka retries such a heartbeat
    /// without a `Request` line. Call this before each line; `now` must not be earlier than the
    /// time of that line.
    pub(super) fn expire_heartbeat(&mut self, socket_timeout: Duration, now: Instant) {
        let is_late = self.heartbeat.is_some_and(|(sent_at, _)| sent_at + socket_timeout <= now);
        if is_late && !self.is_refused && self.assignment == Assignment::Known {
            self.assignment = Assignment::Doubtful;
        }
    }

    fn confirm(&mut self, sent_at: Instant, is_settled: bool) {
        let has_expired = self.lease().is_none_or(|until| until <= sent_at);
        self.unbroken_since = self.unbroken_since.filter(|_| !has_expired).or(Some(sent_at));
        self.confirmed_at = self.confirmed_at.max(Some(sent_at));
        self.settled_at = self.settled_at.max(is_settled.then_some(sent_at));
    }

    pub(super) fn on_metadata(&mut self, now: Instant) {
        let is_silent = self.is_session_over(now) && self.has_coordinator && !self.awaits_group;
        self.since_expiry = if is_silent { self.since_expiry.saturating_add(1) } else { 0 };
        self.awaits_metadata = self.awaits_metadata.map(|count| count.saturating_add(1));
    }

    /// Returns the time until which the coordinator keeps this member, minus a safety margin.
    /// `None` before the first confirmation.
    pub(super) fn lease(&self) -> Option<Instant> {
        let end = self.confirmed_at? + self.session;
        Some(end.min(self.settled_at? + self.rebalance_timeout()) - self.margin())
    }

    /// Returns whether the lease was renewed after a [gap](super::continuity) since the last call.
    /// During a gap, another member may have owned the partitions.
    pub(super) fn take_gap(&mut self) -> bool {
        self.continuity.take_gap()
    }

    /// Returns how long the group waits for a member during a rebalance, regardless of its
    /// heartbeats.
    fn rebalance_timeout(&self) -> Duration {
        self.poll_interval.max(rebalance_timeout_min(self.session))
    }

    /// Returns the lease's safety margin, which covers clock drift and calls that are just
    /// starting.
    fn margin(&self) -> Duration {
        self.session / 50
    }

    /// Whether this member has been confirmed without interruption for a quarter of the session
    /// timeout, and its lease is valid. By then, a join request that this member has abandoned is
    /// unlikely to be still in flight.
    pub(super) fn is_established(&self, now: Instant) -> bool {
        self.lease().is_some_and(|until| now < until)
            && self
                .unbroken_since
                .is_some_and(|it| self.confirmed_at >= Some(it + self.session / 4))
    }

    /// Whether the coordinator has accepted no request for a whole session timeout.
    pub(super) fn is_session_over(&self, now: Instant) -> bool {
        self.confirmed_at.is_some_and(|at| at + self.session - self.margin() <= now)
    }

    /// Whether a KIP-848 heartbeat response was lost and has not been made up for. An accepted full
    /// heartbeat makes up for the loss, because its response repeats the assignment.
    pub(super) fn has_lost_response(&self) -> bool {
        self.assignment != Assignment::Known
    }

    pub(super) fn has_seen_heartbeat(&self) -> bool {
        self.has_seen_heartbeat
    }

    pub(super) fn has_seen_unknown_line(&self) -> bool {
        self.has_seen_unknown_line
    }

    pub(super) fn is_unsupported(&self) -> bool {
        self.is_unsupported
    }

    /// Whether the coordinator may have changed the assignment in a response that never arrived.
    pub(super) fn is_assignment_stale(&self) -> bool {
        self.assignment == Assignment::Stale
    }

    /// Whether the session has expired, and librdkafka sends no heartbeat although it is connected
    /// to the coordinator.
    pub(super) fn is_silent(&self) -> bool {
        self.since_expiry >= STUCK_AFTER
    }

    /// Whether the join is stuck waiting for metadata. If the metadata request before a join fails,
    /// librdkafka waits for its next periodic refresh, which can be five minutes away.
    pub(super) fn is_join_stuck(&self) -> bool {
        self.awaits_metadata.is_some_and(|count| count >= STUCK_AFTER)
    }
}

#[cfg(test)]
mod tests;
