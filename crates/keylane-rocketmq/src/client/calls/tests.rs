use super::*;

fn call(sent: Instant, seconds: u64) -> Call {
    Call::new(sent, Timeout::fixed(Duration::from_secs(seconds)), Reply::new(|_| {}))
}

fn at(start: Instant, seconds: u64) -> Instant {
    start + Duration::from_secs(seconds)
}

fn register(calls: &mut Calls, call: Call) -> i32 {
    let opaque = calls.next_request_id();
    assert!(calls.register(opaque, call).is_ok());
    opaque
}

#[test]
fn a_call_leaves_once() {
    let start = Instant::now();
    let mut calls = Calls::new();
    let connection = calls.connected();
    let (first, second) =
        (register(&mut calls, call(start, 1)), register(&mut calls, call(start, 1)));
    assert_ne!(first, second);
    assert!(calls.answered(first).is_some());
    assert!(calls.answered(first).is_none());
    assert_eq!(calls.expire(at(start, 1)).0.len(), 1);
    assert!(calls.answered(second).is_none());
    assert_eq!(calls.disconnected(connection).map(|left| left.len()), Some(0));
}

#[test]
fn without_a_connection_a_call_comes_back() {
    let mut calls = Calls::new();
    assert!(calls.register(1, call(Instant::now(), 1)).is_err());
}

#[test]
fn the_end_of_an_old_connection_is_not_the_end_of_the_new_one() {
    let mut calls = Calls::new();
    let old = calls.connected();
    assert!(calls.disconnected(old).is_some());
    let new = calls.connected();
    register(&mut calls, call(Instant::now(), 1));
    assert!(calls.disconnected(old).is_none());
    assert!(calls.is_connected());
    assert_eq!(calls.disconnected(new).map(|left| left.len()), Some(1));
}

#[test]
fn deadlines_are_looked_at_in_time_and_not_before() {
    let start = Instant::now();
    let mut calls = Calls::new();
    calls.connected();
    register(&mut calls, call(start, 30));
    let early = register(&mut calls, call(start, 5));
    assert_eq!(calls.next_expiry_check(), Some(at(start, 5)));
    assert!(calls.expire(at(start, 4)).0.is_empty());
    calls.answered(early);
    assert_eq!(calls.next_expiry_check(), Some(at(start, 5)), "an answer does not search");
    assert!(calls.expire(at(start, 5)).0.is_empty());
    assert_eq!(calls.next_expiry_check(), Some(at(start, 30)));
    assert_eq!(calls.expire(at(start, 30)).0.len(), 1);
    assert_eq!(calls.next_expiry_check(), None);
}

#[test]
fn a_transfer_expires_once_its_connection_is_silent_or_has_skipped_it() {
    for is_overtaken in [false, true] {
        let start = Instant::now();
        let mut calls = Calls::new();
        calls.connected();
        let timeout = Timeout::of_transfer(Duration::ZERO, Duration::from_secs(5));
        register(&mut calls, Call::new(start, timeout, Reply::new(|_| {})));
        let other = register(&mut calls, call(at(start, if is_overtaken { 2 } else { 1 }), 5));
        calls.answered(other);
        let mut expired_at = Vec::new();
        for second in 3..30 {
            calls.record_bytes(at(start, second.min(20)));
            expired_at.extend(calls.expire(at(start, second)).0.iter().map(|_| second));
        }
        assert_eq!(expired_at, [if is_overtaken { 5 } else { 25 }]);
    }
}

#[test]
fn a_long_poll_is_overtaken_only_by_a_request_from_after_its_hold() {
    for (other_sent, expected) in [(7, 25), (8, 11)] {
        let start = Instant::now();
        let mut calls = Calls::new();
        calls.connected();
        let timeout = Timeout::of_transfer(Duration::from_secs(6), Duration::from_secs(5));
        register(&mut calls, Call::new(start, timeout, Reply::new(|_| {})));
        let other = register(&mut calls, call(at(start, other_sent), 5));
        calls.answered(other);
        let mut expired_at = Vec::new();
        for second in 9..30 {
            calls.record_bytes(at(start, second.min(20)));
            expired_at.extend(calls.expire(at(start, second)).0.iter().map(|_| second));
        }
        assert_eq!(expired_at, [expected]);
    }
}

#[test]
fn requests_that_a_full_connection_has_blocked_may_be_served_in_any_order() {
    let start = Instant::now();
    let mut calls = Calls::new();
    calls.connected();
    let timeout = Timeout::of_transfer(Duration::ZERO, Duration::from_secs(5));
    let mut send =
        |second| register(&mut calls, Call::new(at(start, second), timeout, Reply::new(|_| {})));
    let [_lost, blocked, later] = [0, 15, 30].map(&mut send);
    let mut expired_at = Vec::new();
    for second in 1..60 {
        calls.record_bytes(at(start, second));
        calls.record_frame(SLOW_FRAME, at(start, second));
        match second {
            20 => assert!(calls.answered(blocked).is_some()),
            40 => assert!(calls.answered(later).is_some()),
            _ => {}
        }
        expired_at.extend(calls.expire(at(start, second)).0.iter().map(|_| second));
    }
    // Only a request from after the first reordering shows that the response is lost.
    assert_eq!(expired_at, [40]);
}

#[test]
fn a_connection_is_congested_during_any_frame_and_after_a_slow_one() {
    let start = Instant::now();
    let mut calls = Calls::new();
    calls.record_bytes(start);
    assert!(calls.is_congested(start));
    calls.record_frame(SLOW_FRAME / 2, start);
    assert!(!calls.is_congested(start));
    calls.record_frame(SLOW_FRAME, start);
    assert!(calls.is_congested(at(start, 11)) && !calls.is_congested(at(start, 12)));
}

#[test]
fn a_connection_is_dead_when_nothing_came_since_the_call() {
    let start = Instant::now();
    let mut calls = Calls::new();
    calls.connected();
    register(&mut calls, call(start, 1));
    assert!(calls.expire(at(start, 1)).1, "nothing ever came");
    calls.record_bytes(at(start, 1));
    register(&mut calls, call(at(start, 2), 1));
    assert!(calls.expire(at(start, 3)).1, "the last thing came before the call");
    register(&mut calls, call(at(start, 4), 1));
    calls.record_bytes(at(start, 4));
    let (expired, silent) = calls.expire(at(start, 5));
    assert_eq!((expired.len(), silent), (1, false), "slow, not dead");
}
