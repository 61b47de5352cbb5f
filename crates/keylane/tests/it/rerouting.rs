//! Commit metadata that lists offsets, after `route_by` has changed without a new version, and when
//! it has not changed.

use bytes::Bytes;
use keylane::source::{Output, Source};
use keylane::{
    Action, BoxError, Consumer, ConsumerBuilder, Event, Exhausted, Message, Mode, OrderlyStatus,
    Outcome, listen,
};
use keylane_testkit::outputs::MemoryOutputs;
use keylane_testkit::script::Script;

use crate::support::*;

/// A queue with one message per key in `keys`, whose source keeps commit metadata.
struct Topic {
    script: Script,
    events: Events,
    outputs: Option<MemoryOutputs>,
}

impl Topic {
    fn new(keys: &[&'static str]) -> Self {
        let script = Script::new();
        script.keep_metadata(4_096);
        for key in keys {
            script.produce(q(0), *key, "payload");
        }
        script.assign(q(0));
        Self { script, events: Events::default(), outputs: None }
    }

    /// Returns the builder of the next process. An earlier one that still runs has crashed.
    fn builder(&self) -> ConsumerBuilder {
        let source: Box<dyn Source> = match &self.outputs {
            Some(outputs) => Box::new(outputs.on(self.script.restart())),
            None => Box::new(self.script.restart()),
        };
        if !self.script.look(|state| state.is_assigned(q(0))) {
            self.script.assign(q(0));
        }
        let builder = Consumer::builder(source).failure(no_retry()).commit_interval(MS);
        builder.observer(self.events.clone())
    }

    /// Starts a consumer for which the `failing` offsets fail. Returns it with its calls' offsets.
    fn start(&self, builder: ConsumerBuilder, failing: &'static [u64]) -> (Consumer, Log<u64>) {
        let calls = Log::default();
        let log = calls.clone();
        let has_outputs = self.outputs.is_some();
        let listener = listen::each(move |message, _| {
            let at = message.offset().get();
            log.push(at);
            Ok(match at {
                _ if failing.contains(&at) => Outcome::Retry,
                _ if has_outputs => Outcome::DoneWith(vec![Output::to("out")]),
                _ => Outcome::Done,
            })
        });
        (builder.start(listener).unwrap(), calls)
    }

    /// Runs until `finished` messages are finished, and stops.
    fn run(&self, builder: ConsumerBuilder, failing: &'static [u64], finished: u64) {
        let (consumer, _) = self.start(builder, failing);
        wait_until_finished(&consumer, finished);
        consumer.stop(PATIENCE).unwrap();
    }

    /// Finishes the queue, and returns the offsets of the calls in their order.
    fn finish(&self, builder: ConsumerBuilder) -> Vec<u64> {
        let (consumer, calls) = self.start(builder.shards(1).stop_at_end(true), &[]);
        consumer.wait().unwrap();
        calls.all()
    }

    fn withdrawals(&self) -> usize {
        self.events.count(|event| matches!(event, Event::RoutingChanged { .. }))
    }
}

fn wait_until_finished(consumer: &Consumer, finished: u64) {
    eventually("the finished messages", || {
        let metrics = consumer.metrics();
        metrics.succeeded + metrics.skipped + metrics.superseded == finished
    });
}

fn by_key(message: &Message) -> Result<Option<Bytes>, BoxError> {
    Ok(message.key_bytes().cloned())
}

/// The wrong routing, which keeps no two messages in order.
fn by_offset(message: &Message) -> Result<Option<Bytes>, BoxError> {
    Ok(Some(message.offset().to_string().into()))
}

const KEYS: &[&str] = &["ann", "bob", "cy", "ann", "bob", "ann"];

#[test]
fn a_key_ends_on_its_newest_message_after_route_by_is_corrected_or_removed() {
    let corrections: [fn(ConsumerBuilder) -> ConsumerBuilder; 3] = [
        |builder| builder.route_by(by_key),
        |builder| builder,
        |builder| builder.route_by(by_key).route_threads(2).fetch_max(1),
    ];
    for correct in corrections {
        let topic = Topic::new(KEYS);
        topic.run(topic.builder().route_by(by_offset), &[0], 5);
        // Offsets 1 and 2 precede the evidence, and follow no unfinished message of their keys.
        let mut calls = topic.finish(correct(topic.builder()));
        assert_eq!(calls.iter().filter(|at| **at != 4).collect::<Vec<_>>(), [&0, &3, &5]);
        calls.sort_unstable();
        assert_eq!((calls, topic.withdrawals()), (vec![0, 3, 4, 5], 1));
    }
}

#[test]
fn a_crash_during_the_replay_neither_skips_its_rest_nor_repeats_what_was_skipped() {
    let topic = Topic::new(&["stuck", "ann", "bob", "ann", "ann"]);
    topic.run(topic.builder().route_by(by_offset), &[0, 1], 3);
    let (crashing, calls) = topic.start(topic.builder().route_by(by_key), &[0, 3]);
    calls.wait_for("the replay", |at| *at == 3);
    // Once this commit is stored, nothing is left that reveals the change of routing.
    let commits = topic.script.commits(q(0)).len();
    topic.script.produce(q(0), "cy", "payload");
    wait_until_finished(&crashing, 2);
    eventually("a commit", || topic.script.commits(q(0)).len() > commits);
    crashing.stop(PATIENCE).unwrap();
    assert_eq!(topic.finish(topic.builder().route_by(by_key)), [0, 3, 4]);
}

#[test]
fn the_replay_waits_until_the_broker_has_replaced_the_list() {
    let topic = Topic::new(KEYS);
    topic.run(topic.builder().route_by(by_offset), &[0], 5);
    topic.script.hold_commits();
    let (consumer, calls) = topic.start(topic.builder().route_by(by_key), &[]);
    topic.events.wait_for("the withdrawal", |event| matches!(event, Event::RoutingChanged { .. }));
    wait_until_finished(&consumer, 1);
    assert_eq!(calls.all(), [0]);
    topic.script.let_commits_go();
    wait_until_finished(&consumer, 4);
    consumer.stop(PATIENCE).unwrap();
}

#[test]
fn unchanged_routing_repeats_nothing() {
    let keys = &["t/bob", "t/ann", "u/bob", "u/cy", "t/ann", "t/bob", "u/cy"];
    let options: [fn(ConsumerBuilder) -> ConsumerBuilder; 5] = [
        |builder| builder,
        |builder| builder.route_by(by_key),
        |builder| builder.route_by(by_key).tenants(by_prefix()),
        |builder| builder.route_by(by_key).barrier(|message| message.offset().get() == 0),
        |builder| builder.route_by(by_key).order_by(1, |_, key| Some(key[2..].to_vec())),
    ];
    for (index, options) in options.into_iter().enumerate() {
        for outputs in [None, Some(MemoryOutputs::new())] {
            let topic = Topic { outputs, ..Topic::new(keys) };
            topic.run(options(topic.builder()), &[1], 5);
            topic.run(options(topic.builder()), &[1], 0);
            assert_eq!(topic.finish(options(topic.builder())), [1, 4], "{index}");
            assert_eq!(topic.withdrawals(), 0, "{index}");
            assert!(topic.outputs.is_none_or(|outputs| outputs.outputs().len() == keys.len()));
        }
    }
}

#[test]
fn a_state_that_was_superseded_behind_a_failing_one_is_not_repeated() {
    let topic = Topic::new(&["ann"]);
    let builder = |is_state| topic.builder().route_by(by_key).newest_per_key(move |_| is_state);
    let (consumer, calls) = topic.start(builder(true), &[0]);
    calls.wait_for_len(1);
    for key in ["ann", "ann", "ann", "bob"] {
        topic.script.produce(q(0), key, "payload");
    }
    wait_until_finished(&consumer, 3);
    consumer.stop(PATIENCE).unwrap();
    // The next owner need not recognise the states, for example while it lacks their schema.
    assert_eq!(topic.finish(builder(false)), [0, 3]);
    assert_eq!(topic.withdrawals(), 0);
}

#[test]
fn a_key_ends_on_its_newest_state_after_route_by_is_corrected() {
    for fetch_max in [1, 100] {
        let topic = Topic::new(KEYS);
        let builder = || topic.builder().newest_per_key(|_| true).fetch_max(fetch_max);
        topic.run(builder().route_by(by_offset), &[0], 5);
        let calls = topic.finish(builder().route_by(by_key));
        assert_eq!(calls.into_iter().rfind(|at| [0, 3, 5].contains(at)), Some(5));
        assert_eq!(topic.withdrawals(), 1);
    }
}

#[test]
fn messages_that_have_passed_an_unroutable_one_are_not_repeated() {
    let route = |message: &Message| match message.offset().get() {
        0 => Err("no customer".into()),
        _ => by_key(message),
    };
    let topic = Topic::new(KEYS);
    topic.run(topic.builder().route_by(route), &[], 5);
    let (consumer, calls) = topic.start(topic.builder().route_by(route), &[]);
    eventually("the list is read", || consumer.metrics().finished_before == 5);
    consumer.stop(PATIENCE).unwrap();
    assert_eq!((calls.len(), topic.withdrawals()), (0, 0));
}

#[test]
fn what_an_operator_has_skipped_is_not_repeated() {
    let topic = Topic::new(KEYS);
    let (consumer, _) = topic.start(topic.builder().route_by(by_key), &[0, 1]);
    eventually("two blocked keys", || consumer.blocked_keys(None, 9).len() == 2);
    consumer.unblock(q(0), offset(1), Action::SkipAll).unwrap();
    wait_until_finished(&consumer, 3);
    consumer.stop(PATIENCE).unwrap();
    assert_eq!(topic.finish(topic.builder().route_by(by_key)), [0, 3, 5]);
    assert_eq!(topic.withdrawals(), 0);
}

/// With `route_by`, such a list looks the same as one that another function has written.
#[test]
fn a_message_that_was_skipped_behind_an_uncommitted_one_is_repeated_only_with_route_by() {
    for (is_routed, expected) in [(false, &[0][..]), (true, &[0, 1, 2])] {
        let topic = Topic::new(&["ann", "ann", "bob"]);
        let calls = Log::default();
        let start = |commits: bool| {
            let log = calls.clone();
            let listener = listen::orderly(move |messages, context| {
                let at = messages[0].offset().get();
                log.push(at);
                context.set_auto_commit(commits || at == 2);
                match at {
                    1 => OrderlyStatus::SuspendCurrentQueueAMoment,
                    _ => OrderlyStatus::Success,
                }
            });
            let builder = topic.builder().shards(1).batch_max(1).stop_at_end(commits);
            let builder = if is_routed { builder.route_by(by_key) } else { builder };
            let builder = builder.failure(no_retry().attempts_max(1).then(Exhausted::Skip));
            builder.start(listener.suspend_current_queue_time(10 * MS)).unwrap()
        };
        let consumer = start(false);
        wait_until_finished(&consumer, 2);
        consumer.stop(PATIENCE).unwrap();
        let before = calls.len();
        start(true).wait().unwrap();
        let mut repeated = calls.all().split_off(before);
        assert_eq!(repeated[0], 0);
        repeated.sort_unstable();
        assert_eq!((&repeated[..], topic.withdrawals()), (expected, usize::from(is_routed)));
    }
}

#[test]
fn options_that_only_widen_lanes_keep_the_list() {
    let merged = |builder: ConsumerBuilder| builder.order_by(1, |_, _| Some(b"all".to_vec()));
    let topic = Topic::new(KEYS);
    topic.run(topic.builder(), &[0], 3);
    assert_eq!(topic.finish(merged(topic.builder())), [0, 3, 5]);

    let topic = Topic::new(KEYS);
    topic.run(topic.builder(), &[0], 3);
    let builder = Consumer::in_mode(Mode::QueueLocked, topic.script.restart());
    topic.script.assign(q(0));
    let consumer = builder.stop_at_end(true).start(listen::handler(|_| Outcome::Done)).unwrap();
    assert_eq!(consumer.wait().unwrap().finished, 3);
}

#[test]
fn every_kind_of_listener_replays_after_a_correction_and_only_then() {
    let kinds = Kind::ALL.into_iter().chain([Kind::PerShard]);
    for (kind, is_corrected) in kinds.flat_map(|kind| [(kind, false), (kind, true)]) {
        let topic = Topic::new(KEYS);
        let route = if is_corrected { by_offset } else { by_key };
        topic.run(topic.builder().route_by(route), &[0], if is_corrected { 5 } else { 3 });
        let rig = Rig::new();
        let builder = topic.builder().route_by(by_key).stop_at_end(true);
        kind.start(&rig, builder, |_| Step::Done).wait().unwrap();
        let mut calls = rig.offsets(q(0));
        let repeats = calls.extract_if(.., |at| *at == 4).count();
        assert_eq!(calls, [0, 3, 5], "{kind:?}");
        assert_eq!([repeats, topic.withdrawals()], [usize::from(is_corrected); 2], "{kind:?}");
    }
}
