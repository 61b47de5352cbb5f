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
    let mut lines = vec![FULL, Accepted, JoinState { from: "steady", to: "wait-unassign-call" }];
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
    let mut revoking = vec![up, FULL, Accepted, JoinState { from: "", to: "wait-unassign-call" }];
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

#[test]
fn an_unknown_line_is_a_failure_only_if_it_quotes_an_error() {
    let parse = |text| Line::parse("HEARTBEAT", text, true);
    let failed = |is_rebalancing| Some(HeartbeatFailed { is_rebalancing });
    assert_eq!(parse("Heartbeat took 3ms: Success"), Some(Line::Unknown));
    assert_eq!(parse("Heartbeat was refused: Broker: Unknown member"), failed(false));
    assert_eq!(parse("Heartbeat was lost: Local: Timed out (retrying)"), failed(false));
    assert_eq!(parse("Heartbeat: Broker: Group rebalance in progress (rejoining)"), failed(true));
    assert_eq!(parse("Group \"g\" heartbeat error response in state up: Err-999?"), failed(false));
    assert_eq!(parse("Heartbeat response: discarding outdated request (now in init)"), None);
    assert_eq!(after(&[Heartbeat, Line::Unknown, Heartbeat, Line::Unknown, Heartbeat]).1, Some(51));
}

#[test]
fn a_missed_generation_a_new_member_id_or_an_unknown_line_is_a_gap() {
    let (mut membership, _) = after(&[]);
    for (generation, member, has_gap) in [
        ("4", "a", true),
        ("5", "a", false),
        ("5", "a", false),
        ("7", "a", true),
        ("8", "b", true),
        ("9", "b", false),
        ("ten", "b", true),
    ] {
        let text = format!(
            "[thrd:main]: JoinGroup response: GenerationId {generation}, Protocol cooperative-sticky, \
             LeaderId x, my MemberId {member}, member metadata count 0: (no error)"
        );
        let lines = [
            Some(JoinState { from: "steady", to: "init" }),
            Line::parse("JOINGROUP", &text, true),
            Some(JoinState { from: "wait-join", to: "wait-sync" }),
            Some(JoinState { from: "wait-sync", to: "wait-assign-call" }),
        ];
        lines.into_iter().flatten().for_each(|line| membership.on_line(line, Instant::now()));
        assert_eq!(membership.take_gap(), has_gap, "{text}");
    }
}

#[test]
fn with_kip_848_only_a_rejoin_is_a_gap() {
    let rejoin = JoinState { from: "steady", to: "init" };
    assert!(!after(&[FULL, Accepted, PARTIAL, Refused, FULL, Accepted]).0.take_gap());
    assert!(after(&[FULL, Accepted, rejoin, FULL, Accepted]).0.take_gap());
}
