//! The spans of handled messages, as an exporter receives them.

use std::sync::OnceLock;

use keylane::source::{Headers, Message};
use keylane::{OrderlyStatus, Outcome, Traces, listen};
use opentelemetry::trace::{SpanId, SpanKind, Status, TraceContextExt, TraceId, Tracer};
use opentelemetry::{Context, global};
use opentelemetry_sdk::trace::{InMemorySpanExporter, SdkTracerProvider, SpanData};

use crate::support::{Rig, offset, panics, q};

const PARENT: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

/// Returns the process-wide span exporter.
fn exporter() -> &'static InMemorySpanExporter {
    static EXPORTER: OnceLock<InMemorySpanExporter> = OnceLock::new();
    EXPORTER.get_or_init(|| {
        let exporter = InMemorySpanExporter::default();
        let provider = SdkTracerProvider::builder().with_simple_exporter(exporter.clone());
        global::set_tracer_provider(provider.build());
        exporter
    })
}

/// The spans of one group, in the order in which they ended.
fn spans(group: &str) -> Vec<SpanData> {
    let all = exporter().get_finished_spans().unwrap();
    let is_its = |span: &SpanData| {
        attribute(span, "messaging.consumer.group.name").as_deref() == Some(group)
    };
    all.into_iter().filter(is_its).collect()
}

fn attribute(span: &SpanData, name: &str) -> Option<String> {
    let found = span.attributes.iter().find(|attribute| attribute.key.as_str() == name);
    found.map(|attribute| attribute.value.to_string())
}

/// Produces messages from offset 0. The first has a producer's trace context.
fn produce(rig: &Rig, messages: u64) {
    let make = |n| {
        let message = Message::new(q(0), offset(n)).with_key("K").with_payload("payload");
        let headers = [("traceparent", Some(PARENT))];
        if n == 0 { message.with_headers(Headers::from_iter(headers)) } else { message }
    };
    rig.recorder.produced_range(q(0), offset(0), crate::support::position(messages));
    rig.script.append(q(0), (0..messages).map(make));
}

#[test]
fn each_message_has_a_span_that_is_linked_to_its_producer() {
    exporter();
    let rig = Rig::with_queues(1);
    produce(&rig, 2);
    let listener = listen::each(|message, context| {
        global::tracer("listener").in_span("inside", |_| {});
        match (message.offset().get(), context.attempt()) {
            (1, 1) => Err("no such account".into()),
            (1, 2) => panics("the listener's own"),
            _ => Ok(Outcome::Done),
        }
    });
    let listener = listener.traced(Traces::new("kafka", "each").show_keys());
    let consumer = rig.builder().start(listener).unwrap();
    rig.wait_for_commit(q(0), 2);
    consumer.stop(crate::support::SECOND).unwrap();

    let spans = spans("each");
    assert_eq!(spans.len(), 4, "{spans:#?}");
    let first = &spans[0];
    assert_eq!((first.name.as_ref(), &first.span_kind), ("process it", &SpanKind::Consumer));
    assert_eq!(first.parent_span_id, SpanId::INVALID);
    let link = &first.links.links[0].span_context;
    assert_eq!(link.trace_id(), TraceId::from_hex("0af7651916cd43dd8448eb211c80319c").unwrap());
    assert_eq!(link.span_id(), SpanId::from_hex("b7ad6b7169203331").unwrap());
    assert!(link.is_remote() && link.is_sampled());
    assert!(spans[1].links.links.is_empty());
    for (name, expected) in [
        ("messaging.system", "kafka"),
        ("messaging.operation.name", "process"),
        ("messaging.operation.type", "process"),
        ("messaging.destination.name", "it"),
        ("messaging.destination.partition.id", "0"),
        ("messaging.kafka.message.key", "K"),
        ("messaging.kafka.offset", "0"),
        ("keylane.attempt", "1"),
        ("keylane.outcome", "done"),
    ] {
        assert_eq!(attribute(first, name).as_deref(), Some(expected), "{name}");
    }
    let failed = &spans[1];
    assert_eq!(failed.status, Status::error("no such account"));
    assert_eq!(failed.events.events[0].name, "exception");
    assert!(matches!(spans[2].status, Status::Error { .. }), "the panic");
    assert_eq!(
        (&spans[3].status, attribute(&spans[3], "keylane.attempt").as_deref()),
        (&Status::Unset, Some("3"))
    );
    let all = exporter().get_finished_spans().unwrap();
    let inside = all.iter().find(|span| span.parent_span_id == first.span_context.span_id());
    assert_eq!(inside.unwrap().name, "inside");
}

#[test]
fn a_batch_has_a_span_with_a_link_for_each_message_that_has_one() {
    exporter();
    let rig = Rig::with_queues(1);
    produce(&rig, 3);
    let listener = listen::batches(|_| Ok(keylane::BatchOutcome::Done));
    let consumer =
        rig.builder().start(listener.traced(Traces::new("rocketmq", "batches"))).unwrap();
    rig.wait_for_commit(q(0), 3);
    consumer.stop(crate::support::SECOND).unwrap();
    let spans = spans("batches");
    let counts = spans.iter().filter_map(|span| attribute(span, "messaging.batch.message_count"));
    assert_eq!(counts.map(|count| count.parse::<u64>().unwrap()).sum::<u64>(), 3);
    assert_eq!(spans.iter().map(|span| span.links.links.len()).sum::<usize>(), 1);
    assert_eq!(attribute(&spans[0], "messaging.rocketmq.message.keys"), None);
}

#[test]
fn an_orderly_call_has_a_span_that_says_what_it_answered() {
    exporter();
    let rig = Rig::with_queues(1);
    produce(&rig, 1);
    let listener = listen::orderly(|_, context| match context.attempt() {
        1 => OrderlyStatus::SuspendCurrentQueueAMoment,
        _ => OrderlyStatus::Success,
    });
    let listener = listener.suspend_current_queue_time(crate::support::MS);
    let consumer =
        rig.builder().start(listener.traced(Traces::new("rocketmq", "orderly"))).unwrap();
    rig.wait_for_commit(q(0), 1);
    consumer.stop(crate::support::SECOND).unwrap();
    let spans = spans("orderly");
    assert_eq!(spans[0].status, Status::error("suspended"));
    assert_eq!(attribute(&spans[1], "keylane.outcome").as_deref(), Some("success"));
}

#[cfg(feature = "tokio")]
#[test]
fn a_future_runs_inside_its_span() {
    exporter();
    let rig = Rig::with_queues(1);
    produce(&rig, 1);
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).build().unwrap();
    let seen = crate::support::Log::default();
    let noted = seen.clone();
    let listener = listen::async_each_on(runtime.handle().clone(), move |_, _| {
        let noted = noted.clone();
        async move {
            tokio::task::yield_now().await;
            noted.push(Context::current().span().span_context().span_id());
            Ok(Outcome::Done)
        }
    });
    let consumer = rig.builder().start(listener.traced(Traces::new("kafka", "futures"))).unwrap();
    rig.wait_for_commit(q(0), 1);
    consumer.stop(crate::support::SECOND).unwrap();
    let spans = spans("futures");
    assert_eq!(seen.all(), [spans[0].span_context.span_id()]);
    assert_eq!(attribute(&spans[0], "keylane.outcome").as_deref(), Some("done"));
}

#[test]
fn the_producer_can_be_the_parent_of_a_message_but_not_of_a_batch() {
    exporter();
    for (group, expected) in
        [("parent-each", SpanId::from(0xb7ad_6b71_6920_3331)), ("parent-batches", SpanId::INVALID)]
    {
        let rig = Rig::with_queues(1);
        produce(&rig, 2);
        let traces = Traces::new("kafka", group).producer_as_parent();
        let builder = rig.builder().batch_max(1);
        let consumer = match group {
            "parent-each" => builder.start(listen::each(|_, _| Ok(Outcome::Done)).traced(traces)),
            _ => builder.start(listen::batches(|_| Ok(keylane::BatchOutcome::Done)).traced(traces)),
        };
        rig.wait_for_commit(q(0), 2);
        consumer.unwrap().stop(crate::support::SECOND).unwrap();
        let found = spans(group).into_iter().map(|span| (span.parent_span_id, span.links.len()));
        assert_eq!(Vec::from_iter(found), [(expected, 1), (SpanId::INVALID, 0)], "{group}");
    }
}

struct Instance;

impl keylane::Listener for Instance {
    fn on_message(&mut self, _: &Message, _: &mut keylane::Context<'_>) -> keylane::Handled {
        Ok(Outcome::Done)
    }
}

impl keylane::BatchListener for Instance {
    fn on_batch(&mut self, _: &keylane::Batch<'_>) -> keylane::BatchHandled {
        Ok(keylane::BatchOutcome::Done)
    }
}

impl keylane::OrderlyListener for Instance {
    fn consume(&mut self, _: &[Message], _: &mut keylane::OrderlyContext) -> OrderlyStatus {
        OrderlyStatus::Success
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn handlers_and_instances_of_every_kind_have_spans() {
    exporter();
    macro_rules! has_span {
        ($($listener:expr,)*) => {$(
            let (rig, group) = (Rig::with_queues(1), stringify!($listener));
            produce(&rig, 1);
            let consumer = rig.builder().start($listener.traced(Traces::new("kafka", group)));
            rig.wait_for_commit(q(0), 1);
            drop(consumer.unwrap());
            assert_eq!(spans(group).len(), 1, "{group}");
        )*};
    }
    has_span!(
        listen::handler(|_| Outcome::Done),
        listen::async_handler((), async |_, ()| Outcome::Done),
        listen::stateful(|_| Ok(()), |_, ()| Outcome::Done),
        listen::try_orderly(|_, _| Ok(OrderlyStatus::Success)),
        listen::per_shard::<dyn keylane::OrderlyListener, _>(|_| Instance),
        listen::per_shard::<dyn keylane::Listener, _>(|_| Ok(Instance)),
        listen::per_shard::<dyn keylane::BatchListener, _>(|_| Ok(Instance)),
        listen::per_shard::<dyn keylane::OrderlyListener, _>(|_| Ok(Instance)),
    );
}

#[test]
fn a_span_omits_the_value_that_an_error_quotes() {
    exporter();
    let rig = Rig::with_queues(1);
    produce(&rig, 1);
    let listener = listen::each(|_, context| match context.attempt() {
        1 => Err(serde_json::from_str::<i64>(r#""4111""#).unwrap_err().into()),
        _ => Ok(Outcome::Done),
    });
    let consumer = rig.builder().start(listener.traced(Traces::new("kafka", "quotes"))).unwrap();
    rig.wait_for_commit(q(0), 1);
    consumer.stop(crate::support::PATIENCE).unwrap();
    let expected = Status::error("invalid type, expected i64 at line 1 column 6");
    assert_eq!(spans("quotes")[0].status, expected);
}
