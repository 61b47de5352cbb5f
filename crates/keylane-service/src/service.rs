//! The builder of a service.

use std::fmt;
use std::sync::Arc;

use keylane::source::{Source, TopicClient};
use keylane::{BatchOutcome, BoxError, Bytes, ConsumerBuilder, DeadLetterSink, Message, Outcome};
use serde::de::DeserializeOwned;

use crate::intake::{Decode, json, or_tombstone, payload};
use crate::launch::Launch;
use crate::plan::{Concurrency, Parts};
use crate::route::{Handler, Kind, Route, dispatch};
use crate::source::Sink;
use crate::{BatchCall, Call, Error, Reply, Settings};
pub use routes::Routes;

mod hooks;
mod routes;

/// Builds a consumer whose handler takes values of type `T`, with its probes and admin API.
///
/// Without [`json`](Self::json) or [`decode`](Self::decode), the handler gets the payload's bytes.
/// A message that cannot be decoded is dead-lettered without retries. If there is no dead-letter
/// topic, it blocks its key until an operator acts.
///
/// For a handler per topic, use [`route`](Self::route).
#[must_use]
pub struct Service<T = Bytes> {
    parts: Parts,
    decode: Decode<T>,
    parses_json: bool,
}

impl Service {
    /// Creates a service. The settings are checked when it starts.
    pub fn new(settings: Settings) -> Self {
        Self {
            parts: Parts { settings, ..Parts::default() },
            decode: Box::new(|message| payload(message).cloned()),
            parses_json: false,
        }
    }

    /// Creates a service from [`Settings::from_env`].
    ///
    /// # Errors
    ///
    /// Those of [`Settings::from_env`].
    pub fn from_env(prefix: &str) -> Result<Self, Error> {
        Settings::from_env(prefix).map(Self::new)
    }

    /// Decodes payloads as JSON. With the setting `schema_registry`, it also decodes Avro, Protobuf
    /// and JSON Schema in Confluent's wire format.
    pub fn json<T: DeserializeOwned + 'static>(mut self) -> Service<T> {
        let decode = json(&mut self.parts.schemas);
        Service { parts: self.parts, decode, parses_json: true }
    }

    /// Decodes payloads with a function, for any other format. An error means that the message is
    /// malformed; a decoder that can fail temporarily belongs in the handler.
    pub fn decode<T, E: Into<BoxError>>(
        self,
        decode: impl Fn(&[u8]) -> Result<T, E> + Send + Sync + 'static,
    ) -> Service<T> {
        self.map(|_| Box::new(move |message| decode(payload(message)?).map_err(Into::into)))
    }

    /// Like [`decode`](Self::decode), with a function that also sees topic, key and headers: to
    /// give each table of a change stream its own type, for example. It also gets messages without
    /// a payload, unless [`tombstones`](Service::tombstones) follows.
    pub fn decode_message<T, E: Into<BoxError>>(
        self,
        decode: impl Fn(&Message) -> Result<T, E> + Send + Sync + 'static,
    ) -> Service<T> {
        self.map(|_| Box::new(move |message| decode(message).map_err(Into::into)))
    }
}

impl<T: 'static> Service<T> {
    fn map<U>(self, decode: impl FnOnce(Decode<T>) -> Decode<U>) -> Service<U> {
        Service { parts: self.parts, decode: decode(self.decode), parses_json: self.parses_json }
    }

    /// Passes a message without a payload to the handler as `None`. Otherwise it is malformed.
    ///
    /// A tombstone has no JSON fields, so [`key_field`](Self::key_field) is looked up in its
    /// message key. If that lacks the field or is binary, or if other messages show that key and
    /// field differ, the tombstone is a [barrier](Self::barrier), unless the setting
    /// `tombstone_barriers` is off. It has no [`tenant_field`](Self::tenant_field).
    pub fn tombstones(self) -> Service<Option<T>> {
        self.map(or_tombstone)
    }

    fn set_default(mut self, name: &str, value: &str) -> Self {
        self.parts.settings = self.parts.settings.set_default(name, value);
        self
    }

    /// Keeps order by a field of the JSON payload instead of the message's key. `pointer` is a JSON
    /// pointer such as `"/user/id"`, or a top-level name. The setting `key_field` overrides it.
    ///
    /// Commas separate alternatives, of which the first that is present applies:
    /// `"/after/id, /before/id"`. A plus sign between spaces makes a composite key, whose parts are
    /// joined with a colon: `"/shop + /order"`.
    ///
    /// A message without the field could belong to any key, so it is a [barrier](Self::barrier) and
    /// health reports it, unless the setting `no_key` is set. The payload is read only up to the
    /// field, so put it first. Order holds within a partition.
    pub fn key_field(self, pointer: &str) -> Self {
        self.set_default("key_field", pointer)
    }

    /// Like [`key_field`](Self::key_field), with the last header of this name.
    pub fn key_header(self, name: &str) -> Self {
        self.set_default("key_header", name)
    }

    /// Shares the handler's capacity fairly between the values of a JSON field. A key that appears
    /// under several tenants keeps its order, so one of them can then delay the other. The setting
    /// `tenant_field` overrides it.
    pub fn tenant_field(self, pointer: &str) -> Self {
        self.set_default("tenant_field", pointer)
    }

    /// Like [`tenant_field`](Self::tenant_field), with the last header of this name.
    pub fn tenant_header(self, name: &str) -> Self {
        self.set_default("tenant_header", name)
    }

    /// Marks the messages that concern every key of their partition, such as a `TRUNCATE` in a
    /// change stream. A [barrier](ConsumerBuilder::barrier) runs alone in its partition, and needs
    /// no key.
    ///
    /// The function runs on the thread that polls the source, so it must not block. The setting
    /// `barrier` overrides it.
    pub fn barrier(
        mut self,
        is_barrier: impl Fn(&Message) -> bool + Send + Sync + 'static,
    ) -> Self {
        self.parts.barrier = Some(Arc::new(is_barrier));
        self
    }

    /// Replaces a waiting message by [the next one of its key](ConsumerBuilder::newest_per_key), if
    /// `is_state` accepts both and neither is malformed. Return `false` for partial updates, and
    /// for messages that the handler ignores. The setting `newest_per_key = false` turns it off.
    ///
    /// The function and the decoder run on the thread that polls the source, so they must not
    /// block.
    pub fn newest_per_key(
        mut self,
        is_state: impl Fn(&Message) -> bool + Send + Sync + 'static,
    ) -> Self {
        self.parts.is_state = Some(Box::new(is_state));
        self.set_default("newest_per_key", "true")
    }

    /// Reads this source instead of one from the settings, for example a log that the program also
    /// writes. Dead letters then need [`dead_letters`](Self::dead_letters).
    pub fn source(mut self, source: impl Source + 'static) -> Self {
        self.parts.source = Some(Box::new(source));
        self
    }

    /// Uses this registry instead of one from the settings, so that a decoder can share its
    /// schemas.
    #[cfg(feature = "schemas")]
    pub fn schema_registry(mut self, registry: crate::SchemaRegistry) -> Self {
        self.parts.schemas.provide(registry);
        self
    }

    /// Reaches the [state topic](crate#the-state-topic) through the clients that this function
    /// creates, for a program that provides its own [`source`](Self::source). They also list the
    /// partitions of the setting `topic`. The function is called on several threads, and again
    /// after an error.
    pub fn state_client<C: TopicClient + 'static>(
        mut self,
        connect: impl Fn() -> Result<C, BoxError> + Send + Sync + 'static,
    ) -> Self {
        self.parts.clients =
            Some(Arc::new(move || Ok(Box::new(connect()?) as Box<dyn TopicClient>)));
        self
    }

    /// Stores dead letters in this sink instead of `dead_letter_topic`.
    pub fn dead_letters(mut self, sink: impl DeadLetterSink + 'static) -> Self {
        self.parts.sink = Some(Sink(Box::new(sink)));
        self
    }

    /// Changes the engine's builder after the settings were applied, for options that take code,
    /// such as `observer`. For a value that operators may override, use [`Settings::set_default`].
    ///
    /// Do not combine the builder's `route_by` with `key_field` or `key_header`; [`Call::key`] does
    /// not see it. Rules come from the rules file and the admin API, which replace those of the
    /// builder.
    pub fn engine(
        mut self,
        change: impl FnOnce(ConsumerBuilder) -> ConsumerBuilder + Send + 'static,
    ) -> Self {
        self.parts.engine = Some(match self.parts.engine {
            Some(earlier) => Box::new(|builder| change(earlier(builder))),
            None => Box::new(change),
        });
        self
    }

    /// Adds an OpenTelemetry span to each call, linked to the trace in the message's headers. With
    /// [`producer_as_parent`](keylane::Traces::producer_as_parent), it continues that trace.
    ///
    /// The handler's spans are nested under it. That includes `tracing` spans, if the subscriber
    /// has the layer of `tracing-opentelemetry`.
    #[cfg(feature = "opentelemetry")]
    pub fn traced(mut self, traces: keylane::Traces) -> Self {
        self.parts.traces = Some(traces);
        self
    }
}

/// The ways to run a service. Each method takes a state that all calls share, and returns a
/// [`Launch`] to await.
impl<T: Send + 'static> Service<T> {
    /// Calls an async handler for each message, up to `open_max` at a time.
    pub fn run<S, H, F>(self, state: S, handler: H) -> Launch
    where
        S: Send + Sync + 'static,
        H: Fn(T, Call<S>) -> F + Send + Sync + 'static,
        F: Future<Output: Reply<Outcome>> + Send + 'static,
    {
        self.launch::<S, Kind<false, false>>(state, handler)
    }

    /// Calls a blocking handler for each message, on `shards` threads. A timeout cancels the call
    /// but cannot interrupt it.
    pub fn run_blocking<S, H, R>(self, state: S, handler: H) -> Launch
    where
        S: Send + Sync + 'static,
        H: Fn(T, Call<S>) -> R + Send + Sync + 'static,
        R: Reply<Outcome>,
    {
        self.launch::<S, Kind<true, false>>(state, handler)
    }

    /// Calls an async handler with up to `batch_max` messages, which are in order for each key.
    /// Malformed ones are left out. After an error, the batch is split to find the bad message.
    pub fn run_batches<S, H, F>(self, state: S, handler: H) -> Launch
    where
        S: Send + Sync + 'static,
        H: Fn(Vec<T>, BatchCall<S>) -> F + Send + Sync + 'static,
        F: Future<Output: Reply<BatchOutcome>> + Send + 'static,
    {
        self.launch::<S, Kind<false, true>>(state, handler)
    }

    /// Like [`run_batches`](Self::run_batches), with a blocking handler.
    pub fn run_blocking_batches<S, H, R>(self, state: S, handler: H) -> Launch
    where
        S: Send + Sync + 'static,
        H: Fn(Vec<T>, BatchCall<S>) -> R + Send + Sync + 'static,
        R: Reply<BatchOutcome>,
    {
        self.launch::<S, Kind<true, true>>(state, handler)
    }

    /// Makes the handler the one route of all topics.
    fn launch<S: Send + Sync + 'static, K>(
        self,
        state: S,
        handler: impl Handler<T, S, K>,
    ) -> Launch {
        let Self { mut parts, decode, parses_json } = self;
        let route = Route::new(handler, parses_json, |_| decode);
        let (declared, verify, bind) = route.into_parts("", &mut parts.schemas);
        let concurrency =
            if declared.is_blocking() { Concurrency::Threads } else { Concurrency::Futures };
        Launch::new(parts, (concurrency, verify), move |builder, wiring| {
            dispatch::start_sole(builder, &wiring, state, bind)
        })
    }
}

impl<T> fmt::Debug for Service<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Service").finish_non_exhaustive()
    }
}
