//! Tests queue locks, and the order of a member's requests when it leaves.

use std::time::{Duration, Instant};

use keylane_source::{LockReply, LockTag, QueueId, SeekTo, Source, SourceEvent};

use crate::broker::{Cluster, What};
use crate::member::{self, Member, commit, config, queue};

mod early_release;
mod strict;

fn two_members() -> (Cluster, [QueueId; 2], Member, Member) {
    let cluster = Cluster::start(&["a"]);
    cluster.topic("a", "t", 2);
    let mut first = Member::join(config(&cluster).client_id("m1"));
    first.assigned(2);
    let mut second = Member::join(config(&cluster).client_id("m2"));
    second.assigned(1);
    first.revoking();
    (cluster, [queue("a", 0), queue("a", 1)], first, second)
}

fn ask(member: &mut Member, queue: QueueId) -> &'static str {
    member.source.locks().unwrap().acquire(&[queue], LockTag(1));
    let (answered, reply) = member.lock_reply();
    assert_eq!(answered, queue);
    match reply {
        LockReply::Held => "held",
        LockReply::Refused => "refused",
        LockReply::Lost => "lost",
        LockReply::Failed(_) => "failed",
        other => panic!("{other:?}"),
    }
}

/// Returns the codes of the received requests that are among `codes`, in order.
fn seen(cluster: &Cluster, codes: &[i32]) -> Vec<i32> {
    cluster.state().seen.iter().map(|(_, code, _)| *code).filter(|c| codes.contains(c)).collect()
}

#[test]
fn a_lock_excludes_until_it_is_given_back() {
    let (_cluster, [_, shared], mut first, mut second) = two_members();
    assert_eq!(ask(&mut first, shared), "held");
    assert_eq!(ask(&mut first, shared), "held");
    assert_eq!(ask(&mut second, shared), "refused");
    first.source.locks().unwrap().release(&[shared]);
    second.until_so("it is free", |second| {
        first.poll();
        ask(second, shared) == "held"
    });
    assert_eq!(ask(&mut first, shared), "refused");
}

#[test]
fn a_lock_expires_at_the_broker_and_is_lost() {
    let (cluster, [_, shared], mut first, mut second) = two_members();
    assert_eq!(ask(&mut first, shared), "held");
    cluster.state().lock_lease = Duration::ZERO;
    assert_eq!(ask(&mut second, shared), "held");
    cluster.state().lock_lease = Duration::from_secs(60);
    assert_eq!(ask(&mut first, shared), "lost");
}

#[test]
fn a_lock_request_without_an_answer_changes_nothing() {
    let (cluster, [_, shared], mut first, _second) = two_members();
    assert_eq!(ask(&mut first, shared), "held");
    cluster.fault("a", 41, 1, What::Refuse(1));
    first.source.locks().unwrap().acquire(&[shared], LockTag(1));
    let (_, reply) = first.lock_reply();
    let LockReply::Failed(error) = reply else { panic!("{reply:?}") };
    assert_eq!(error.to_string(), "lock t@a/1: refused with code 1: as told");
    assert_eq!(ask(&mut first, shared), "held");
}

#[test]
fn locks_of_several_brokers_are_asked_for_at_each() {
    let cluster = Cluster::start(&["a", "b"]);
    cluster.topic("a", "t", 1);
    cluster.topic("b", "t", 1);
    let mut member = Member::join(config(&cluster));
    member.assigned(2);
    let queues = [queue("a", 0), queue("b", 0)];
    member.source.locks().unwrap().acquire(&queues, LockTag(1));
    let mut held = [member.lock_reply(), member.lock_reply()];
    held.sort_by_key(|(queue, _)| *queue);
    assert!(matches!(held, [(a, LockReply::Held), (b, LockReply::Held)] if [a, b] == queues));
    assert_eq!((cluster.count("a", 41), cluster.count("b", 41)), (1, 1));
}

#[test]
fn the_lease_is_the_configured_one() {
    let cluster = Cluster::start(&["a"]);
    let lease = Duration::from_millis(1_500);
    let mut member = Member::join(config(&cluster).lock_lease(lease));
    assert_eq!(member.source.locks().unwrap().lease(), lease);
}

#[test]
fn a_lock_is_not_given_back_before_the_commit_is_answered() {
    let (cluster, [_, shared], mut first, mut second) = two_members();
    assert_eq!(ask(&mut first, shared), "held");
    cluster.fault("a", 15, 1, What::Ignore);
    first.source.commit(commit(shared, 5, 1));
    first.source.locks().unwrap().release(&[shared]);
    // A full round trip later, the lock is still held.
    first.source.look_up_committed(queue("a", 0));
    first.until("another answer", |event| {
        matches!(event, SourceEvent::LookedUp { .. }).then_some(())
    });
    assert_eq!(cluster.count("a", 42), 0);
    assert_eq!(ask(&mut second, shared), "refused");
    // Cutting the connection fails the commit, which lets the release proceed.
    cluster.cut("a");
    assert!(first.commit_result().1.is_err());
    first.until_so("it is given back", |_| cluster.count("a", 42) == 1);
}

#[test]
fn a_lock_is_not_asked_for_again_before_it_has_been_given_back() {
    let (cluster, [own, _], mut first, _second) = two_members();
    assert_eq!(ask(&mut first, own), "held");
    cluster.fault("a", 42, 1, What::Ignore);
    first.source.locks().unwrap().release(&[own]);
    first.until_so("it is being given back", |_| cluster.count("a", 42) == 1);
    first.source.locks().unwrap().acquire(&[own], LockTag(1));
    // A full round trip later, the lock has not been requested again.
    first.source.look_up_committed(own);
    first.until("another answer", |event| {
        matches!(event, SourceEvent::LookedUp { .. }).then_some(())
    });
    assert_eq!(cluster.count("a", 41), 1);
    cluster.cut("a");
    assert!(matches!(first.lock_reply(), (queue, LockReply::Failed(_)) if queue == own));
    assert_eq!(cluster.count("a", 41), 1, "no new lock right after a lost connection");
}

#[test]
fn leaving_commits_then_unlocks_then_says_so() {
    let (cluster, [own, _], mut first, _second) = two_members();
    assert_eq!(ask(&mut first, own), "held");
    first.source.commit(commit(own, 5, 1));
    first.source.locks().unwrap().release(&[own]);
    let (events, result) = first.close();
    assert!(result.is_ok(), "{result:?}");
    assert!(
        matches!(&events[..], [SourceEvent::CommitResult { commit: c, result: Ok(()), .. }]
            if *c == commit(own, 5, 1)),
        "{events:?}"
    );
    assert_eq!(seen(&cluster, &[15, 42, 35]), [15, 42, 35]);
    assert_eq!(cluster.committed("a", "g", "t", 0), Some(5));
    let state = cluster.state();
    assert!(state.brokers["a"].locks.is_empty());
    assert_eq!(state.brokers["a"].members["g"].values().collect::<Vec<_>>(), ["m2"]);
}

#[test]
fn a_lock_that_the_engine_keeps_is_not_given_back_by_leaving() {
    let (cluster, [own, _], mut first, _second) = two_members();
    assert_eq!(ask(&mut first, own), "held");
    assert!(first.close().1.is_ok());
    assert_eq!(cluster.count("a", 42), 0, "a call may still be running: it has to expire");
}

#[test]
fn leaving_keeps_to_its_time_and_leaves_even_if_the_commit_is_not_answered() {
    let (cluster, [own, _], mut first, mut second) = two_members();
    cluster.fault("a", 15, 1, What::Ignore);
    first.source.commit(commit(own, 5, 1));
    let mut events = Vec::new();
    let result = first.source.close(Duration::from_millis(400), &mut events);
    let error = result.unwrap_err().to_string();
    assert!(error.contains("close member m1 of group g: "), "{error}");
    assert!(error.contains("the commit of t@a/0 got no response"), "{error}");
    assert!(
        matches!(&events[..], [SourceEvent::CommitResult { result: Err(_), .. }]),
        "{events:?}"
    );
    second.until_so("it has left", |_| {
        seen(&cluster, &[35]) == [35] && cluster.state().brokers["a"].members["g"].len() == 1
    });
}

#[test]
fn a_late_unlock_does_not_free_the_next_lock() {
    let cluster = member::cluster(1);
    let own = queue("a", 0);
    let timeout = Duration::from_millis(500);
    let mut first = Member::join(config(&cluster).call_timeout(timeout).check_every(timeout / 10));
    first.assigned(1);
    // Its checks keep the connection alive while the unlock is late.
    first.source.seek(own, SeekTo::Earliest);
    assert_eq!(ask(&mut first, own), "held");
    let served_at = Instant::now() + 3 * timeout;
    cluster.fault("a", 42, 1, What::Slow(3 * timeout));
    first.source.locks().unwrap().release(&[own]);
    first.until_so("it is being released", |_| cluster.count("a", 42) == 1);
    assert_eq!(ask(&mut first, own), "held");
    first.until_so("the unlock has been served", |_| Instant::now() > served_at + timeout);
    let locks = cluster.state().brokers["a"].locks.len();
    assert_eq!(locks, 1);
}

#[test]
fn a_close_waits_for_an_unlock_no_longer_than_for_other_requests() {
    let cluster = member::cluster(1);
    let mut member = Member::join(config(&cluster).call_timeout(Duration::from_millis(500)));
    member.assigned(1);
    assert_eq!(ask(&mut member, queue("a", 0)), "held");
    cluster.fault("a", 42, 1, What::Ignore);
    member.source.locks().unwrap().release(&[queue("a", 0)]);
    let start = Instant::now();
    _ = member.source.close(Duration::from_secs(60), &mut Vec::new());
    assert!(start.elapsed() < Duration::from_secs(20), "the lease is 30 s");
}

#[test]
fn an_expired_lock_is_released_unless_a_successor_could_have_the_same_id() {
    let lease = Duration::from_secs(1);
    for has_fixed_id in [false, true] {
        let cluster = member::cluster(1);
        let config = config(&cluster).lock_lease(lease);
        let mut member =
            Member::join(if has_fixed_id { config.client_id("pod-0") } else { config });
        member.assigned(1);
        assert_eq!(ask(&mut member, queue("a", 0)), "held");
        std::thread::sleep(lease);
        member.source.locks().unwrap().release(&[queue("a", 0)]);
        member.close().1.unwrap();
        let locks = cluster.state().brokers["a"].locks.len();
        assert_eq!(locks, usize::from(has_fixed_id));
    }
}

#[test]
fn after_a_long_hang_a_lock_waits_only_for_an_unlock_that_the_broker_may_still_serve() {
    for has_unlocked in [false, true] {
        let cluster = member::cluster(2);
        let (timeout, lease) = (Duration::from_millis(500), Duration::from_secs(3));
        let config = config(&cluster).call_timeout(timeout).heartbeat_every(timeout);
        let mut member = Member::join(config.lock_lease(lease));
        member.assigned(2);
        assert_eq!(ask(&mut member, queue("a", 0)), "held");
        cluster.hangs("a");
        member.until_so("it has noticed", |member| member.status() != "working");
        let noticed = Instant::now();
        member.until_so("a lease has passed", |_| noticed.elapsed() > lease + timeout);
        if has_unlocked {
            member.source.locks().unwrap().release(&[queue("a", 0)]);
            let connections = cluster.connections();
            member.until_so("the unlock has failed", |_| cluster.connections() > connections + 1);
        }
        cluster.goes_on("a");
        member.until_so("it is back", |member| member.status() == "working");
        assert_eq!(ask(&mut member, queue("a", 0)), if has_unlocked { "failed" } else { "held" });
    }
}
