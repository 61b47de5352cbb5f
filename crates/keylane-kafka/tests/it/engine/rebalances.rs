//! The state that a member keeps across rebalances for partitions that no other member has owned.

use std::sync::Arc;
use std::time::{Duration, Instant};

use keylane::{Consumer, Event, FailurePolicy, Message, Outcome, listen};
use keylane_kafka::KafkaDeadLetters;

use super::{Filler, STOP, Stage, is_deep, under_load, until_assigned};
use crate::fetch::COOPERATIVE;
use crate::member::Member;
use crate::observed::{Shared, events, wait_for};

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn eager_rebalances_do_not_postpone_a_dead_letter() {
    const GIVE_UP: Duration = Duration::from_secs(6);
    let stage = Stage::new("failure-age", 1, &[]);
    let dead = format!("{}-dead", stage.broker.topic);
    stage.broker.create(&dead, 1, &[]);
    // The range assignor gives the only partition to the first member id.
    let source = |id| stage.broker.source().set("client.id", id).set("session.timeout.ms", "10000");
    let (observer, events) = events();
    let owner = Consumer::builder(source("a").build().unwrap())
        .failure(FailurePolicy::default().give_up_after(GIVE_UP))
        .dead_letters(KafkaDeadLetters::new(stage.broker.producer(), dead))
        .observer(observer)
        .start(listen::each(|message: &Message, _| match message.offset().get() {
            3 => Err("poison".into()),
            _ => Ok(Outcome::Done),
        }))
        .unwrap();
    let epochs = || events.lock().iter().filter(|it| matches!(it, Event::Started { .. })).count();
    let mut filler = Filler { interval: Duration::from_millis(10), ..Filler::new(&stage, 1, 50) };
    under_load(&mut filler, || {
        wait_for("the first messages", || owner.metrics().succeeded > 3);
        let start = Instant::now();
        while owner.metrics().dead_lettered == 0 {
            assert!(start.elapsed() < 6 * GIVE_UP, "no dead letter in {} epochs", epochs());
            let (before, mut other) = (epochs(), Member::new(source("z")));
            other.until("the join", |_| epochs() > before);
            other.close().unwrap();
            wait_for("the departure", || epochs() > before + 1);
        }
    });
    stage.until_committed(1);
    assert_eq!(owner.metrics().dead_lettered, 1);
    owner.stop(STOP).unwrap();
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn a_wait_for_a_killed_member_repeats_nothing_in_partitions_that_stay() {
    wait_for_killed_member(1);
}

#[test]
#[ignore = "needs KEYLANE_KAFKA"]
fn a_wait_for_a_killed_member_repeats_nothing_in_a_partition_that_moves() {
    wait_for_killed_member(2);
}

/// New members start a rebalance that outlasts the survivor's lease, and blocks its commits.
fn wait_for_killed_member(joiners: usize) {
    let stage = Stage::new("long-join", 6, &[]);
    let source = stage.broker.source().set(COOPERATIVE.0, COOPERATIVE.1);
    // With the default session, the engine's commits also time out during the wait.
    let (session, killed_session) = if is_deep() { ("45000", "52000") } else { ("6000", "12000") };
    let handled = Shared::default();
    let start = || {
        let ((observer, events), handled) = (events(), Arc::clone(&handled));
        let listener = listen::each(move |message: &Message, _| {
            handled.lock().push((message.queue().index(), message.offset().get()));
            Ok(Outcome::Done)
        });
        let source = source.clone().set("session.timeout.ms", session).build().unwrap();
        (Consumer::builder(source).shards(4).observer(observer).start(listener).unwrap(), events)
    };
    let (survivor, events) = start();
    until_assigned(&survivor, 6);
    let killed = Member::joined(source.clone().set("session.timeout.ms", killed_session), 3);
    let mut filler = Filler { interval: Duration::from_millis(5), ..Filler::new(&stage, 6, 60) };
    let others = under_load(&mut filler, || {
        wait_for("the survivor works", || handled.lock().len() > 200);
        drop(killed);
        let others = Vec::from_iter((0..joiners).map(|_| start().0));
        others.iter().for_each(|other| until_assigned(other, 6 / (joiners + 1)));
        others
    });
    stage.until_committed(6);
    others.iter().chain([&survivor]).for_each(|member| drop(member.stop(STOP).unwrap()));
    let (events, mut handled) = (events.lock(), handled.lock());
    events.iter().for_each(|event| println!("{event}"));
    assert!(events.iter().any(|it| matches!(it, Event::LockLost { .. })), "no lease has expired");
    let calls = handled.len() as u64;
    handled.sort_unstable();
    handled.dedup();
    assert_eq!((calls, handled.len() as u64), (filler.sent, filler.sent));
}
