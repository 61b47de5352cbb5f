//! A member with a backlog loses its partitions without noticing, and another member takes over.

use std::thread;

use keylane_harness::faults::{Expect, Fault, Ledger, Target};
use keylane_source::{Message, Offset};

use super::group::{Group, Timing};
use crate::cluster::{self, CLUSTER};
use crate::consumer::Assignment::{Cooperative, Eager, Kip848, StaticEager, StaticKip848};
use crate::consumer::{Assignment, Setup};
use crate::topics::{Writer, partitions, retry, unique_name};

/// The backlog per partition, which is more than a member handles in a session.
const BACKLOG: u64 = 1_000;
const KEYS: u64 = 40;

/// Checks that after `silence`, the first member starts no call once the second member has started
/// one.
fn take_over<T>(assignment: Assignment, silence: impl Fn(&mut Group) -> T) {
    let (topic, ledger) = (unique_name("orders"), Ledger::default());
    CLUSTER.create_topic(&topic, 3, 3, &[]);
    CLUSTER.await_topic(&topic, true);
    let (queues, writer) = (partitions(&topic), Writer::new(&CLUSTER.servers));
    for (offset, &queue) in (0..BACKLOG).flat_map(|n| queues.iter().map(move |queue| (n, queue))) {
        ledger.produced(queue, offset % KEYS, Expect::Required);
        let message = Message::new(queue, Offset::new(offset).unwrap());
        writer.send(&message.with_key(format!("{queue}-{}", offset % KEYS)).with_payload("x"));
    }
    let timing = Timing { call_ms: 100, ..Timing::SHORT };
    let (setup, topics) = (Setup::Plain(assignment), [topic]);
    let mut group = Group::start(setup, timing, unique_name("group"), &topics, ledger);
    let await_calls = |group: &mut Group, member, count| {
        retry("await calls", || {
            group.poll();
            (group.calls_of(member) >= count).then_some(()).ok_or_else(|| group.samples())
        });
    };
    await_calls(&mut group, 0, 20);
    let silenced = silence(&mut group);
    await_calls(&mut group, 1, 20);
    drop(silenced);
    await_calls(&mut group, 1, 80);
    drop(group);
    CLUSTER.delete_topics(&[&topics[0]]);
}

fn for_each(assignments: &[Assignment], test: impl Fn(Assignment) + Sync) {
    let _cluster = cluster::share();
    thread::scope(|scope| assignments.iter().for_each(|it| _ = scope.spawn(|| test(*it))));
}

#[test]
#[ignore = "needs KEYLANE_KAFKA_CLUSTER"]
fn a_member_that_is_cut_off_starts_no_call_after_its_successor() {
    for_each(&[Kip848, StaticKip848, Cooperative], |assignment| {
        take_over(assignment, |group| {
            group.oldest_proxy().inject(Target::Cluster, Fault::Drop);
            group.ensure_two();
        });
    });
}

#[test]
#[ignore = "needs KEYLANE_KAFKA_CLUSTER"]
fn a_member_whose_heartbeats_fail_starts_no_call_although_its_commits_are_stored() {
    for_each(&[Kip848], |assignment| {
        take_over(assignment, |group| {
            let heartbeats = Target::Every(assignment.heartbeat().to_owned());
            group.oldest_proxy().inject(heartbeats, Fault::Error);
            group.ensure_two();
        });
    });
}

#[test]
#[ignore = "needs KEYLANE_KAFKA_CLUSTER"]
fn a_member_that_was_frozen_starts_no_call_after_its_successor() {
    for_each(&[Eager, StaticEager, Cooperative, Kip848], |assignment| {
        take_over(assignment, |group| {
            // The member cannot reach a broker, so only the lease can stop it.
            let frozen = group.freeze_oldest();
            group.oldest_proxy().inject(Target::Cluster, Fault::Drop);
            frozen
        });
    });
}
