//! Headers survive each place that stores them: the log, the spill file and a dead letter.

use keylane::{Consumer, Message, Outcome, listen};
use keylane_log::{Log as Store, LogDeadLetters, Record};
use proptest::collection::vec;
use proptest::prelude::*;

use crate::support::{Latch, Log, PATIENCE, eventually};

type List = Vec<(Vec<u8>, Option<Vec<u8>>)>;

/// Names from a small set, so that they repeat, and absent, empty and binary values.
fn list() -> impl Strategy<Value = List> {
    let value = proptest::option::of(prop_oneof![Just(Vec::new()), vec(any::<u8>(), 0..200)]);
    vec((vec(prop_oneof![Just(b'a'), Just(0xff)], 0..3), value), 0..6)
}

fn list_of(message: &Message) -> List {
    message.headers().iter().map(|(name, value)| (name.to_vec(), value.map(Vec::from))).collect()
}

/// Writes one key's messages to a log, spills them behind a stuck call, and dead-letters them.
/// Returns the headers that the listener saw, and those of the dead letters.
fn round_trip(lists: &[List]) -> (Vec<List>, Vec<List>) {
    let folder = tempfile::tempdir().unwrap();
    let store = Store::open(folder.path().join("log")).unwrap();
    store.ensure_topic("t", 1).unwrap();
    store.ensure_topic("dead", 1).unwrap();
    let producer = store.producer("t").unwrap();
    for list in lists {
        let headers: Vec<_> = list.iter().map(|(name, it)| (&name[..], it.as_deref())).collect();
        producer.send(&Record::new().with_key("k").with_headers(&headers)).unwrap();
    }

    let (latch, seen) = (Latch::new(), Log::default());
    let (gate, calls) = (latch.clone(), seen.clone());
    let consumer = Consumer::builder(store.source("t", "g").unwrap())
        .in_flight_max(20)
        .in_flight_bytes_max(64 << 10)
        .spill(folder.path(), 1 << 20)
        .dead_letters(LogDeadLetters::new(store.producer("dead").unwrap()))
        .start(listen::each(move |message, _| {
            gate.pass();
            calls.push(list_of(message));
            Ok(Outcome::DeadLetter("as planned".to_owned()))
        }))
        .unwrap();
    eventually("the spill", || consumer.metrics().spilled > lists.len() as u64 / 2);
    latch.open();
    eventually("the dead letters", || consumer.metrics().dead_lettered == lists.len() as u64);
    consumer.stop(PATIENCE).unwrap();

    let letters = Log::default();
    let read = letters.clone();
    let reader = Consumer::builder(store.source("dead", "g").unwrap()).shards(1);
    let reader = reader.start(listen::each(move |message, _| {
        let mut list = list_of(message);
        list.retain(|(name, _)| !name.starts_with(b"keylane"));
        read.push(list);
        Ok(Outcome::Done)
    }));
    letters.wait_for_len(lists.len());
    reader.unwrap().stop(PATIENCE).unwrap();
    (seen.all(), letters.all())
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 4,
        max_shrink_iters: 0,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn headers_keep_their_order_names_and_values(lists in vec(list(), 400)) {
        let (seen, letters) = round_trip(&lists);
        prop_assert_eq!(&seen, &lists);
        prop_assert_eq!(&letters, &lists);
    }
}
