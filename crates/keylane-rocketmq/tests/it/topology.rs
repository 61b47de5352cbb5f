//! Two brokers, reached directly and through a proxy that gives both the same address.

use std::collections::BTreeSet;
use std::time::Duration;

use keylane_source::{EndOffset, LockReply, LockTag, QueueId, SeekTo, Source, SourceEvent};

use crate::broker::proxy::{PROXY, Topology};
use crate::broker::{Cluster, Put, What};
use crate::member::{Member, at, commit, config, queue};

const BRIEF: Duration = Duration::from_millis(100);

fn two_brokers(topology: Topology) -> (Cluster, Vec<QueueId>) {
    let cluster = topology.start(&["a", "b"]);
    cluster.topic("a", "t", 2);
    cluster.topic("b", "t", 2);
    (cluster, vec![queue("a", 0), queue("a", 1), queue("b", 0), queue("b", 1)])
}

/// Returns the queues that are locked at their own brokers.
fn locked(cluster: &Cluster) -> Vec<QueueId> {
    let mut queues = BTreeSet::new();
    for (name, broker) in &cluster.state().brokers {
        queues.extend(broker.locks.keys().map(|key| queue(name, key.2.cast_unsigned())));
    }
    queues.into_iter().collect()
}

fn lock_all(member: &mut Member, queues: &[QueueId]) {
    member.source.locks().unwrap().acquire(queues, LockTag(1));
    for _ in queues {
        assert!(matches!(member.lock_reply().1, LockReply::Held));
    }
}

#[test]
fn locks_are_acquired_and_released_at_each_queues_own_broker() {
    for topology in Topology::ALL {
        let (cluster, queues) = two_brokers(topology);
        let mut member = Member::join(config(&cluster));
        member.assigned(4);
        lock_all(&mut member, &queues);
        assert_eq!(locked(&cluster), queues, "{topology:?}");
        member.source.locks().unwrap().release(&queues);
        member.close().1.unwrap();
        assert_eq!(locked(&cluster), [], "{topology:?}");
    }
}

#[test]
fn locks_are_restored_at_each_broker_after_the_proxy_reconnects() {
    let (cluster, queues) = two_brokers(Topology::Proxied);
    let mut member = Member::join(config(&cluster).lock_lease(Duration::from_secs(600)));
    member.assigned(4);
    lock_all(&mut member, &queues);
    cluster.state().brokers.values_mut().for_each(|broker| broker.locks.clear());
    cluster.cut(PROXY);
    member.until_so("the locks are restored", |_| locked(&cluster) == queues);
}

#[test]
fn a_restarted_broker_gets_its_locks_and_offsets_back() {
    for topology in Topology::ALL {
        let (cluster, queues) = two_brokers(topology);
        let config = config(&cluster).lock_lease(Duration::from_secs(600));
        let mut member = Member::reading(config, &queues);
        lock_all(&mut member, &queues[..3]);
        member.source.commit(commit(queue("b", 0), 5, 1));
        member.commit_result().1.unwrap();

        cluster.down("b");
        member.queue_error();
        let key = ("g".to_owned(), "t".to_owned(), 0);
        cluster.state().brokers.get_mut("b").unwrap().offsets.insert(key, 3);
        cluster.up("b");
        member.until_so("the locks are restored", |_| locked(&cluster) == queues[..3]);
        member.source.locks().unwrap().acquire(&[queue("b", 1)], LockTag(2));
        let reply = member.lock_reply().1;
        assert!(matches!(reply, LockReply::Failed(_)), "its owner may still be working");

        member.source.commit(commit(queue("b", 0), 5, 2));
        member.commit_result().1.unwrap();
        assert_eq!(cluster.committed("b", "g", "t", 0), Some(5), "{topology:?}");
    }
}

/// Apache's proxy sends its error under the wrong request id, so the member sees only a timeout.
#[test]
fn locks_are_restored_after_a_timeout_behind_a_proxy() {
    let (cluster, queues) = two_brokers(Topology::Proxied);
    let config = config(&cluster).lock_lease(Duration::from_secs(600)).check_every(BRIEF);
    let mut member = Member::reading(config.call_timeout(Duration::from_secs(5)), &queues);
    member.until_so("it has the locks", |member| {
        member.source.locks().unwrap().acquire(&queues[2..3], LockTag(1));
        matches!(member.lock_reply().1, LockReply::Held)
    });
    cluster.state().brokers.get_mut("b").unwrap().locks.clear();
    cluster.fault("b", 11, 1, What::Ignore);
    member.until_so("the lock is restored", |_| locked(&cluster) == queues[2..3]);
}

/// A queue that is starting or paused sends no pull that could fail.
#[test]
fn any_request_that_the_proxy_cannot_forward_restores_the_locks() {
    type Request = fn(&Cluster, &mut Member, QueueId);
    let requests: [(&str, Request); 4] = [
        ("seek", |_, member, id| {
            member.source.seek(id, SeekTo::Earliest);
            member.queue_error();
        }),
        ("lookup", |_, member, id| {
            member.source.look_up_committed(id);
            member.until("a result", |it| matches!(it, SourceEvent::LookedUp { .. }).then_some(()));
        }),
        ("commit", |_, member, id| {
            member.source.commit(commit(id, 0, 1));
            member.commit_result().1.unwrap_err();
        }),
        ("end", |cluster, member, _| {
            // Each round polls two queues' ends, so the third request follows a failed round.
            let before = cluster.count("b", 30);
            member.until_so("two rounds", |_| cluster.count("b", 30) >= before + 3);
        }),
    ];
    let check = |(name, request): (&str, Request)| {
        let (cluster, queues) = two_brokers(Topology::Proxied);
        let mut member = Member::join(config(&cluster).lock_lease(Duration::from_secs(600)));
        member.assigned(4);
        lock_all(&mut member, &queues[2..3]);
        cluster.down("b");
        request(&cluster, &mut member, queues[2]);
        cluster.up("b");
        assert_eq!(locked(&cluster), [], "{name}");
        member.source.seek(queues[2], SeekTo::Earliest);
        member.until_so(name, |_| locked(&cluster) == queues[2..3]);
    };
    std::thread::scope(|scope| {
        for request in requests {
            scope.spawn(move || check(request));
        }
    });
}

#[test]
fn members_notice_each_other_without_waiting_for_the_rebalance_interval() {
    for topology in Topology::ALL {
        let (cluster, _) = two_brokers(topology);
        let mut first = Member::join(config(&cluster).client_id("m1"));
        first.assigned(4);
        let mut second = Member::join(config(&cluster).client_id("m2"));
        second.assigned(2);
        for _ in 0..2 {
            let revoked = first.revoking();
            first.source.release(revoked);
        }
        second.close().1.unwrap();
        assert_eq!(first.assigned(2).len(), 2);
    }
}

#[test]
fn one_brokers_refusal_does_not_block_the_other() {
    for topology in Topology::ALL {
        let (cluster, queues) = two_brokers(topology);
        let mut member = Member::reading(config(&cluster), &queues);
        cluster.fault("a", 15, 1, What::Refuse(16));
        member.source.commit(commit(queue("a", 0), 1, 1));
        member.commit_result().1.unwrap_err();
        member.source.commit(commit(queue("b", 0), 1, 2));
        member.commit_result().1.unwrap();
    }
}

#[test]
fn a_failed_route_of_the_missing_retry_topic_is_cleared() {
    let (cluster, _) = two_brokers(Topology::Proxied);
    let mut member = Member::join(config(&cluster).retries(true));
    member.assigned(4);
    cluster.fault(PROXY, 105, usize::MAX, What::Refuse(2));
    member.until_so("it is reported", |member| member.status().contains("%RETRY%g"));
    cluster.state().faults.clear();
    member.until_so("it is cleared", |member| member.status() == "working");
}

/// Stops a broker, removes it from the name server, and waits until its queues are revoked.
fn lose_broker(cluster: &Cluster, member: &mut Member) {
    cluster.down("b");
    cluster.state().brokers.get_mut("b").unwrap().is_unregistered = true;
    for _ in 0..2 {
        let revoked = member.revoking();
        member.source.release(revoked);
    }
}

#[test]
fn a_broker_that_left_the_route_is_a_problem_until_it_returns() {
    for topology in Topology::ALL {
        let (cluster, _) = two_brokers(topology);
        let mut member = Member::join(config(&cluster).route_every(BRIEF));
        member.assigned(4);
        lose_broker(&cluster, &mut member);
        let reported = r#"broker "b" is missing from the route of topic t"#;
        member.until_so("it is reported", |member| member.status().contains(reported));
        cluster.up("b");
        cluster.state().brokers.get_mut("b").unwrap().is_unregistered = false;
        member.assigned(2);
        member.until_so("it is cleared", |member| member.status() == "working");
    }
}

#[test]
fn a_topic_that_was_deleted_from_one_broker_is_no_problem() {
    for topology in Topology::ALL {
        let (cluster, _) = two_brokers(topology);
        let mut member = Member::join(config(&cluster).route_every(BRIEF));
        member.assigned(4);
        cluster.state().brokers.get_mut("b").unwrap().topics.remove("t");
        member.revoking();
        member.until_so("it is cleared", |member| member.status() == "working");
    }
}

#[test]
fn a_broker_that_was_made_read_only_may_be_retired() {
    let (cluster, _) = two_brokers(Topology::Direct);
    cluster.state().brokers.get_mut("b").unwrap().is_read_only = true;
    let mut member = Member::join(config(&cluster).route_every(BRIEF));
    member.assigned(4);
    lose_broker(&cluster, &mut member);
    assert_eq!(member.status(), "working");
}

fn until_end(member: &mut Member, id: QueueId, wanted: u64) {
    member.until("the end", |event| match event {
        SourceEvent::End { queue, end, .. }
            if (*queue, *end) == (id, EndOffset::At(at(wanted))) =>
        {
            Some(())
        }
        _ => None,
    });
}

#[test]
#[ignore = "long: cargo xtask ci --only scenarios"]
fn the_end_of_a_paused_queue_follows_what_is_produced() {
    // The first interval makes reset checks report the end; the second leaves that to polling.
    for (topology, check_every) in [(Topology::Direct, BRIEF), (Topology::Proxied, BRIEF * 6_000)] {
        let (cluster, _) = two_brokers(topology);
        let (read, never_read) = (queue("b", 0), queue("b", 1));
        let mut member = Member::reading(config(&cluster).check_every(check_every), &[read]);
        cluster.put("b", "t", 0, Put::new("0"));
        member.read(1);
        member.source.pause(read);
        member.source.pause(never_read);
        for end in [2, 3] {
            cluster.put("b", "t", 0, Put::new((end - 1).to_string()));
            cluster.put("b", "t", 1, Put::new("x"));
            until_end(&mut member, read, end);
            until_end(&mut member, never_read, end - 1);
        }
        member.source.resume(read);
        let fetch = member.fetch();
        assert_eq!((fetch.messages[0].offset().get(), fetch.end), (1, EndOffset::At(at(3))));
    }
}
