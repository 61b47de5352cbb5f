//! Members join, leave and are killed under load.

use keylane_lab::driver::Goal::{Balanced, Calls, Progress, Stopped};
use keylane_lab::driver::Step::{Grow, Kill, Live, Start, StartJava, Stop, Until};
use keylane_lab::driver::Whom::{All, Newest, Oldest};
use keylane_lab::driver::{Scenario, Step, Traffic};
use keylane_lab::judge::Symptom::{CallBelowCommit, LostQueue, LowerCommit, Repeat, Reset, Rewind};
use keylane_lab::protocol::{Listener, Locks, Program, Protocol, Tuning};
use xtask::brokers::Broker;

use crate::programs::{member, properties};
use crate::stages::{assert_passes, on_both_brokers, shared};

const TRAFFIC: Traffic = Traffic::live(4, 400, 400.0);
/// Waits until each member has its share of the queues, and works on it.
const SETTLE: [Step; 2] = [Until(Balanced), Until(Calls(All, 100))];

on_both_brokers!(a_killed_members_successor_begins_at_its_last_commit);

fn a_killed_members_successor_begins_at_its_last_commit(broker: Broker) {
    let programs = [None, Some(Protocol::Cooperative), Some(Protocol::Kip848)].map(|protocol| {
        let session: &[_] = if protocol == Some(Protocol::Kip848) {
            &[]
        } else {
            &[("session.timeout.ms", "3000")]
        };
        let tuning = Tuning { consumer_properties: properties(session), ..Tuning::default() };
        Program { protocol, ..member(Listener::Blocking, tuning) }
    });
    let mut steps = [&[Live, Start], &SETTLE[..], &[Grow(3)], &SETTLE].concat();
    steps.extend(
        [
            &[Kill(Oldest), Start],
            &SETTLE[..],
            &[Stop(Oldest), Until(Stopped), Kill(Oldest)],
            &SETTLE,
        ]
        .concat(),
    );
    steps.extend([&[Until(Progress), Start], &SETTLE[..]].concat());
    let scenario = Scenario::new("kills", TRAFFIC, programs, steps).forbidding(&[
        CallBelowCommit,
        LowerCommit,
        Reset,
    ]);
    assert_passes(&scenario, &*shared(broker));
}

/// In key-sharded mode, the messages that were finished behind an unfinished one are repeated,
/// because the broker stores only one offset per queue.
#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn rocketmq_members_that_join_and_leave_hand_over_at_the_first_unfinished_message() {
    let changes = [Start, Start, Start, Stop(Oldest), Stop(Oldest)];
    let steps = changes.map(|change| [&[Live, change], &SETTLE[..]].concat()).concat();
    let brokers = &*shared(Broker::Rocketmq);
    std::thread::scope(|scope| {
        for (locks, repeats) in [(Locks::On, &[][..]), (Locks::QueueLocked, &[Repeat])] {
            let program = member(Listener::Blocking, Tuning { locks, ..Tuning::default() });
            let scenario = Scenario::new("handovers", TRAFFIC, [program], steps.clone());
            let scenario =
                scenario.forbidding(&[Rewind, CallBelowCommit, LowerCommit, Reset, LostQueue]);
            scope.spawn(move || assert_passes(&scenario.forbidding(repeats), brokers));
        }
    });
}

/// Keylane may repeat what Java has handled, because Java unlocks a queue before it stores the offset.
#[test]
#[ignore = "needs KEYLANE_ROCKETMQ"]
fn rocketmq_queues_move_to_a_java_member_and_back_without_an_overlap_or_a_gap() {
    let program =
        member(Listener::Blocking, Tuning { locks: Locks::QueueLocked, ..Tuning::default() });
    let steps = [Start, StartJava, Stop(Newest)].map(|it| [&[Live, it], &SETTLE[..]].concat());
    let scenario = Scenario::new("java", TRAFFIC, [program], steps.concat()).forbidding(&[Rewind]);
    assert_passes(&scenario, &*shared(Broker::Rocketmq));
}
