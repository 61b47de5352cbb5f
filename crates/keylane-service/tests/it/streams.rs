//! Change streams, outputs, and rejections in the form of errors.

use std::sync::Arc;

use anyhow::Context;
use keylane::QueueId;
use keylane::source::SourceError;
use keylane_service::{BatchCall, BoxError, Bytes, Call, Launch, Service};
use keylane_testkit::outputs::MemoryOutputs;
use keylane_testkit::wait::until;

use crate::fixture::{Member, RUNTIME, Topic, queue, settings};

#[path = "../../examples/debezium.rs"]
#[expect(dead_code, reason = "its main function")]
mod debezium;
#[path = "../../examples/invoices.rs"]
#[expect(dead_code, reason = "its main function")]
mod invoices;

#[test]
fn the_debezium_example_gives_each_table_its_type_and_orders_a_truncate() {
    let topic = Topic::new();
    let [customers, orders] =
        ["customers", "orders"].map(|it| QueueId::new(&format!("shop.public.{it}"), 0));
    let send = |queue, id: Option<u32>, payload: Option<&'static str>| {
        topic.script.produce_with(queue, |message| {
            let message =
                id.iter().fold(message, |it, id| it.with_key(format!(r#"{{"id":{id}}}"#)));
            payload.into_iter().fold(message, keylane::Message::with_payload)
        });
    };
    send(customers, Some(7), Some(r#"{"op": "c", "after": {"email": "a@example.com"}}"#));
    send(customers, Some(7), Some(r#"{"op": "u", "after": {"email": "b@example.com"}}"#));
    send(customers, Some(8), Some(r#"{"op": "c", "after": {"email": "c@example.com"}}"#));
    send(customers, Some(8), Some(r#"{"op": "d", "after": null}"#));
    send(customers, Some(8), None);
    (0..300)
        .for_each(|id| send(orders, Some(id), Some(r#"{"op": "r", "after": {"status": "old"}}"#)));
    send(orders, None, Some(r#"{"op": "t"}"#));
    send(orders, Some(7), Some(r#"{"op": "c", "after": {"status": "new"}}"#));
    [customers, orders].into_iter().for_each(|queue| topic.script.assign(queue));

    let replica = Arc::<debezium::Replica>::default();
    let member = Member::start(debezium::launch(topic.service(&[]), Arc::clone(&replica)));
    until("all events", || {
        let metrics = member.metrics();
        metrics.succeeded + metrics.skipped == 307
    });
    assert_eq!(
        *replica.customers.lock(),
        [(7, debezium::Customer { email: "b@example.com".into() })].into()
    );
    assert_eq!(*replica.orders.lock(), [(7, debezium::Order { status: "new".into() })].into());
    member.stop();
}

#[test]
fn a_barrier_waits_for_a_failing_key_before_it() {
    let in_code: fn(&Topic) -> Service =
        |topic| topic.service(&[]).barrier(|it| it.key() == Some(b"all"));
    let in_settings =
        |topic: &Topic| topic.service(&[("barrier.field", "/a,/op"), ("barrier.values", "t")]);
    for service in [in_code, in_settings] {
        let (topic, seen) = (Topic::new(), crate::fixture::Seen::default());
        for (key, op) in [("a", "c"), ("all", "t"), ("b", "c")] {
            topic.send(key, &format!(r#"{{"op": "{op}"}}"#));
        }
        let member = Member::start(service(&topic).run(Arc::clone(&seen), async |_, call| {
            anyhow::ensure!(call.key() != Some(b"a") || call.attempt() > 1, "not yet");
            call.lock().push(call.message().offset().get());
            Ok(())
        }));
        until("all messages", || seen.lock().len() == 3);
        assert_eq!(*seen.lock(), [0, 1, 2]);
        member.stop();
    }
}

fn orders() -> Topic {
    let topic = Topic::new();
    (1..=3).for_each(|cents| topic.send("", &format!(r#"{{"account": "ann", "cents": {cents}}}"#)));
    topic
}

#[test]
fn the_invoices_example_stores_each_output_once_and_has_at_most_20_lines_of_glue() {
    let (topic, outputs) = (orders(), MemoryOutputs::new());
    topic.script.fail_commits(1, &SourceError::retryable("the coordinator is moving"));
    let service = Service::new(settings(&[("commit_interval", "5ms")]));
    let member = Member::start(invoices::launch(service.source(outputs.on(topic.script.source()))));
    topic.await_commit(3);
    member.stop();
    let payloads: Vec<_> =
        outputs.outputs().iter().map(|it| it.payload().unwrap().to_vec()).collect();
    assert_eq!(
        payloads,
        [1, 2, 3].map(|due| format!(r#"{{"account":"ann","due":{due}}}"#).into_bytes())
    );

    let code = include_str!("../../examples/invoices.rs");
    let is_glue =
        |item: &&str| !item.contains("struct Order") && !item.starts_with("async fn invoice");
    let lines = code.split("\n\n").filter(is_glue).flat_map(str::lines);
    let glue = lines.filter(|line| !line.starts_with("//")).count();
    assert!(glue <= 20, "{glue}");
}

#[test]
fn outputs_for_a_source_without_them_stop_the_service() {
    let topic = orders();
    let member = Member::start(invoices::launch(topic.service(&[])));
    until("the stop", || !member.0.consumer().health().live);
    let error = RUNTIME.block_on(member.0.stop()).unwrap_err().to_string();
    assert!(error.contains("source stores none"), "{error}");
    assert_eq!((topic.script.committed(queue(0)).unwrap_or(0), topic.dead_offsets()), (0, vec![]));
}

fn with_box(payload: &Bytes, call: &Call<()>) -> Result<(), BoxError> {
    str::from_utf8(payload)?.parse::<u8>().map_err(|_| call.rejected("not a number"))?;
    Ok(())
}

fn with_anyhow(payload: &Bytes, call: &Call<()>) -> anyhow::Result<()> {
    if payload == "x" {
        return Err(call.rejected("not a number").into());
    }
    Ok(())
}

fn as_context(payload: &Bytes, call: &Call<()>) -> anyhow::Result<()> {
    str::from_utf8(payload)?.parse::<u8>().with_context(|| call.rejected("not a number"))?;
    Ok(())
}

fn in_batch(payloads: Vec<Bytes>, batch: BatchCall<()>) -> Result<(), BoxError> {
    payloads.iter().zip(batch.calls()).try_for_each(|(payload, call)| with_box(payload, call))
}

#[test]
fn a_rejection_passes_through_the_question_mark() {
    let kinds: [fn(Service) -> Launch; 5] = [
        |service| service.run_blocking((), |payload, call| as_context(&payload, &call)),
        |service| service.run((), async |payload, call| with_box(&payload, &call)),
        |service| service.run_blocking((), |payload, call| with_anyhow(&payload, &call)),
        |service| service.run((), async |it, call| with_anyhow(&it, &call).context("charge")),
        |service| service.run_blocking_batches((), in_batch),
    ];
    for kind in kinds {
        let topic = Topic::new();
        ["1", "x", "3"].into_iter().for_each(|payload| topic.send("a", payload));
        let member = Member::start(kind(topic.service(&[("commit_interval", "5ms")])));
        topic.await_commit(3);
        assert_eq!(topic.dead_offsets(), [1]);
        assert!(topic.letters.letters()[0].reason.to_string().contains("not a number"));
        member.stop();
    }
}
