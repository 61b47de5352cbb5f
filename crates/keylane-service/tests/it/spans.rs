//! The `tracing` span around each call.

use std::cell::Cell;
use std::fmt::{Debug, Write};
use std::sync::Arc;

use keylane_service::{BatchOutcome, Launch, Outcome, Service};
use keylane_testkit::wait::until;
use parking_lot::Mutex;
use tracing::field::Field;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Metadata, Subscriber};

use crate::fixture::{Member, Seen, Topic};

/// The name and fields of each span, by id.
static SPANS: Mutex<Vec<String>> = Mutex::new(Vec::new());

thread_local! {
    static ENTERED: Cell<Option<u64>> = const { Cell::new(None) };
}

struct Recorder;

impl Subscriber for Recorder {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.target().starts_with("keylane_service")
    }

    fn new_span(&self, span: &Attributes<'_>) -> Id {
        let mut text = span.metadata().name().to_owned();
        span.record(&mut |field: &Field, value: &dyn Debug| {
            write!(text, " {field}={value:?}").unwrap()
        });
        let mut spans = SPANS.lock();
        spans.push(text);
        Id::from_u64(spans.len() as u64)
    }

    fn enter(&self, span: &Id) {
        ENTERED.set(Some(span.into_u64()));
    }

    fn exit(&self, _: &Id) {
        ENTERED.set(None);
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn event(&self, _: &Event<'_>) {}
}

type Spans = Seen<Option<String>>;

/// Notes the current span, and returns `outcome`.
fn note<O>(seen: &Spans, outcome: O) -> O {
    seen.lock()
        .push(ENTERED.get().map(|id| SPANS.lock()[usize::try_from(id).unwrap() - 1].clone()));
    outcome
}

#[test]
fn each_kind_of_handler_runs_in_a_span() {
    tracing::subscriber::set_global_default(Recorder).unwrap();
    let kinds: [fn(Service, Spans) -> Launch; 4] = [
        |service, seen| service.run(seen, async |_, call| note(&call, Outcome::Done)),
        |service, seen| service.run_blocking(seen, |_, call| note(&call, Outcome::Done)),
        |service, seen| service.run_batches(seen, async |_, call| note(&call, BatchOutcome::Done)),
        |service, seen| {
            service.run_blocking_batches(seen, |_, call| note(&call, BatchOutcome::Done))
        },
    ];
    let span = |kind: fn(Service, Spans) -> Launch| {
        // Another test may have reached the call site while the subscriber was being installed.
        tracing::callsite::rebuild_interest_cache();
        let (topic, seen) = (Topic::new(), Spans::default());
        topic.send("a", "");
        let member = Member::start(kind(topic.service(&[]), Arc::clone(&seen)));
        until("the call", || member.metrics().succeeded == 1);
        member.stop();
        seen.lock()[0].clone()
    };
    for kind in kinds {
        let span = span(kind).or_else(|| span(kind));
        assert_eq!(span.as_deref(), Some("call queue=hooks/0 offset=0 attempt=1 messages=1"));
    }
}
