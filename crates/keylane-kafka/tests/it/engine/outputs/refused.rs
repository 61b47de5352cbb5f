//! An output that the broker never accepts fails its own message, and blocks only that key.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use keylane::{Consumer, Event, FailurePolicy, Outcome, listen};
use keylane_source::{Message, Output};
use rdkafka::admin::{AdminOptions, AlterConfig, ResourceSpecifier};

use super::{Filler, Flow, KEYS, PARTITIONS, STOP, copy, until};
use crate::observed::{events, wait_for};
use crate::real_broker::block_on;

const BLOCKED: &[u8] = b"key-7";
const MESSAGES_PER_KEY: u64 = 20;
/// It is also below the size of a batch of ordinary outputs.
const SMALL_LIMIT: (&str, &str) = ("max.message.bytes", "70000");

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
        let consumer = Consumer::builder(source.enable_outputs().build().unwrap())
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
            let is_complete = stored.len() as u64 == (KEYS - 1) * MESSAGES_PER_KEY;
            is_complete.then_some(()).ok_or_else(|| format!("{} outputs", stored.len()))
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

#[test]
fn an_output_above_its_topics_limit_blocks_only_its_key_until_the_limit_is_raised() {
    let Some(flow) = Flow::with_output_settings("topic-limit", &[SMALL_LIMIT]) else { return };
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

#[test]
fn an_output_without_a_key_for_a_compacted_topic_blocks_only_its_message() {
    let settings = [("cleanup.policy", "compact")];
    let Some(flow) = Flow::with_output_settings("compacted", &settings) else { return };
    flow.blocks_one_key_until_it_copies(Output::to(&flow.outputs.topic), "needs a key");
}

#[test]
fn an_output_for_a_missing_topic_blocks_only_its_key() {
    let Some(flow) = Flow::new("missing") else { return };
    let missing = Output::to(format!("{}-missing", flow.outputs.topic));
    flow.blocks_one_key_until_it_copies(missing, "Unknown topic");
}

/// The opposite case: no output is to blame, so none may fail.
#[test]
fn batches_above_the_topics_limit_fail_no_message() {
    let settings = [("max.message.bytes", "20000")];
    let Some(flow) = Flow::with_output_settings("batch-limit", &settings) else { return };
    let mut filler = Filler::new(&flow.stage, PARTITIONS, KEYS);
    for _ in 0..KEYS * MESSAGES_PER_KEY {
        filler.send();
    }
    filler.flush();
    let source = flow.patient_source().set("linger.ms", "500").enable_outputs();
    let topic = flow.outputs.topic.clone();
    let listener = listen::each(move |message: &Message, _| Ok(copy(message, &topic)));
    let consumer = Consumer::builder(source.build().unwrap()).shards(4).start(listener).unwrap();
    flow.verdict(filler.sent);
    assert_eq!(consumer.metrics().succeeded, filler.sent, "a message was redelivered");
    consumer.stop(STOP).unwrap();
}
