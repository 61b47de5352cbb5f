//! Listeners per key: what a call gets, interruptions, failures and outputs.

use std::sync::Arc;

use keylane::source::Output;
use keylane::{Batch, CancelReason, Consumer, ConsumerBuilder, Message, Mode, Outcome, listen};
use keylane::{Exhausted, FailurePolicy, Handled, Rate};
use keylane_testkit::outputs::MemoryOutputs;
use keylane_testkit::script::Script;
use parking_lot::Mutex;

use crate::support::*;

/// A queue, and the offsets of each call so far.
#[derive(Clone)]
struct Chat {
    script: Script,
    calls: Arc<Mutex<Vec<Vec<u64>>>>,
}

impl Chat {
    fn with(keys: &[&'static str]) -> Self {
        let chat = Self { script: Script::new(), calls: Arc::default() };
        chat.script.assign(q(0));
        for key in keys {
            chat.send(key);
        }
        chat
    }

    fn send(&self, key: &'static str) {
        self.script.produce(q(0), key, "");
    }

    /// Returns a builder without tenants, and one with them.
    fn builder(&self, has_tenants: bool) -> ConsumerBuilder {
        let builder = Consumer::builder(self.script.source()).commit_interval(5 * MS);
        if has_tenants { builder.tenants(by_prefix()) } else { builder }
    }

    fn record(&self, messages: &[Message]) {
        self.calls.lock().push(messages.iter().map(|message| message.offset().get()).collect());
    }

    fn listener(
        &self,
        handle: impl Fn(&Batch<'_>) -> Handled + Send + Sync + 'static,
    ) -> listen::Blocking {
        let chat = self.clone();
        listen::per_key(move |messages| {
            chat.record(messages);
            handle(messages)
        })
    }

    fn await_calls(&self, calls: usize) {
        eventually("the next call", || self.calls.lock().len() == calls);
    }

    fn finish(&self, consumer: &Consumer, messages: u64) -> Vec<Vec<u64>> {
        eventually("the commit", || self.script.committed(q(0)) == Some(messages));
        consumer.stop(PATIENCE).unwrap();
        self.calls.lock().clone()
    }
}

#[test]
fn a_call_gets_the_waiting_messages_of_one_key_up_to_batch_max() {
    for has_tenants in [false, true] {
        let chat = Chat::with(&["t/a", "t/b", "t/a", "t/b", "t/a", "t/a"]);
        let builder = chat.builder(has_tenants).shards(1).batch_max(3);
        let consumer = builder.start(chat.listener(|_| Ok(Outcome::Done))).unwrap();
        let mut calls = chat.finish(&consumer, 6);
        calls.sort();
        assert_eq!(calls, [&[0, 2, 4][..], &[1, 3], &[5]], "tenants: {has_tenants}");
    }
}

#[test]
fn a_low_rate_limit_does_not_divide_a_keys_messages() {
    let chat = Chat::with(&["a"; 3]);
    let builder = chat.builder(false).rate_limit(Rate::per_second(10));
    let consumer = builder.start(chat.listener(|_| Ok(Outcome::Done))).unwrap();
    assert_eq!(chat.finish(&consumer, 3), [[0, 1, 2]]);
}

#[test]
fn messages_without_a_key_share_no_call() {
    let chat = Chat::with(&[]);
    for _ in 0..3 {
        chat.script.produce_with(q(0), |message| message);
    }
    let consumer = chat.builder(false).start(chat.listener(|_| Ok(Outcome::Done))).unwrap();
    assert_eq!(chat.finish(&consumer, 3), [[0], [1], [2]]);
}

#[test]
fn a_newer_message_drops_a_future_at_most_so_many_times_in_a_row() {
    for has_tenants in [false, true] {
        let chat = Chat::with(&["t/a"]);
        let (open, is_open) = tokio::sync::watch::channel(false);
        let recorder = chat.clone();
        let _entered = runtime().enter();
        let listener = listen::async_per_key(move |messages| {
            recorder.record(&messages);
            let mut is_open = is_open.clone();
            async move {
                is_open.wait_for(|is_open| *is_open).await?;
                Ok(Outcome::Done)
            }
        });
        let consumer = chat.builder(has_tenants).restart_on_newer(2).start(listener).unwrap();
        for calls in 1..=3 {
            chat.await_calls(calls);
            chat.send("t/a");
        }
        eventually("the last message", || consumer.metrics().admitted == 4);
        open.send(true).unwrap();
        assert_eq!(chat.finish(&consumer, 4), [&[0][..], &[0, 1], &[0, 1, 2], &[3]]);
        assert_eq!(consumer.metrics().failed, 0);
    }
}

#[test]
fn an_interrupted_blocking_call_costs_no_attempt_and_its_success_counts() {
    for (succeeds, expected) in [(false, [vec![0], vec![0, 1]]), (true, [vec![0], vec![1]])] {
        let chat = Chat::with(&["a"]);
        let listener = chat.listener(move |messages| {
            assert_eq!(messages.attempt(0), 1);
            if messages.len() > 1 || messages[0].offset().get() > 0 {
                return Ok(Outcome::Done);
            }
            eventually("the interruption", || messages.is_cancelled());
            assert_eq!(messages.cancel_reason(), Some(CancelReason::NewerMessage));
            if succeeds { Ok(Outcome::Done) } else { Err("it was interrupted".into()) }
        });
        let consumer = chat.builder(false).restart_on_newer(1).start(listener).unwrap();
        chat.await_calls(1);
        chat.send("a");
        assert_eq!(chat.finish(&consumer, 2), expected);
        assert_eq!(consumer.metrics().failed, 0);
    }
}

#[test]
fn splitting_finds_a_bad_message_and_each_successful_call_stores_one_output() {
    let chat = Chat::with(&["a"; 8]);
    let outputs = MemoryOutputs::new();
    let listener = chat.listener(|messages| {
        let offsets: Vec<_> = messages.iter().map(|message| message.offset().to_string()).collect();
        if offsets.contains(&"5".to_owned()) {
            return Err("the message is bad".into());
        }
        Ok(Outcome::DoneWith(vec![Output::to("replies").with_payload(offsets.concat())]))
    });
    let policy = FailurePolicy::default().backoff(MS, MS).attempts_max(2).then(Exhausted::Skip);
    let builder = Consumer::builder(outputs.at_least_once_on(chat.script.source()));
    let builder = builder.commit_interval(5 * MS).failure(policy).circuit_breaker(None);
    let consumer = builder.start(listener).unwrap();
    let calls = chat.finish(&consumer, 8);
    let stored = outputs.outputs();
    let replies: Vec<_> = stored.iter().flat_map(Output::payload).collect();
    assert_eq!(replies.concat(), b"0123467");
    assert_eq!(replies.len(), calls.iter().filter(|call| !call.contains(&5)).count());
}

#[test]
fn options_that_contradict_calls_per_key_are_refused_by_name() {
    let chat = Chat::with(&[]);
    let exactly_once = Consumer::builder(MemoryOutputs::new().on(chat.script.source()));
    for (builder, option) in [
        (Consumer::in_mode(Mode::QueueLocked, chat.script.source()), "mode"),
        (chat.builder(false).batch_distinct_keys(true), "batch_distinct_keys"),
        (chat.builder(false).linger(MS), "linger"),
        (exactly_once, "exactly_once"),
    ] {
        let error = builder.start(chat.listener(|_| Ok(Outcome::Done))).unwrap_err();
        assert!(error.is_config() && error.to_string().contains(option), "{error}");
    }
    let each = listen::each(|_, _| Ok(Outcome::Done));
    let error = chat.builder(false).restart_on_newer(1).start(each).unwrap_err();
    assert!(error.to_string().contains("a listener per key"), "{error}");
}
