//! An output that the broker never accepts fails its own message, and blocks only that key.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use keylane::{Consumer, Event, Exhausted, FailurePolicy, Outcome, listen};
use keylane_harness::workload::Prng;
use keylane_kafka::Record;
use keylane_source::{Message, Output};
use rdkafka::admin::{AdminOptions, AlterConfig, ResourceSpecifier};

use super::{Filler, Flow, Guarantee, KEYS, PARTITIONS, STOP, copy, until};
use crate::observed::{events, wait_for};
use crate::real_broker::block_on;

const BLOCKED: &[u8] = b"key-7";
const MESSAGES_PER_KEY: u64 = 20;
/// It is also below the size of a batch of ordinary outputs.
const SMALL_LIMIT: (&str, &str) = ("max.message.bytes", "70000");

with_each_guarantee!(
    an_output_above_its_topics_limit_blocks_only_its_key_until_the_limit_is_raised,
    an_output_without_a_key_for_a_compacted_topic_blocks_only_its_message,
    an_output_from_the_far_future_blocks_only_its_message,
    outputs_that_are_too_old_fail_no_newer_one,
    an_output_for_a_missing_topic_blocks_only_its_key,
    batches_above_the_topics_limit_fail_no_message,
    an_incompressible_output_fails_no_larger_text,
);

impl Flow {
    /// Copies a backlog, except that `flawed` makes the outputs of one key. That key's message must
    /// fail with `reason`, while all other outputs are stored. After `repair`, so must the rest be.
    fn blocks_one_key(
        &self,
        flawed: impl Fn(&Message) -> Outcome + Send + Sync + 'static,
        reason: &str,
        repair: impl FnOnce(),
    ) {
        let mut filler = Filler::new(&self.stage, PARTITIONS, KEYS);
        for _ in 0..KEYS * MESSAGES_PER_KEY {
            filler.send();
        }
        filler.flush();
        let topic = self.outputs.topic.clone();
        let listener = listen::each(move |message: &Message, _| match message.key() {
            Some(BLOCKED) => Ok(flawed(message)),
            _ => Ok(copy(message, &topic)),
        });
        let source = self.patient_source().set("allow.auto.create.topics", "false");
        let backoff = Duration::from_millis(200);
        let (observer, events) = events();
        let consumer = Consumer::builder(source.build().unwrap())
            .shards(4)
            .failure(FailurePolicy::default().backoff(backoff, backoff))
            .observer(observer)
            .start(listener)
            .unwrap();
        let has_reason = |event: &Event| {
            matches!(event, Event::Failed { .. }) && event.to_string().contains(reason)
        };
        wait_for("the message fails", || events.lock().iter().any(has_reason));
        until("the other keys' outputs are stored", || {
            let stored = self.read(&self.outputs.topic);
            assert!(stored.iter().all(|(key, _)| key.as_bytes() != BLOCKED));
            let count = HashSet::<_>::from_iter(&stored).len() as u64;
            let seen = || format!("{count} outputs; {:?}", consumer.blocked_keys(None, 9));
            (count == (KEYS - 1) * MESSAGES_PER_KEY).then_some(()).ok_or_else(seen)
        });
        repair();
        self.verdict(filler.sent);
        consumer.stop(STOP).unwrap();
    }

    /// Like [`blocks_one_key`](Self::blocks_one_key), where the repair is in the listener.
    fn blocks_one_key_until_it_copies(&self, flawed: Output, reason: &str) {
        let is_repaired = Arc::new(AtomicBool::new(false));
        let copies = Arc::clone(&is_repaired);
        let topic = self.outputs.topic.clone();
        let outcome = move |message: &Message| match copies.load(Ordering::Relaxed) {
            true => copy(message, &topic),
            false => Outcome::DoneWith(vec![flawed.clone()]),
        };
        self.blocks_one_key(outcome, reason, || is_repaired.store(true, Ordering::Relaxed));
    }
}

fn an_output_above_its_topics_limit_blocks_only_its_key_until_the_limit_is_raised(
    guarantee: Guarantee,
) {
    let flow = Flow::with_output_settings("topic-limit", guarantee, &[SMALL_LIMIT]);
    let topic = flow.outputs.topic.clone();
    // Each of these outputs has another size. Leading zeros leave its number unchanged.
    let padded = move |message: &Message| {
        let zeros = vec![b'0'; 80_000 - usize::try_from(message.offset().get()).unwrap()];
        let payload = [&zeros, message.payload().unwrap()].concat();
        Outcome::DoneWith(vec![Output::to(&topic).with_key(BLOCKED).with_payload(payload)])
    };
    flow.blocks_one_key(padded, "too large for the max.message.bytes", || {
        let raised = AlterConfig::new(ResourceSpecifier::Topic(&flow.outputs.topic));
        let raised = raised.set(SMALL_LIMIT.0, "1000000");
        let altered = block_on(flow.outputs.admin.alter_configs([&raised], &AdminOptions::new()));
        altered.unwrap().remove(0).unwrap();
    });
}

fn an_output_without_a_key_for_a_compacted_topic_blocks_only_its_message(guarantee: Guarantee) {
    let settings = [("cleanup.policy", "compact")];
    let flow = Flow::with_output_settings("compacted", guarantee, &settings);
    flow.blocks_one_key_until_it_copies(Output::to(&flow.outputs.topic), "needs a key");
}

/// A broker's default allows an hour.
fn an_output_from_the_far_future_blocks_only_its_message(guarantee: Guarantee) {
    let flow = Flow::new("future", guarantee);
    let in_2100 = Output::to(&flow.outputs.topic).with_timestamp_ms(4_102_444_800_000);
    flow.blocks_one_key_until_it_copies(in_2100.with_key(BLOCKED), "too far in the future");
}

fn an_output_for_a_missing_topic_blocks_only_its_key(guarantee: Guarantee) {
    let flow = Flow::new("missing", guarantee);
    let missing = Output::to(format!("{}-missing", flow.outputs.topic));
    flow.blocks_one_key_until_it_copies(missing, "Unknown topic");
}

/// The opposite case: no output is to blame, so none may fail.
fn batches_above_the_topics_limit_fail_no_message(guarantee: Guarantee) {
    let settings = [("max.message.bytes", "20000")];
    let flow = Flow::with_output_settings("batch-limit", guarantee, &settings);
    let mut filler = Filler::new(&flow.stage, PARTITIONS, KEYS);
    for _ in 0..KEYS * MESSAGES_PER_KEY {
        filler.send();
    }
    filler.flush();
    let source = flow.patient_source().set("linger.ms", "500");
    let topic = flow.outputs.topic.clone();
    let listener = listen::each(move |message: &Message, _| Ok(copy(message, &topic)));
    let consumer = Consumer::builder(source.build().unwrap()).shards(4).start(listener).unwrap();
    flow.verdict(filler.sent);
    assert_eq!(consumer.metrics().succeeded, filler.sent, "a message was redelivered");
    consumer.stop(STOP).unwrap();
}

/// A topic's limit applies after compression. The last text has the key of the refused output.
fn an_incompressible_output_fails_no_larger_text(guarantee: Guarantee) {
    let flow = Flow::with_output_settings("lz4", guarantee, &[SMALL_LIMIT]);
    let producer = flow.stage.broker.producer();
    for key in (0..16).chain([0]) {
        producer.send(Record::to(&flow.stage.broker.topic).partition(0).key(&[key])).unwrap();
    }
    let mut random = Prng::new(1);
    let noise: Vec<_> = (0..10_000).flat_map(|_| random.next_u64().to_le_bytes()).collect();
    let topic = flow.outputs.topic.clone();
    let listener = listen::handler(move |message: &Message| {
        let payload = match message.offset().get() {
            0 => noise.clone(),
            _ => b"text ".repeat(40_000),
        };
        Outcome::DoneWith(vec![Output::copy_of(&topic, message).with_payload(payload)])
    });
    let source = flow.patient_source().set("compression.type", "lz4").build().unwrap();
    let policy = FailurePolicy::default().attempts_max(1).then(Exhausted::Skip);
    let consumer = Consumer::builder(source).failure(policy).start(listener).unwrap();
    flow.stage.until_committed(PARTITIONS);
    assert_eq!(consumer.metrics().skipped, 1);
    consumer.stop(STOP).unwrap();
    let stored = flow.messages(&flow.outputs.topic);
    assert!(stored.iter().all(|output| output.payload().unwrap().starts_with(b"text")));
    assert_eq!(stored.iter().map(Message::key).collect::<HashSet<_>>().len(), 16);
}

/// Old outputs with ascending timestamps share a batch with fresh ones. None has a key.
fn outputs_that_are_too_old_fail_no_newer_one(guarantee: Guarantee) {
    let settings = [("message.timestamp.before.max.ms", "3600000")];
    let flow = Flow::with_output_settings("past", guarantee, &settings);
    flow.stage.broker.fill(0, 0..200);
    let topic = flow.outputs.topic.clone();
    let listener = listen::handler(move |message: &Message| {
        let copy = Output::copy_of(&topic, message);
        Outcome::DoneWith(vec![match message.offset().get() {
            old @ 150..160 => copy.with_timestamp_ms(old.cast_signed()),
            _ => copy,
        }])
    });
    let policy = FailurePolicy::default().attempts_max(1).then(Exhausted::Skip);
    let builder = Consumer::builder(flow.patient_source().build().unwrap()).failure(policy);
    // Ten failures in a row would look like an outage.
    let consumer = builder.circuit_breaker(None).dead_letter_budget(None).start(listener).unwrap();
    flow.stage.until_committed(PARTITIONS);
    assert_eq!(consumer.metrics().skipped, 10);
    consumer.stop(STOP).unwrap();
    let stored = flow.messages(&flow.outputs.topic);
    assert_eq!(stored.iter().map(Message::payload).collect::<HashSet<_>>().len(), 190);
}
