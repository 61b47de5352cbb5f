//! `newest_per_key`: a waiting state is replaced by the next one of its key.

use bytes::Bytes;
use keylane::source::{DeadLetter, QueueId};
use keylane::{ConsumerBuilder, Message, OrderlyStatus, Rate, Tenants};
use keylane_testkit::guarantee::Scope;
use keylane_testkit::recorder::Recorder;
use keylane_testkit::script::Script;

use crate::support::*;

const KINDS: [Kind; 6] =
    [Kind::Each, Kind::PerShard, Kind::Batches, Kind::Tickets, Kind::AsyncEach, Kind::AsyncBatches];

fn rig_of(queues: &[QueueId]) -> Rig {
    let recorder = Recorder::new(Scope::key()).newest_per_key(|it| it.key().map(Vec::from));
    let rig = Rig::with(Script::new(), recorder);
    for &queue in queues {
        rig.script.store(queue, watermark(0));
        rig.script.assign(queue);
    }
    rig
}

fn newest(rig: &Rig) -> ConsumerBuilder {
    rig.builder().newest_per_key(|message| match message.payload() {
        Some(b"panic") => panics("in the predicate"),
        payload => payload != Some(b"delta"),
    })
}

fn until_open(latch: &Latch, step: Step) -> impl Fn(&Delivery) -> Step + use<> {
    let latch = latch.clone();
    move |_| if latch.is_open() { Step::Done } else { step }
}

/// Returns the delivered offsets of one fetch. Each word is a message: `key=payload`, `=payload`
/// without a key, or a key alone for a tombstone.
fn delivered(
    queue: QueueId,
    words: &str,
    configure: fn(ConsumerBuilder) -> ConsumerBuilder,
) -> Vec<u64> {
    let rig = rig_of(&[queue]);
    for word in words.split(' ') {
        rig.script.produce_with(queue, |message| {
            let Some((key, payload)) = word.split_once('=') else {
                return message.with_key(word.to_owned());
            };
            let message = if key.is_empty() { message } else { message.with_key(key.to_owned()) };
            let origin = (Bytes::from(DeadLetter::ORIGIN_OFFSET), Some(Bytes::from("0")));
            message
                .with_payload(payload.to_owned())
                .with_broker_redeliveries((payload == "retried").into())
                .with_headers((payload == "redriven").then_some(origin).into_iter().collect())
        });
    }
    let consumer = configure(newest(&rig)).start(rig.done()).unwrap();
    rig.wait_for_commit(queue, words.split(' ').count() as u64);
    consumer.stop(PATIENCE).unwrap();
    let mut offsets = rig.offsets(queue);
    offsets.sort_unstable();
    offsets
}

fn payload(message: &Message) -> Result<Option<Bytes>, keylane::BoxError> {
    match message.payload() {
        Some(b"error") => Err("unreadable".into()),
        _ => Ok(message.payload_bytes().cloned()),
    }
}

#[test]
fn a_backlog_far_beyond_the_window_is_replaced_during_one_call() {
    for (kind, has_tenants) in KINDS.into_iter().flat_map(|it| [(it, false), (it, true)]) {
        let (rig, latch) = (rig_of(&[q(0)]), Latch::new());
        rig.produce_all(q(0), (0..2_000).map(|n| format!("{}/{}", n % 2, n % 20)));
        let builder = newest(&rig).in_flight_max(200).channel_capacity(16);
        let builder = if has_tenants { builder.tenants(by_prefix()) } else { builder };
        let consumer = kind.start(&rig, builder, until_open(&latch, Step::Wait));
        eventually("the whole backlog", || consumer.metrics().superseded >= 2_000 - 200);
        latch.open();
        rig.wait_for_commit(q(0), 2_000);
        rig.stop(&consumer);
        let (calls, metrics) = (rig.offsets(q(0)).len() as u64, consumer.metrics());
        let counts = (metrics.succeeded, metrics.superseded, metrics.skipped);
        assert_eq!(counts, (calls, 2_000 - calls, 0), "{kind:?}, tenants: {has_tenants}");
    }
}

#[test]
fn other_messages_neither_replace_a_state_nor_are_replaced() {
    for other in ["a=delta", "a=panic", "a=redriven", "a=retried", "a"] {
        let words = format!("a=1 a=2 {other} {other} a=3 a=4");
        assert_eq!(delivered(q(0), &words, |it| it), [1, 2, 3, 5], "{other}");
    }
    assert_eq!(delivered(q(0), "=1 =2 __nokey=3 =4", |it| it), [0, 1, 2, 3]);
    let queue = QueueId::on_broker("it", "broker-a", 0);
    assert_eq!(delivered(queue, &format!("{queue}=1 {queue}=2 a=1 a=2"), |it| it), [0, 1, 3]);
}

#[test]
fn sharing_a_lane_is_not_enough() {
    assert_eq!(delivered(q(0), "a=x b=x b=x =y =y", |it| it.route_by(payload)), [0, 2, 4]);
    let merged = |it: ConsumerBuilder| it.route_by(payload).order_by(1, |_, _| Some(b"all".into()));
    assert_eq!(delivered(q(0), "a=x a=y a=y", merged), [0, 2]);
    let tenants = |it: ConsumerBuilder| it.tenants(Tenants::by(payload));
    assert_eq!(delivered(q(0), "a=x a=y a=y a=error a=error", tenants), [0, 2, 3, 4]);

    let rig = rig_of(&[q(0), q(1)]);
    rig.produce_all(q(0), ["a"; 2]);
    rig.produce_all(q(1), ["a"; 3]);
    let consumer = newest(&rig).start(rig.done()).unwrap();
    rig.wait_for_commit(q(0), 2);
    rig.wait_for_commit(q(1), 3);
    rig.stop(&consumer);
    assert_eq!((rig.offsets(q(0)), rig.offsets(q(1))), (vec![1], vec![2]));
}

#[test]
fn no_state_is_replaced_across_a_barrier() {
    let barrier = |it: ConsumerBuilder| it.barrier(|message| message.key() == Some(b"all"));
    assert_eq!(delivered(q(0), "a=1 a=2 all=1 all=2 a=3 a=4", barrier), [1, 2, 3, 5]);
}

#[test]
fn an_updated_key_keeps_its_place_in_line() {
    let rig = rig_of(&[q(0)]);
    rig.produce_all(q(0), ["hot", "b", "hot", "c", "hot"]);
    let consumer = newest(&rig).shards(1).start(rig.done()).unwrap();
    rig.wait_for_commit(q(0), 5);
    rig.stop(&consumer);
    assert_eq!(rig.offsets(q(0)), [4, 1, 3]);
}

#[test]
fn a_failing_state_stays_with_one_behind_it() {
    for kind in KINDS {
        let (rig, latch) = (rig_of(&[q(0)]), Latch::new());
        rig.produce(q(0), "a");
        let consumer = kind.start(&rig, newest(&rig), until_open(&latch, Step::Fail));
        eventually("a failure", || consumer.metrics().failed > 0);
        rig.produce_all(q(0), ["a"; 50]);
        eventually("the replacements", || consumer.metrics().superseded == 49);
        assert_eq!(rig.script.committed(q(0)), Some(0));
        latch.open();
        rig.wait_for_commit(q(0), 51);
        rig.stop(&consumer);
        let mut offsets = rig.offsets(q(0));
        offsets.dedup();
        assert_eq!(offsets, [0, 50], "{kind:?}");
    }
}

#[test]
fn a_throttled_key_keeps_only_its_newest_state_which_a_restart_delivers() {
    let rig = rig_of(&[q(0)]);
    let builder = newest(&rig).key_rate_limit(Rate::per_second(0.01).burst(1));
    let consumer = builder.start(rig.done()).unwrap();
    rig.commit_round(q(0), "a");
    rig.produce(q(0), "a");
    eventually("the wait for a token", || consumer.metrics().lanes_held == 1);
    rig.produce(q(0), "a");
    rig.wait_for_commit(q(0), 2);
    rig.stop_early(&consumer);

    let next = rig.again();
    next.script.assign(q(0));
    let consumer = newest(&next).start(next.done()).unwrap();
    next.wait_for_commit(q(0), 3);
    next.stop(&consumer);
    assert_eq!((rig.offsets(q(0)), next.offsets(q(0))), (vec![0], vec![2]));
}

#[test]
fn a_stop_counts_the_superseded_states_that_a_list_of_keys_leaves_out() {
    for kind in KINDS {
        let rig = rig_of(&[q(0)]);
        // The metadata limit is too small for runs of offsets, so the commit lists the failing key.
        rig.script.keep_metadata(100);
        for payload in ["delta", "old", "new"].repeat(100) {
            rig.script.produce_with(q(0), |message| message.with_key("a").with_payload(payload));
        }
        let consumer = kind.start(&rig, newest(&rig).failure(no_retry()), |_| Step::Fail);
        eventually("the replacements", || consumer.metrics().superseded == 100);
        let report = rig.stop_early(&consumer);

        let next = rig.again();
        next.script.assign(q(0));
        let consumer = newest(&next).start(next.done()).unwrap();
        next.wait_for_commit(q(0), 300);
        next.stop(&consumer);
        assert_eq!((report.redelivered, consumer.metrics().finished_before), (100, 0), "{kind:?}");
    }
}

#[test]
fn a_backfill_delivers_the_state_that_each_key_had_at_its_end() {
    let (rig, latch) = (rig_of(&[q(0)]), Latch::new());
    rig.produce_all(q(0), ["slow", "a", "a"]);
    let builder = newest(&rig).shards(1).stop_at_end(true);
    let consumer = builder.start(rig.passing(&latch, |_| true)).unwrap();
    latch.wait_for_arrivals(1);
    rig.produce(q(0), "a");
    eventually("the later state", || consumer.metrics().admitted == 4);
    latch.open();
    consumer.wait().unwrap();
    assert_eq!(rig.offsets(q(0))[..2], [0, 2]);
}

#[test]
fn spill_and_orderly_listeners_are_refused_by_name() {
    let rig = Rig::new();
    let spill = newest(&rig).spill("unused", 1).check().unwrap_err();
    let orderly = newest(&rig).start(rig.orderly(|_, _| OrderlyStatus::Success)).unwrap_err();
    for (error, other) in [(spill, "spill"), (orderly, "orderly listener")] {
        let text = error.to_string();
        assert!(
            error.is_config() && text.contains("newest_per_key") && text.contains(other),
            "{text}"
        );
    }
}
