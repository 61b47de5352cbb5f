//! When transactions start, and which outputs pass a stuck key.

use keylane::Mode;
use keylane::source::{Committed, DefaultOrder, Lane};

use super::*;

/// Holds a few keys, but not the ranges between 100 messages of a stuck one.
const METADATA_MAX: usize = 120;

/// Orders keys without regard to case, as Kafka's source ignores their encoding.
struct ByLowerCase;

impl DefaultOrder for ByLowerCase {
    fn version(&self) -> u32 {
        1
    }

    fn lane(&self, message: &Message) -> Lane {
        let key = message.key().unwrap_or_default();
        if key == key.to_ascii_lowercase() {
            Lane::Key
        } else {
            Lane::Named(key.to_ascii_lowercase())
        }
    }
}

impl Topics {
    pub(super) fn with_metadata() -> Self {
        let topics = Self::new(Script::new());
        topics.script.keep_metadata(METADATA_MAX);
        topics
    }

    pub(super) fn next_source(&self) -> impl Source + use<> {
        let source = self.outputs.on(self.script.restart());
        if !self.script.look(|state| state.is_assigned(q(0))) {
            self.script.assign(q(0));
        }
        source
    }

    /// Runs a member for which offset 0 fails, until this many outputs are stored.
    fn run_behind_a_stuck_key(&self, outputs: usize) {
        let consumer = start(self.builder_on(self.next_source()), &[0]);
        self.wait_for_outputs(outputs);
        consumer.stop(PATIENCE).unwrap();
    }

    /// Finishes the queue, and asserts that each of its messages has exactly one output.
    fn finish(&self) {
        start(self.builder_on(self.next_source()).stop_at_end(true), &[]).wait().unwrap();
        let mut stored = self.stored();
        stored.sort_unstable();
        let end = self.script.look(|state| state.end(q(0))).get();
        assert_eq!(stored, (0..end).collect::<Vec<_>>());
    }

    /// Copies the messages, the commit and the outputs to a source without a default order, which
    /// stands for release 0.1.11.
    fn as_released(&self, keys: &[&'static str]) -> Self {
        let released = Self {
            outputs: self.outputs.clone(),
            script: Script::new(),
            events: Events::default(),
        };
        released.script.keep_metadata(METADATA_MAX);
        released.produce(keys);
        let stored = self.script.look(|state| state.stored(q(0))).unwrap();
        assert!(stored.metadata.starts_with("keylane2:"), "it lists no keys");
        let committed = Committed::At { watermark: stored.watermark, metadata: stored.metadata };
        released.script.assign_with(q(0), committed);
        released
    }
}

#[test]
fn a_transaction_does_not_wait_for_the_periodic_commit() {
    let topics = Topics::new(Script::new());
    let consumer = start(topics.builder_on(topics.next_source()), &[]);
    // With a commit each second, these rounds would take 24 s instead of 2 s.
    let ((), took) = timed(|| {
        for round in 1..=25 {
            topics.produce(&["ann"]);
            topics.wait_for_outputs(round);
        }
    });
    assert!(took < 20 * SECOND, "{took:?}");
    consumer.stop(PATIENCE).unwrap();
}

/// The opposite case: a long interval keeps a broker's transactions rare.
#[test]
fn an_explicit_commit_interval_also_applies_to_transactions() {
    let topics = Topics::new(Script::new());
    let consumer = start(topics.builder_on(topics.next_source()).commit_interval(HOUR), &[]);
    for round in 1..=3 {
        topics.produce(&["ann"]);
        wait_until_finished(&consumer, round);
    }
    assert!(topics.script.commits(q(0)).is_empty());
    consumer.stop(PATIENCE).unwrap();
    assert_eq!((topics.stored(), topics.script.commits(q(0))), (vec![0, 1, 2], vec![3]));
}

#[test]
fn a_stuck_key_holds_back_no_other_outputs_by_default() {
    let topics = Topics::with_metadata();
    topics.produce(&["stuck", "ann"].repeat(100));
    topics.run_behind_a_stuck_key(100);
    topics.finish();
}

#[test]
fn a_list_of_keys_keeps_what_concurrent_mode_has_finished_out_of_order() {
    let topics = Topics::with_metadata();
    topics.produce(&["stuck", "stuck", "ann", "stuck"]);
    let builder = Consumer::in_mode(Mode::Concurrent, topics.next_source()).failure(no_retry());
    let listener = listen::handler(|message: &Message| match message.offset().get() {
        0 => Outcome::Retry,
        _ => copy(message),
    });
    let consumer = builder.start(listener).unwrap();
    topics.wait_for_outputs(3);
    consumer.stop(PATIENCE).unwrap();
    // The second owner inherits those ranges beside a list of keys.
    for owner in 1..=2 {
        topics.produce(&["stuck", "ann"].repeat(100));
        topics.run_behind_a_stuck_key(3 + 100 * owner);
    }
    topics.finish();
}

/// The opposite case: ranges that fill the metadata must make room for a list of keys.
#[test]
fn ranges_that_were_finished_in_order_give_way_to_a_list_of_keys() {
    let topics = Topics::with_metadata();
    topics.produce(&["stuck", "ann"].repeat(100));
    let consumer = start(topics.builder_on(topics.next_source()).metadata_by_key(false), &[0]);
    wait_until_finished(&consumer, 100);
    consumer.stop(PATIENCE).unwrap();
    assert!(topics.stored().len() < 100, "the ranges do not fill the metadata");
    topics.run_behind_a_stuck_key(100);
    topics.finish();
}

#[test]
fn a_release_without_the_default_order_reads_the_list_of_keys() {
    let keys = ["STUCK", "Ann", "STUCK", "ann"].repeat(50);
    let topics = Topics::with_metadata();
    topics.script.set_default_order(ByLowerCase);
    topics.produce(&keys);
    topics.run_behind_a_stuck_key(100);
    let released = topics.as_released(&keys);
    let source = released.outputs.on(released.script.source());
    let consumer = start(released.builder_on(source).metadata_by_key(false).stop_at_end(true), &[]);
    assert_eq!(consumer.wait().unwrap().finished, 100);
    assert_eq!(released.stored().len(), 200);
}

/// The opposite case: a list of keys must not pass a message that waits behind another spelling.
#[test]
fn a_stuck_key_with_two_spellings_loses_no_message() {
    let topics = Topics::with_metadata();
    topics.script.set_default_order(ByLowerCase);
    topics.produce(&["STUCK", "ann", "Stuck", "ann"].repeat(50));
    let consumer = start(topics.builder_on(topics.next_source()), &[0]);
    wait_until_finished(&consumer, 100);
    consumer.stop(PATIENCE).unwrap();
    topics.finish();
}
