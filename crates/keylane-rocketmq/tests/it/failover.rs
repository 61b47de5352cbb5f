//! A new or restarted master has no locks, while members still trust the old ones.

use std::time::{Duration, Instant};

use keylane_source::{LockReply, LockTag, QueueId, Source};

use crate::broker::{Cluster, Put, What};
use crate::member::{Member, cluster, config, on_broker, queue};

const LONG: Duration = Duration::from_secs(600);

fn lock(member: &mut Member, id: QueueId) -> bool {
    member.source.locks().unwrap().acquire(&[id], LockTag(1));
    matches!(member.lock_reply().1, LockReply::Held)
}

fn until_rejoined(member: &mut Member, cluster: &Cluster) {
    member.until_so("it rejoined", |member| {
        on_broker(cluster, |a| !a.members.is_empty()) && member.status() == "working"
    });
}

#[test]
fn a_lost_connection_refreshes_the_route() {
    let (cluster, id) = (cluster(1), queue("a", 0));
    let mut member = Member::reading(config(&cluster), &[id]);
    cluster.moves("a");
    cluster.put("a", "t", 0, Put::new("x"));
    assert_eq!(member.read(1)[&id], ["x"]);
}

#[test]
fn locks_are_renewed_but_not_acquired_after_a_failover_or_restart() {
    for fail in [Cluster::moves, Cluster::forgets] {
        let cluster = cluster(2);
        let config = config(&cluster).lock_lease(LONG).route_every(Duration::from_millis(50));
        let mut member = Member::join(config);
        member.assigned(2);
        assert!(lock(&mut member, queue("a", 0)));
        cluster.fault("a", 41, 1, What::Refuse(2)); // The new master is busy at first.
        fail(&cluster, "a");
        until_rejoined(&mut member, &cluster);
        assert!(!lock(&mut member, queue("a", 1)), "its owner may still be working");
        member.until_so("its lock is restored", |_| on_broker(&cluster, |a| a.locks.len() == 1));
        assert!(lock(&mut member, queue("a", 0)));
    }
}

#[test]
fn new_locks_are_acquired_one_lease_after_a_failover() {
    let (cluster, lease) = (cluster(1), Duration::from_millis(700));
    let mut member = Member::join(config(&cluster).lock_lease(lease));
    member.assigned(1);
    let before = Instant::now();
    cluster.moves("a");
    member.until_so("it has the lock", |member| lock(member, queue("a", 0)));
    assert!(before.elapsed() >= lease);
}

#[test]
fn a_lock_that_another_member_took_on_the_new_master_is_lost_at_once() {
    let cluster = cluster(1);
    let mut member = Member::join(config(&cluster).lock_lease(LONG));
    member.assigned(1);
    assert!(lock(&mut member, queue("a", 0)));
    cluster.moves("a");
    let other = ("other".to_owned(), Instant::now());
    on_broker(&cluster, |a| a.locks.insert(("g".into(), "t".into(), 0), other));
    assert!(matches!(member.lock_reply().1, LockReply::Lost));
}
