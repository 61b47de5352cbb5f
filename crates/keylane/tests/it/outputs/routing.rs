//! Exactly-once outputs, when a release changes the routing while messages are unfinished.

use keylane::{Mode, NoKey, SeekTo};

use super::*;

type Options = fn(Builder) -> Builder;

fn by_own_key(builder: Builder) -> Builder {
    builder.route_by(|message| Ok(message.key_bytes().cloned()))
}

fn by_offset(builder: Builder) -> Builder {
    builder.route_by(|message| Ok(Some(message.offset().to_string().into())))
}

/// Gives another key only to a message that the list of keys does not name.
fn by_other_key(builder: Builder) -> Builder {
    builder.route_by(|message| match message.offset().get() {
        100 => Ok(Some("other".into())),
        _ => Ok(message.key_bytes().cloned()),
    })
}

/// Like [`by_other_key`], but it also fails for one message.
fn by_failing_key(builder: Builder) -> Builder {
    builder.route_by(|message| match message.offset().get() {
        100 => Ok(Some("other".into())),
        102 => Err("no such field".into()),
        _ => Ok(message.key_bytes().cloned()),
    })
}

fn with_keys(builder: Builder) -> Builder {
    builder.route_version(1).metadata_by_key(true)
}

/// The options of two releases, and the mode of the second.
const CHANGES: [(Options, Options, Mode); 6] = [
    (|it| it, |it| it, Mode::Concurrent),
    (|it| it, |it| it.no_key(NoKey::ByQueue), Mode::KeySharded),
    (|it| it, |it| it.route_version(2), Mode::KeySharded),
    (|it| with_keys(by_own_key(it)), |it| with_keys(by_other_key(it)), Mode::KeySharded),
    (|it| with_keys(by_own_key(it)), |it| with_keys(by_failing_key(it)), Mode::KeySharded),
    (|it| it.order_by(1, |_, _| None), |it| it.order_by(1, |_, _| Some(vec![0])), Mode::KeySharded),
];

/// The index of the change to [`by_failing_key`].
const FAILING: usize = 4;

/// Returns a queue whose commit lists 100 finished messages by key, behind a stuck key.
fn behind_a_stuck_key(options: Options) -> Topics {
    let topics = Topics::with_metadata();
    topics.produce(&["stuck", "ann"].repeat(100));
    let consumer = start(options(topics.builder_on(topics.next_source())), &[0]);
    topics.wait_for_outputs(100);
    consumer.stop(PATIENCE).unwrap();
    topics
}

fn release(topics: &Topics, options: Options, mode: Mode) -> Builder {
    let source: Box<dyn Source> = Box::new(topics.next_source());
    options(Consumer::in_mode(mode, source).failure(no_retry()))
}

fn wait_for_the_problem(consumer: &Consumer) -> String {
    let find = || problems(consumer).into_iter().find(|it| it.contains("outputs twice"));
    eventually("the problem", || find().is_some());
    find().unwrap()
}

fn sorted_outputs(topics: &Topics) -> Vec<u64> {
    let mut stored = topics.stored();
    stored.sort_unstable();
    stored
}

#[test]
fn a_queue_waits_while_the_others_continue_and_a_rollback_repeats_nothing() {
    for (index, (before, after, mode)) in CHANGES.into_iter().enumerate() {
        let topics = behind_a_stuck_key(before);
        let stored = || topics.script.look(|state| state.stored(q(0))).unwrap().metadata;
        let metadata = stored();
        let builder = release(&topics, after, mode).commit_interval(MS);
        let listener = listen::handler(|message: &Message| match message.queue() == q(0) {
            true => copy(message),
            false => Outcome::Done,
        });
        let consumer = builder.start(listener).unwrap();
        let problem = wait_for_the_problem(&consumer);
        assert!(problem.contains("keylane seek --partition it/0 --to 0"), "{problem}");
        topics.script.assign(q(1));
        topics.script.produce(q(1), "bob", "payload");
        eventually("the other queue", || topics.script.committed(q(1)) == Some(1));
        topics.script.begin_revoke(q(0));
        topics.script.wait_for("the release", |state| state.is_released(q(0)));
        consumer.stop(PATIENCE).unwrap();
        assert_eq!((stored(), topics.stored().len()), (metadata, 100), "{index}");

        let rollback = release(&topics, before, Mode::KeySharded);
        start(rollback.stop_at_end(true), &[]).wait().unwrap();
        start(release(&topics, after, mode).stop_at_end(true), &[]).wait().unwrap();
        assert_eq!(sorted_outputs(&topics), Vec::from_iter(0..200), "{index}");
    }
}

#[test]
fn a_seek_accepts_the_duplicates() {
    for (index, (before, after, mode)) in CHANGES.into_iter().enumerate() {
        if index == FAILING {
            continue; // Its replay would stop at the message without a route.
        }
        let topics = behind_a_stuck_key(before);
        let consumer = start(release(&topics, after, mode), &[]);
        wait_for_the_problem(&consumer);
        assert_eq!(consumer.metrics().queues[0].watermark, Some(watermark(0)));
        assert!(consumer.seek(q(0), SeekTo::Position(position(201))).is_err());
        consumer.seek(q(0), SeekTo::Position(position(0))).unwrap();
        eventually("the replay", || topics.script.committed(q(0)) == Some(200));
        eventually("the outputs", || topics.stored().len() == 300);
        assert_eq!(problems(&consumer), [""; 0], "{index}");
        consumer.stop(PATIENCE).unwrap();
    }
}

#[test]
fn a_job_fails_with_the_ways_out() {
    let topics = behind_a_stuck_key(|it| it);
    let job = release(&topics, |it| it.route_version(2), Mode::KeySharded).stop_at_end(true);
    let error = start(job, &[]).wait().unwrap_err().to_string();
    assert!(error.contains("outputs twice"), "{error}");
    assert_eq!(topics.stored().len(), 100);
}

#[test]
fn a_contradiction_in_the_middle_of_the_ranges_stores_nothing_twice() {
    let topics = Topics::with_metadata();
    topics.produce(&["ann", "bob", "ann"]);
    let consumer = start(release(&topics, by_offset, Mode::KeySharded), &[0]);
    topics.wait_for_outputs(2);
    consumer.stop(PATIENCE).unwrap();
    let consumer = start(release(&topics, by_own_key, Mode::KeySharded), &[]);
    wait_for_the_problem(&consumer);
    assert_eq!(sorted_outputs(&topics), [1, 2]);
    consumer.seek(q(0), SeekTo::Position(position(0))).unwrap();
    topics.wait_for_outputs(5);
    consumer.stop(PATIENCE).unwrap();
    assert_eq!(topics.stored().into_iter().rfind(|at| *at != 1), Some(2));
}

/// If the key's first message were committed, the next owner would find no contradiction, and leave
/// the key on that message.
#[test]
fn a_contradiction_in_the_ranges_is_found_before_any_call() {
    let topics = Topics::with_metadata();
    topics.produce(&[&["ann"][..], &["bob"; 2_000], &["ann"]].concat());
    let consumer = start(release(&topics, by_offset, Mode::KeySharded), &[0]);
    topics.wait_for_outputs(2_001);
    consumer.stop(PATIENCE).unwrap();
    for _ in 0..2 {
        let consumer = start(release(&topics, by_own_key, Mode::KeySharded).fetch_max(1), &[]);
        wait_for_the_problem(&consumer);
        consumer.stop(PATIENCE).unwrap();
        assert_eq!(consumer.metrics().delivered, 0);
    }
}

/// The opposite case. It is also the end of a rollback, which must work under load.
#[test]
fn a_change_after_a_graceful_stop_without_a_stuck_key_does_not_wait() {
    let topics = Topics::with_metadata();
    topics.produce(&["slow", "slow", "ann"]);
    let latch = Latch::default();
    let held = latch.clone();
    let listener = listen::handler(move |message: &Message| {
        if message.offset().get() == 0 {
            held.pass();
        }
        copy(message)
    });
    let builder = topics.builder_on(topics.next_source()).batch_max(1);
    let consumer = builder.start(listener).unwrap();
    topics.wait_for_outputs(1);
    consumer.stopper().stop_gracefully();
    topics.events.wait_for("the stop", |event| matches!(event, Event::Stopping { .. }));
    latch.open();
    consumer.wait().unwrap();
    let next = release(&topics, |it| it.route_version(2), Mode::KeySharded);
    start(next.stop_at_end(true), &[]).wait().unwrap();
    assert_eq!(sorted_outputs(&topics), [0, 1, 2]);
}

/// The opposite case: the routing cannot be compared, but nothing shows that it has changed.
#[test]
fn deleted_messages_do_not_make_a_queue_wait() {
    let options: Options = |it| with_keys(by_own_key(it));
    let topics = behind_a_stuck_key(options);
    topics.script.trim(q(0), position(10));
    start(release(&topics, options, Mode::KeySharded).stop_at_end(true), &[]).wait().unwrap();
    let expected = (0..200).filter(|at| at % 2 == 1 || *at >= 10);
    assert_eq!(sorted_outputs(&topics), Vec::from_iter(expected));
}

/// The opposite case: a superseded state follows an unfinished message of its key.
#[test]
fn superseded_states_do_not_make_a_queue_wait() {
    let options: Options = |it| by_own_key(it).newest_per_key(|_| true).fetch_max(1);
    let topics = Topics::with_metadata();
    topics.produce(&["ann"]);
    let consumer = start(release(&topics, options, Mode::KeySharded), &[0]);
    eventually("the failure", || consumer.metrics().failed == 1);
    topics.produce(&["ann", "ann", "ann"]);
    eventually("two superseded states", || consumer.metrics().superseded == 2);
    consumer.stop(PATIENCE).unwrap();
    start(release(&topics, options, Mode::KeySharded).stop_at_end(true), &[]).wait().unwrap();
    assert_eq!(topics.stored().last(), Some(&3));
}
