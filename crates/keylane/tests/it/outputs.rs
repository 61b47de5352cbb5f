//! A listener's outputs on a source without transactions. The submodules cover transactions and the
//! embedded log.

use keylane::source::{Source, SourceError};
use keylane::{Consumer, ConsumerBuilder, Event, Message, Outcome, Output, listen};
use keylane_testkit::outputs::MemoryOutputs;
use keylane_testkit::script::Script;

use crate::support::*;

mod embedded;
mod reserve;
mod routing;
mod transactions;

type Builder = ConsumerBuilder;

const HOUR: std::time::Duration = SECOND.saturating_mul(3_600);

/// Queue 0 of a scripted source, and the topic of its outputs.
struct Topics {
    script: Script,
    outputs: MemoryOutputs,
    events: Events,
}

impl Topics {
    fn new(script: Script) -> Self {
        script.assign(q(0));
        Self { script, outputs: MemoryOutputs::new(), events: Events::default() }
    }

    fn produce(&self, keys: &[&'static str]) {
        for key in keys {
            self.script.produce(q(0), *key, "payload");
        }
    }

    fn builder(&self) -> Builder {
        self.builder_on(self.outputs.at_least_once_on(self.script.source()))
    }

    fn builder_on(&self, source: impl Source + 'static) -> Builder {
        let source: Box<dyn Source> = Box::new(source);
        Consumer::builder(source).failure(no_retry()).observer(self.events.clone())
    }

    /// Returns the offsets of the messages whose outputs are stored, in that order.
    fn stored(&self) -> Vec<u64> {
        self.outputs.outputs().iter().map(cause).collect()
    }

    fn wait_for_outputs(&self, count: usize) {
        eventually("the outputs", || self.outputs.outputs().len() >= count);
    }
}

fn copy(message: &Message) -> Outcome {
    let key = message.key_bytes().cloned().unwrap_or_default();
    let output = Output::to("out").with_key(key).with_payload(message.offset().to_string());
    Outcome::DoneWith(vec![output])
}

fn cause(output: &Output) -> u64 {
    str::from_utf8(output.payload().unwrap()).unwrap().parse().unwrap()
}

/// Starts a listener that copies each message, except those at the `failing` offsets.
fn start(builder: Builder, failing: &'static [u64]) -> Consumer {
    let listener = listen::handler(move |message: &Message| {
        if failing.contains(&message.offset().get()) { Outcome::Retry } else { copy(message) }
    });
    builder.start(listener).unwrap()
}

fn wait_until_finished(consumer: &Consumer, messages: u64) {
    eventually("the finished messages", || consumer.metrics().succeeded >= messages);
}

fn down() -> SourceError {
    SourceError::retryable("the destination is down")
}

#[test]
fn outputs_wait_neither_for_a_commit_nor_for_a_stuck_key() {
    let topics = Topics::new(Script::new());
    let consumer = start(topics.builder().commit_interval(HOUR), &[0]);
    topics.produce(&["stuck", "ann", "stuck"]);
    topics.wait_for_outputs(1);
    topics.produce(&["ann"]);
    topics.wait_for_outputs(2);
    assert_eq!(topics.stored(), [1, 3]);
    consumer.stop(PATIENCE).unwrap();
    assert_eq!(topics.script.committed(q(0)), Some(0));
}

#[test]
fn nothing_is_committed_while_the_destination_is_down_and_order_is_kept() {
    let topics = Topics::new(Script::new());
    topics.outputs.go_away(&down());
    let consumer = start(topics.builder().commit_interval(MS), &[]);
    for round in 1..=3 {
        topics.produce(&["ann", "ann"]);
        wait_until_finished(&consumer, 2 * round);
        let batches = topics.outputs.batches();
        eventually("another failed batch", || topics.outputs.batches() > batches);
    }
    let is_named = |problem: &String| problem.ends_with("have failed: the destination is down");
    eventually("a health problem", || problems(&consumer).iter().any(is_named));
    assert!(topics.script.commits(q(0)).iter().all(|at| *at == 0));
    topics.outputs.come_back();
    eventually("the commit", || topics.script.committed(q(0)) == Some(6));
    assert_eq!(topics.stored(), [0, 1, 2, 3, 4, 5]);
    eventually("health", || is_clean(&consumer));
    consumer.stop(PATIENCE).unwrap();
}

/// The opposite case: a commit must not wait for a moment without any output.
#[test]
fn commits_advance_while_outputs_keep_coming() {
    let topics = Topics::new(Script::new());
    let script = topics.script.clone();
    let listener = listen::handler(move |message: &Message| {
        script.produce(q(0), "ann", "payload");
        copy(message)
    });
    let consumer = topics.builder().commit_interval(MS).start(listener).unwrap();
    topics.produce(&["ann"]);
    eventually("a commit", || topics.script.committed(q(0)) > Some(100));
    consumer.stop(PATIENCE).unwrap();
    let committed = topics.script.committed(q(0)).unwrap();
    assert_eq!(topics.stored(), (0..committed).collect::<Vec<_>>());
}

/// The opposite case: a listener without outputs must not notice the sink.
#[test]
fn a_listener_without_outputs_commits_while_the_destination_is_down() {
    let topics = Topics::new(Script::new());
    topics.outputs.go_away(&down());
    topics.produce(&["ann", "bob"]);
    let listener = listen::handler(|_: &Message| Outcome::DoneWith(Vec::new()));
    topics.builder().stop_at_end(true).start(listener).unwrap().wait().unwrap();
    assert_eq!((topics.script.committed(q(0)), topics.outputs.batches()), (Some(2), 0));
}

#[test]
fn a_failed_commit_repeats_no_output() {
    let topics = Topics::new(Script::new());
    topics.script.fail_commits(2, &SourceError::retryable("refused"));
    topics.produce(&["ann", "ann"]);
    start(topics.builder().stop_at_end(true), &[]).wait().unwrap();
    assert_eq!(topics.stored(), [0, 1]);
}

#[test]
fn memory_stays_within_the_budget_while_the_destination_is_down() {
    const BUDGET: usize = 200_000;
    let topics = Topics::new(Script::new());
    topics.outputs.go_away(&down());
    for _ in 0..2_000 {
        topics.script.produce(q(0), "ann", vec![b'x'; 1_000]);
    }
    let listener = listen::handler(|message: &Message| {
        let payload = message.payload_bytes().cloned().unwrap();
        Outcome::DoneWith(vec![Output::to("out").with_payload(payload)])
    });
    let builder = topics.builder().in_flight_bytes_max(BUDGET).fetch_max(10);
    let consumer = builder.start(listener).unwrap();
    eventually("three failed batches", || topics.outputs.batches() > 3);
    let finished = usize::try_from(consumer.metrics().succeeded).unwrap();
    assert!(finished * 1_000 <= BUDGET, "{finished} outputs are in memory");
    topics.outputs.come_back();
    topics.wait_for_outputs(2_000);
    consumer.stop(PATIENCE).unwrap();
}

#[test]
fn a_revoked_queue_keeps_its_lock_until_its_outputs_are_stored() {
    let topics = Topics::new(Script::new().with_locks(HOUR));
    topics.outputs.hold();
    topics.produce(&["ann"]);
    let consumer = start(topics.builder().revoke_timeout(50 * MS), &[]);
    eventually("a batch", || topics.outputs.batches() == 1);
    topics.script.begin_revoke(q(0));
    topics.script.wait_for("the release", |state| state.is_released(q(0)));
    assert!(topics.script.look(|state| state.is_locked(q(0))));
    assert!(topics.script.commits(q(0)).iter().all(|at| *at == 0));
    topics.outputs.come_back();
    topics.script.wait_for("the unlock", |state| !state.is_locked(q(0)));
    consumer.stop(PATIENCE).unwrap();
}

#[test]
fn a_handover_stores_and_commits_all_outputs() {
    let topics = Topics::new(Script::new().with_locks(HOUR));
    topics.outputs.hold();
    topics.produce(&["ann"]);
    let consumer = start(topics.builder().commit_interval(HOUR), &[]);
    eventually("a batch", || topics.outputs.batches() == 1);
    topics.produce(&["ann"]);
    wait_until_finished(&consumer, 2);
    topics.script.begin_revoke(q(0));
    topics.events.wait_for("the revocation", |event| matches!(event, Event::Revoking { .. }));
    topics.outputs.come_back();
    topics.script.wait_for("the unlock", |state| !state.is_locked(q(0)));
    assert_eq!((topics.stored(), topics.script.committed(q(0))), (vec![0, 1], Some(2)));
    consumer.stop(PATIENCE).unwrap();
}

#[test]
fn waiting_outputs_are_dropped_with_the_lock_and_the_batch_in_flight_is_not_overtaken() {
    let topics = Topics::new(Script::new().with_locks(HOUR));
    topics.outputs.hold();
    topics.produce(&["ann"]);
    let consumer = start(topics.builder(), &[]);
    eventually("a batch", || topics.outputs.batches() == 1);
    topics.produce(&["ann"]);
    wait_until_finished(&consumer, 2);
    topics.script.lose_lock(q(0));
    wait_until_finished(&consumer, 4);
    assert_eq!(topics.outputs.batches(), 1);
    topics.outputs.come_back();
    consumer.stop(PATIENCE).unwrap();
    assert_eq!(topics.stored(), [0, 0, 1]);
}

#[test]
fn a_stop_fails_without_a_commit_if_the_outputs_cannot_be_stored() {
    let topics = Topics::new(Script::new());
    topics.outputs.go_away(&down());
    topics.produce(&["ann"]);
    let consumer = start(topics.builder(), &[]);
    wait_until_finished(&consumer, 1);
    consumer.stop(200 * MS).unwrap_err();
    assert!(topics.script.commits(q(0)).iter().all(|at| *at == 0));
}
