//! What the coordinator has confirmed of this client's membership. A state machine without clock or I/O.
//!
//! librdkafka has no API for heartbeats, so this reads its `cgrp` and `consumer` debug logs. The
//! coordinator restarts a member's session when it accepts a request, which is after librdkafka has
//! logged that request. The lease therefore counts from the log line of the last accepted one.
//!
//! | protocol | request | accepted if |
//! | --- | --- | --- |
//! | classic | `SyncGroup` | the join state does not return to `init` |
//! | classic | `Heartbeat` | the next one follows without an error line, or the error is a rebalance |
//! | KIP-848 | `ConsumerGroupHeartbeat` | its response is logged, which happens only on success |

use std::time::{Duration, Instant};

use super::reconciliation::Reconciliation;

/// The values of librdkafka's `debug` that [`Line::parse`] needs.
pub(super) const DEBUG_CONTEXTS: &str = "cgrp,consumer";

/// A client is stuck if it makes no progress during this many metadata responses (6 to 9 s).
const STUCK_AFTER: u32 = 3;

/// How often librdkafka repeats a request (`RD_KAFKA_REQUEST_DEFAULT_RETRIES`).
const REPEATS: u32 = 2;

/// The shortest `max.poll.interval.ms` that the lease follows. With a shorter one, the lease could
/// expire between two heartbeats.
pub(super) fn rebalance_timeout_min(session: Duration) -> Duration {
    session / 2
}

/// A line of librdkafka's log that concerns the membership.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Line<'a> {
    /// A classic heartbeat is sent, so the previous one has a result.
    Heartbeat,
    /// A classic heartbeat has failed.
    HeartbeatFailed {
        is_rebalancing: bool,
    },
    /// A KIP-848 heartbeat is sent. Only the response to a full one repeats the assignment.
    Request {
        is_full: bool,
    },
    /// The coordinator has accepted a KIP-848 heartbeat.
    Accepted,
    /// A KIP-848 heartbeat has failed in a way that librdkafka recovers from.
    Refused,
    /// The same, because the coordinator is loading. It is repeated without a `Request` line.
    Loading,
    Coordinator {
        is_connected: bool,
    },
    JoinState {
        from: &'a str,
        to: &'a str,
    },
}

impl<'a> Line<'a> {
    pub(super) fn parse(facility: &str, text: &'a str, is_classic: bool) -> Option<Self> {
        match facility {
            "CGRPSTATE" => Some(Self::Coordinator { is_connected: text.contains(" -> up (") }),
            "CGRPJOINSTATE" => {
                let (from, to) = text.rsplit_once(" changed join state ")?.1.split_once(" -> ")?;
                Some(Self::JoinState { from, to: to.split(' ').next()? })
            }
            "HEARTBEAT" if is_classic && text.contains("Heartbeat for group \"") => {
                Some(Self::Heartbeat)
            }
            // An unknown line must not pass for a success.
            "HEARTBEAT" if is_classic => Some(Self::HeartbeatFailed {
                is_rebalancing: text.ends_with("Broker: Group rebalance in progress"),
            }),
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

/// The membership of one client.
#[derive(Debug)]
pub(super) struct Membership {
    session: Duration,
    /// How long the group waits for a member during a rebalance, whatever its heartbeats.
    rebalance_timeout: Duration,
    /// The heartbeat without a result: when it was sent, and whether it is full.
    heartbeat: Option<(Instant, bool)>,
    /// That heartbeat has failed for the last time, so no response of it is lost.
    is_refused: bool,
    repeats: u32,
    sync_sent_at: Option<Instant>,
    /// When the last accepted request was sent.
    confirmed_at: Option<Instant>,
    /// The same, outside of rebalances.
    settled_at: Option<Instant>,
    /// Since when it has neither joined nor let the lease expire.
    unbroken_since: Option<Instant>,
    reconciliation: Reconciliation,
    has_seen_heartbeat: bool,
    assignment: Assignment,
    /// Metadata responses since the join began to wait for one.
    awaits_metadata: Option<u32>,
    /// The coordinator holds a request until the other members have joined.
    awaits_group: bool,
    has_coordinator: bool,
    /// Metadata responses since the lease expired, without a heartbeat although one could be sent.
    since_expiry: u32,
}

/// Whether a KIP-848 member knows its assignment. The coordinator sends each change only once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Assignment {
    Known,
    /// A response is lost. A full heartbeat may still follow.
    Doubtful,
    /// librdkafka has continued without a full heartbeat.
    Stale,
}

impl Membership {
    pub(super) fn new(session: Duration, poll_interval: Duration) -> Self {
        Self {
            session,
            rebalance_timeout: poll_interval.max(rebalance_timeout_min(session)),
            heartbeat: None,
            is_refused: false,
            repeats: 0,
            sync_sent_at: None,
            confirmed_at: None,
            settled_at: None,
            unbroken_since: None,
            reconciliation: Reconciliation::default(),
            has_seen_heartbeat: false,
            assignment: Assignment::Known,
            awaits_metadata: None,
            awaits_group: false,
            has_coordinator: false,
            since_expiry: 0,
        }
    }

    /// `logged_at` may be early, never late.
    pub(super) fn on_line(&mut self, line: Line<'_>, logged_at: Instant) {
        self.since_expiry = 0;
        match line {
            Line::Coordinator { is_connected } => self.has_coordinator = is_connected,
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
                let is_known = is_full || self.assignment == Assignment::Known;
                self.assignment = if is_known { Assignment::Known } else { Assignment::Stale };
            }
            Line::JoinState { from, to } => {
                let synced = self.sync_sent_at.take().filter(|_| from == "wait-sync");
                if let Some(sent_at) = synced.filter(|_| to != "init") {
                    self.confirm(sent_at, true);
                }
                self.unbroken_since.take_if(|_| to == "wait-join");
                self.sync_sent_at = (to == "wait-sync").then_some(logged_at);
                self.reconciliation.on_join_state(to);
                self.awaits_metadata = (to == "wait-metadata").then_some(0);
                self.awaits_group = matches!(to, "wait-join" | "wait-sync");
            }
        }
    }

    /// If `socket.timeout.ms` is below the heartbeat interval, librdkafka repeats a heartbeat that has
    /// timed out without a `Request` line. Call this before each line; `now` may be late, never early.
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

    /// Until when the coordinator keeps this member, less a margin.
    pub(super) fn lease(&self) -> Option<Instant> {
        let end = self.confirmed_at? + self.session;
        Some(end.min(self.settled_at? + self.rebalance_timeout) - self.margin())
    }

    /// For clock drift and starting calls.
    fn margin(&self) -> Duration {
        self.session / 50
    }

    /// Whether the coordinator has accepted this member for a quarter of a session, and still does.
    /// An abandoned join of its own is then unlikely to be under way.
    pub(super) fn is_established(&self, now: Instant) -> bool {
        self.lease().is_some_and(|until| now < until)
            && self
                .unbroken_since
                .is_some_and(|it| self.confirmed_at >= Some(it + self.session / 4))
    }

    /// Whether the coordinator has accepted no request for a session.
    pub(super) fn is_session_over(&self, now: Instant) -> bool {
        self.confirmed_at.is_some_and(|at| at + self.session - self.margin() <= now)
    }

    /// Whether a KIP-848 heartbeat got no response, and no full one has been accepted since.
    pub(super) fn has_lost_response(&self) -> bool {
        self.assignment != Assignment::Known
    }

    pub(super) fn has_seen_heartbeat(&self) -> bool {
        self.has_seen_heartbeat
    }

    /// Whether the coordinator may have changed the assignment in a response that never arrived.
    pub(super) fn is_assignment_stale(&self) -> bool {
        self.assignment == Assignment::Stale
    }

    /// Whether the session is over, and librdkafka sends nothing although it has a coordinator.
    pub(super) fn is_silent(&self) -> bool {
        self.since_expiry >= STUCK_AFTER
    }

    /// If the metadata request before a join fails, librdkafka waits for its periodic refresh, which
    /// takes up to five minutes.
    pub(super) fn is_join_stuck(&self) -> bool {
        self.awaits_metadata.is_some_and(|count| count >= STUCK_AFTER)
    }
}

#[cfg(test)]
mod tests {
    use super::Line::{Accepted, Heartbeat, HeartbeatFailed, JoinState, Loading, Refused, Request};
    use super::*;

    const FULL: Line<'_> = Request { is_full: true };
    const PARTIAL: Line<'_> = Request { is_full: false };

    /// Logs one line per second from second 0 on. The lease lasts 49 s, and 59 s in a rebalance.
    fn after(lines: &[Line<'_>]) -> (Membership, Option<u64>) {
        let (start, seconds) = (Instant::now(), Duration::from_secs);
        let mut membership = Membership::new(seconds(50), seconds(60));
        (0..).zip(lines).for_each(|(n, line)| membership.on_line(*line, start + seconds(n)));
        let lease = membership.lease().map(|until| (until - start).as_secs());
        (membership, lease)
    }

    #[test]
    fn a_member_is_established_after_a_quarter_of_a_session_without_an_expiry() {
        let (start, seconds) = (Instant::now(), Duration::from_secs);
        let mut membership = Membership::new(seconds(40), seconds(60));
        for (at, expected) in [(0, false), (9, false), (10, true), (60, false), (70, true)] {
            let now = start + seconds(at);
            [FULL, Accepted].into_iter().for_each(|line| membership.on_line(line, now));
            assert_eq!(membership.is_established(now), expected, "after {at} s");
            assert!(!membership.is_established(now + seconds(40)));
        }
        membership.on_line(JoinState { from: "init", to: "wait-join" }, start + seconds(71));
        assert!(!membership.is_established(start + seconds(71)));
    }

    #[test]
    fn the_lease_counts_from_the_last_accepted_request() {
        let failed = |is_rebalancing| HeartbeatFailed { is_rebalancing };
        let sync = JoinState { from: "wait-join", to: "wait-sync" };
        let synced = |to| JoinState { from: "wait-sync", to };
        let cases: [(&[Line<'_>], _); 9] = [
            (&[sync, synced("init")], None),
            (&[sync, synced("wait-assign-call"), Heartbeat], Some(49)),
            (&[Heartbeat, Heartbeat, Heartbeat], Some(50)),
            (&[Heartbeat, Heartbeat, failed(false), Heartbeat], Some(49)),
            (&[Heartbeat, Heartbeat, failed(true)], Some(50)),
            (&[FULL, PARTIAL], None),
            (&[FULL, Accepted, PARTIAL, Refused, PARTIAL], Some(49)),
            (&[FULL, Accepted, PARTIAL, Accepted], Some(51)),
            (&[FULL, Accepted, PARTIAL, Refused, Accepted], Some(51)),
        ];
        for (lines, lease) in cases {
            assert_eq!(after(lines).1, lease, "{lines:?}");
        }
    }

    #[test]
    fn heartbeats_do_not_extend_the_lease_past_the_rebalance_timeout() {
        let mut lines =
            vec![FULL, Accepted, JoinState { from: "steady", to: "wait-unassign-call" }];
        lines.extend([PARTIAL, Accepted].repeat(20));
        assert_eq!(after(&lines).1, Some(59));
    }

    #[test]
    fn a_lost_response_may_have_started_the_rebalance_timeout() {
        for loss in [&[PARTIAL][..], &[PARTIAL, Refused]] {
            let mut lines = vec![FULL, Accepted, JoinState { from: "init", to: "steady" }];
            lines.extend(loss.repeat(20 / loss.len()));
            lines.extend([FULL, Accepted]);
            assert_eq!(after(&lines).1, Some(59));
            lines.extend([PARTIAL, Accepted]);
            assert_eq!(after(&lines).1, Some(74));
        }
    }

    #[test]
    fn a_poll_interval_below_the_session_shortens_the_lease_by_up_to_half() {
        let (start, seconds) = (Instant::now(), Duration::from_secs);
        for (poll_interval, lease) in [(300, 49), (30, 29), (3, 24)] {
            let mut membership = Membership::new(seconds(50), seconds(poll_interval));
            [FULL, Accepted].into_iter().for_each(|line| membership.on_line(line, start));
            assert_eq!(membership.lease(), Some(start + seconds(lease)));
        }
    }

    #[test]
    fn a_lost_response_leaves_the_assignment_stale_until_a_full_heartbeat() {
        let is_stale = |lines: &[Line<'_>]| after(lines).0.is_assignment_stale();
        assert!(is_stale(&[PARTIAL, PARTIAL, Accepted]));
        assert!(is_stale(&[PARTIAL, PARTIAL, Refused, PARTIAL, Accepted]));
        assert!(!is_stale(&[PARTIAL, PARTIAL]), "a new client could not join either");
        assert!(!is_stale(&[PARTIAL, FULL, Accepted, PARTIAL, Accepted]));
        assert!(!is_stale(&[PARTIAL, Refused, PARTIAL, Accepted]));
        assert!(is_stale(&[PARTIAL, Loading, PARTIAL, Accepted]), "its repetition is lost");
        assert!(!is_stale(&[PARTIAL, Loading, Accepted, PARTIAL, Accepted]));
        assert!(!is_stale(&[PARTIAL, Loading, Loading, Loading, PARTIAL, Accepted]));
    }

    #[test]
    fn a_response_after_the_socket_timeout_belongs_to_a_repeated_heartbeat() {
        let is_stale = |request, millis| {
            let (start, (mut membership, _)) = (Instant::now(), after(&[]));
            let now = start + Duration::from_millis(millis);
            membership.on_line(request, start);
            membership.expire_heartbeat(Duration::from_secs(2), now);
            membership.on_line(Accepted, now);
            membership.is_assignment_stale()
        };
        assert!(is_stale(PARTIAL, 2_000));
        assert!(!is_stale(PARTIAL, 1_999));
        assert!(!is_stale(FULL, 2_000));
    }

    #[test]
    fn an_expired_client_is_silent_only_if_it_could_send_heartbeats() {
        let is_silent = |lines: &[Line<'_>], second| {
            let (mut membership, _) = after(lines);
            let now = Instant::now() + Duration::from_secs(second);
            (0..3).for_each(|_| membership.on_metadata(now));
            membership.is_silent()
        };
        let [up, down] = [true, false].map(|is_connected| Line::Coordinator { is_connected });
        assert!(is_silent(&[up, FULL, Accepted], 60));
        assert!(!is_silent(&[up, FULL, Accepted], 0));
        assert!(!is_silent(&[up, FULL, Accepted, down], 60));
        let mut revoking =
            vec![up, FULL, Accepted, JoinState { from: "", to: "wait-unassign-call" }];
        revoking.extend([PARTIAL, Accepted].repeat(20));
        assert!(!is_silent(&revoking, 70), "only its rebalance timeout is over");
        let join = JoinState { from: "init", to: "wait-join" };
        assert!(!is_silent(&[up, Heartbeat, Heartbeat, join], 60));
    }

    #[test]
    fn a_join_is_stuck_only_while_it_waits_for_metadata_that_is_available() {
        let (mut membership, _) = after(&[JoinState { from: "init", to: "wait-metadata" }]);
        let stuck = [(); 3].map(|()| {
            membership.on_metadata(Instant::now());
            membership.is_join_stuck()
        });
        assert_eq!(stuck, [false, false, true]);
        membership.on_line(JoinState { from: "wait-metadata", to: "init" }, Instant::now());
        assert!(!membership.is_join_stuck());
    }
}
