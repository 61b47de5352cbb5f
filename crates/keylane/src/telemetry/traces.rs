//! OpenTelemetry spans for handled messages.
//!
//! Spans are added by wrapping the user's code before it becomes a listener. The engine is not
//! involved, so untraced listeners have no overhead.

use std::fmt;
use std::sync::Arc;

use keylane_source::{Message, QueueId};
use opentelemetry::global::{self, BoxedTracer};
use opentelemetry::trace::{
    Link, SpanContext, SpanId, SpanKind, Status, TraceContextExt, TraceFlags, TraceId, TraceState,
    Tracer,
};
use opentelemetry::{Context as Surroundings, KeyValue};

use crate::listener::OrderlyStatus;
use crate::outcome::{BatchHandled, BatchOutcome, Handled, Outcome};
use crate::text::without_values;

mod listeners;

pub(crate) use listeners::Traced;

/// Gives each handled message a span: `listen::each(…).traced(Traces::new("kafka", "billing"))`.
///
/// Each span has the kind `CONSUMER`. It starts a new trace, unless you choose
/// [`producer_as_parent`](Self::producer_as_parent). It is linked to the context in the message's
/// `traceparent` header, and has the attributes of OpenTelemetry's messaging conventions.
///
/// It is the current span while the listener runs, including in a future. Spans that the listener
/// starts are therefore its children, as are `tracing` spans with the `tracing-opentelemetry`
/// layer. A batch has one span, with a link for each message. A failed attempt, a panic or a
/// dropped future sets the span's status to error.
///
/// ```
/// use keylane::{Outcome, Traces, listen};
///
/// // Before: opentelemetry::global::set_tracer_provider(…).
/// let listener = listen::each(|message, _context| {
///     println!("{}", message.offset());
///     Ok(Outcome::Done)
/// });
/// let listener = listener.traced(Traces::new("kafka", "billing"));
/// # drop(listener);
/// ```
#[derive(Clone)]
pub struct Traces {
    tracer: Arc<BoxedTracer>,
    system: &'static str,
    group: Arc<str>,
    shows_keys: bool,
    is_producer_parent: bool,
}

impl Traces {
    /// Creates the settings, using the currently installed tracer provider. `system` is the
    /// broker's name in OpenTelemetry's conventions, such as `kafka` or `rocketmq`.
    pub fn new(system: &'static str, group: &str) -> Self {
        let tracer = Arc::new(global::tracer("keylane"));
        Self { tracer, system, group: group.into(), shows_keys: false, is_producer_parent: false }
    }

    /// Records message keys in spans. Off by default, because keys are often personal data.
    #[must_use]
    pub fn show_keys(mut self) -> Self {
        self.shows_keys = true;
        self
    }

    /// Continues the producer's trace: a message's span becomes a child of the span in its header
    /// `traceparent`, and keeps its link. A message without a valid header starts a new trace.
    ///
    /// Every attempt then joins that trace, and the default sampler follows the producer's
    /// decision. Batch listeners, including orderly ones, only have links, because a span has one
    /// parent.
    #[must_use]
    pub fn producer_as_parent(mut self) -> Self {
        self.is_producer_parent = true;
        self
    }

    /// Begins the span of one message.
    fn message(&self, message: &Message, attempt: u32) -> Handling {
        let mut attributes = self.common(message.queue());
        let queue = i64::from(message.queue().index());
        attributes.push(KeyValue::new("messaging.destination.partition.id", queue.to_string()));
        let offset = i64::try_from(message.offset().get()).unwrap_or(i64::MAX);
        let (of_offset, of_key) = match self.system {
            "kafka" => ("messaging.kafka.offset", "messaging.kafka.message.key"),
            "rocketmq" => ("keylane.offset", "messaging.rocketmq.message.keys"),
            _ => ("keylane.offset", "keylane.key"),
        };
        attributes.push(KeyValue::new(of_offset, offset));
        attributes.push(KeyValue::new("keylane.attempt", i64::from(attempt)));
        if let (true, Some(key)) = (self.shows_keys, message.key()) {
            attributes.push(KeyValue::new(of_key, String::from_utf8_lossy(key).into_owned()));
        }
        let producer = producer(message);
        let parent = match &producer {
            Some(producer) if self.is_producer_parent => {
                Surroundings::new().with_remote_span_context(producer.clone())
            }
            _ => Surroundings::new(),
        };
        self.begin(message.queue(), attributes, &parent, producer)
    }

    /// Begins the span of a batch.
    fn batch(&self, messages: &[Message]) -> Handling {
        let queue = messages[0].queue();
        let mut attributes = self.common(queue);
        let count = i64::try_from(messages.len()).unwrap_or(i64::MAX);
        attributes.push(KeyValue::new("messaging.batch.message_count", count));
        self.begin(queue, attributes, &Surroundings::new(), messages.iter().filter_map(producer))
    }

    fn common(&self, queue: QueueId) -> Vec<KeyValue> {
        vec![
            KeyValue::new("messaging.system", self.system),
            KeyValue::new("messaging.operation.name", "process"),
            KeyValue::new("messaging.operation.type", "process"),
            KeyValue::new("messaging.destination.name", queue.topic()),
            KeyValue::new("messaging.consumer.group.name", Arc::clone(&self.group)),
        ]
    }

    fn begin(
        &self,
        queue: QueueId,
        attributes: Vec<KeyValue>,
        parent: &Surroundings,
        linked: impl IntoIterator<Item = SpanContext>,
    ) -> Handling {
        let links = linked.into_iter().map(Link::with_context).collect();
        let span = self.tracer.span_builder(format!("process {}", queue.topic()));
        let span = span.with_kind(SpanKind::Consumer).with_attributes(attributes);
        let span = self.tracer.build_with_context(span.with_links(links), parent);
        Handling { span: parent.with_span(span), is_over: false }
    }
}

impl fmt::Debug for Traces {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Traces").field("system", &self.system).field("group", &self.group).finish()
    }
}

/// Parses the producer's span context from the `traceparent` header, which has the version, trace
/// id, span id and flags in hexadecimal. See <https://www.w3.org/TR/trace-context/>.
fn producer(message: &Message) -> Option<SpanContext> {
    let text = |name| str::from_utf8(message.headers().get(name)??).ok();
    let parent = text("traceparent")?;
    let mut parts = parent.trim().split('-');
    let (version, trace, span, flags) =
        (parts.next()?, parts.next()?, parts.next()?, parts.next()?);
    let is_hex = |part: &str| part.bytes().all(|digit| digit.is_ascii_hexdigit());
    let lengths = (version.len(), trace.len(), span.len(), flags.len());
    let rest = parts.next();
    if lengths != (2, 32, 16, 2) || version == "ff" || (version == "00" && rest.is_some()) {
        return None;
    }
    if ![version, trace, span, flags].into_iter().all(is_hex) {
        return None;
    }
    let state = text("tracestate").and_then(|state| state.parse().ok());
    let context = SpanContext::new(
        TraceId::from_hex(trace).ok()?,
        SpanId::from_hex(span).ok()?,
        TraceFlags::new(u8::from_str_radix(flags, 16).ok()?),
        true,
        state.unwrap_or(TraceState::NONE),
    );
    context.is_valid().then_some(context)
}

/// The open span of a listener call. Dropping it without calling `end` marks the span as an error.
struct Handling {
    span: Surroundings,
    is_over: bool,
}

impl Handling {
    /// Runs the listener inside the span.
    fn run<T>(&self, listener: impl FnOnce() -> T) -> T {
        let _current = self.span.clone().attach();
        listener()
    }

    /// Ends the span with the listener's outcome or error.
    fn end(mut self, outcome: Result<String, String>) {
        self.is_over = true;
        let span = self.span.span();
        match outcome.map(without_values).map_err(without_values) {
            Ok(outcome) => span.set_attribute(KeyValue::new("keylane.outcome", outcome)),
            Err(error) => {
                let what = vec![KeyValue::new("exception.message", error.clone())];
                span.add_event("exception", what);
                span.set_status(Status::error(error));
            }
        }
        span.end();
    }

    fn end_message(self, handled: Handled) -> Handled {
        self.end(match &handled {
            Ok(outcome @ (Outcome::Retry | Outcome::RetryAfter(_) | Outcome::Unavailable(_))) => {
                Err(outcome.to_string())
            }
            Ok(outcome) => Ok(outcome.to_string()),
            Err(error) => Err(error.to_string()),
        });
        handled
    }

    fn end_orderly(self, status: OrderlyStatus) -> OrderlyStatus {
        self.end(match status {
            OrderlyStatus::Success => Ok("success".to_owned()),
            OrderlyStatus::Commit => Ok("commit".to_owned()),
            OrderlyStatus::Rollback => Err("rolled back".to_owned()),
            OrderlyStatus::SuspendCurrentQueueAMoment => Err("suspended".to_owned()),
        });
        status
    }

    fn end_batch(self, handled: BatchHandled) -> BatchHandled {
        self.end(match &handled {
            Ok(BatchOutcome::Done) => Ok("done".to_owned()),
            Ok(BatchOutcome::TryLater(delay)) => Ok(Outcome::TryLater(*delay).to_string()),
            Ok(BatchOutcome::DoneFirst(count)) => Ok(format!("done: the first {count}")),
            Ok(BatchOutcome::FailedAt { index, error }) => {
                Err(format!("failed at {index}: {error}"))
            }
            Ok(BatchOutcome::Each(each)) => {
                let failed = each.iter().filter(|handled| handled.is_err()).count();
                if failed == 0 { Ok("done".to_owned()) } else { Err(format!("{failed} failed")) }
            }
            Err(error) => Err(error.to_string()),
        });
        handled
    }
}

impl Drop for Handling {
    fn drop(&mut self) {
        if !self.is_over {
            let span = self.span.span();
            span.set_status(Status::error("the call panicked or was cancelled"));
            span.end();
        }
    }
}
