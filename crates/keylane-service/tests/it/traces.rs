//! A handler's `tracing` spans, as an OpenTelemetry exporter gets them.

use std::process::Command;

use keylane::{Headers, Traces};
use keylane_service::{BatchOutcome, Launch, Outcome, Service};
use keylane_testkit::wait::until;
use opentelemetry::trace::{SpanId, TracerProvider};
use opentelemetry_sdk::trace::{InMemorySpanExporter, SdkTracerProvider, SpanData};
use tracing_subscriber::layer::SubscriberExt;

use crate::fixture::{Member, Topic, queue};

const PARENT: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
const IS_CHILD: &str = "KEYLANE_TEST_TRACES";

type Run = fn(Service) -> Launch;

fn query<O>(outcome: O) -> O {
    tracing::info_span!("query").in_scope(|| outcome)
}

async fn query_later<O>(outcome: O) -> O {
    tokio::task::yield_now().await;
    query(outcome)
}

/// Handles one message, and returns the handler's span followed by its ancestors.
fn ancestry(exporter: &InMemorySpanExporter, run: Run, traces: Traces) -> Vec<SpanData> {
    exporter.reset();
    let (topic, headers) = (Topic::new(), Headers::from_iter([("traceparent", Some(PARENT))]));
    topic.script.produce_with(queue(0), |message| message.with_payload("").with_headers(headers));
    let member = Member::start(run(topic.service(&[]).traced(traces)));
    until("three spans", || exporter.get_finished_spans().unwrap().len() == 3);
    member.stop();
    let spans = exporter.get_finished_spans().unwrap();
    let parent = |child: &&SpanData| {
        spans.iter().find(|it| it.span_context.span_id() == child.parent_span_id)
    };
    std::iter::successors(spans.iter().find(|it| it.name == "query"), parent).cloned().collect()
}

#[test]
fn a_handlers_spans_are_in_the_trace_of_its_call() {
    // The subscriber is global, so this test needs a process of its own.
    if std::env::var_os(IS_CHILD).is_none() {
        let mut test = Command::new(std::env::current_exe().unwrap());
        test.args(["--exact", "traces::a_handlers_spans_are_in_the_trace_of_its_call"]);
        let output = String::from_utf8(test.env(IS_CHILD, "1").output().unwrap().stdout).unwrap();
        return assert!(output.contains("ok. 1 passed"), "{output}");
    }
    let exporter = InMemorySpanExporter::default();
    let provider = SdkTracerProvider::builder().with_simple_exporter(exporter.clone()).build();
    let layer = tracing_opentelemetry::layer().with_tracer(provider.tracer("handler"));
    tracing::subscriber::set_global_default(tracing_subscriber::registry().with(layer)).unwrap();
    opentelemetry::global::set_tracer_provider(provider);

    let kinds: [(Run, bool); 4] = [
        (|service| service.run((), |_, _| query_later(Outcome::Done)), true),
        (|service| service.run_blocking((), |_, _| query(Outcome::Done)), true),
        (|service| service.run_batches((), |_, _| query_later(BatchOutcome::Done)), false),
        (|service| service.run_blocking_batches((), |_, _| query(BatchOutcome::Done)), false),
    ];
    let linked = Traces::new("kafka", "g");
    for (run, is_single) in kinds {
        for (traces, continues) in
            [(linked.clone(), false), (linked.clone().producer_as_parent(), is_single)]
        {
            let spans = ancestry(&exporter, run, traces);
            let names = Vec::from_iter(spans.iter().map(|span| &*span.name));
            assert_eq!(names, ["query", "call", "process hooks"]);
            let producer = &spans[2].links[0].span_context;
            assert_eq!(format!("00-{}-{}-01", producer.trace_id(), producer.span_id()), PARENT);
            let parent = if continues { producer.span_id() } else { SpanId::INVALID };
            assert_eq!(spans[2].parent_span_id, parent);
            assert_eq!(spans[0].span_context.trace_id() == producer.trace_id(), continues);
        }
    }
}
