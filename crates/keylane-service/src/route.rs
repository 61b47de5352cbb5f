//! A handler for one topic, with its decoder, key and policy.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use keylane::{BoxError, Bytes, FailurePolicy, Message, Rate};
use serde::de::DeserializeOwned;

use crate::intake::{Decode, Verify, json, or_tombstone, payload};
use crate::schema::Schemas;
pub use handler::Handler;
pub(crate) use handler::{Bound, Kind, Shape};
pub(crate) use plan::{Declared, OPEN_MAX, RoutePlans, SHARDS};
pub(crate) use wiring::{Started, Wiring};

pub(crate) mod dispatch;
mod handler;
mod plan;
mod policy;
mod threads;
pub mod topic_routes;
mod wiring;

/// Completes a route's handler once the service starts.
pub(crate) type Bind<S> = Box<dyn FnOnce(dispatch::Binding<'_, S>) -> Bound + Send>;
type Prepare<S> = Box<dyn FnOnce(&mut Schemas) -> (Verify, Bind<S>) + Send>;

/// The handler of one topic, for [`Service::route`](crate::Service::route).
///
/// The [handler's signature](Handler) decides whether it is async or blocking, and whether it takes
/// a message, the messages of a key, or a batch. The settings in the table `routes.TOPIC` override the
/// methods of the same names.
#[must_use]
pub struct Route<S> {
    shape: Shape,
    prepare: Prepare<S>,
    /// The defaults of the route's settings.
    defaults: Vec<(&'static str, String)>,
    policy: policy::Defaults,
}

impl<S: Send + Sync + 'static> Route<S> {
    /// Creates a route whose payloads are [JSON](crate::Service::json).
    pub fn json<T, Kind>(handler: impl Handler<T, S, Kind>) -> Self
    where
        T: DeserializeOwned + 'static,
    {
        Self::new(handler, true, json)
    }

    /// Like [`json`](Self::json), but passes a [tombstone](crate::Service::tombstones) as `None`.
    pub fn json_or_tombstone<T, Kind>(handler: impl Handler<Option<T>, S, Kind>) -> Self
    where
        T: DeserializeOwned + 'static,
    {
        Self::new(handler, true, |schemas| or_tombstone(json(schemas)))
    }

    /// Creates a route whose handler gets the payload's bytes.
    pub fn bytes<Kind>(handler: impl Handler<Bytes, S, Kind>) -> Self {
        Self::decode_message(|message| payload(message).cloned(), handler)
    }

    /// Creates a route with a [decoder](crate::Service::decode_message) for any other format. An
    /// error means that the message is malformed.
    pub fn decode_message<T: 'static, E: Into<BoxError>, Kind>(
        decode: impl Fn(&Message) -> Result<T, E> + Send + Sync + 'static,
        handler: impl Handler<T, S, Kind>,
    ) -> Self {
        Self::new(handler, false, |_| Box::new(move |message| decode(message).map_err(Into::into)))
    }

    pub(crate) fn new<T: 'static, Kind>(
        handler: impl Handler<T, S, Kind>,
        parses_json: bool,
        decoder: impl FnOnce(&mut Schemas) -> Decode<T> + Send + 'static,
    ) -> Self {
        let handler = handler.erase();
        let shape = handler.shape();
        let prepare = move |schemas: &mut Schemas| {
            let decode = Arc::new(decoder(schemas));
            let for_check = Arc::clone(&decode);
            let verify: Verify = Arc::new(move |message: &Message| for_check(message).map(drop));
            let decode: Decode<T> = Box::new(move |message| decode(message));
            let bind: Bind<S> =
                Box::new(move |binding| handler.bind(binding.intake(decode, parses_json)));
            (verify, bind)
        };
        let policy = policy::Defaults::default();
        Self { shape, prepare: Box::new(prepare), defaults: Vec::new(), policy }
    }
}

impl<S> Route<S> {
    fn set_default(mut self, name: &'static str, value: impl fmt::Display) -> Self {
        self.defaults.push((name, value.to_string()));
        self
    }

    /// Keeps this route's order by a [field of the payload](crate::Service::key_field). Default:
    /// the key of the service, which is usually the message's key.
    pub fn key_field(self, pointer: &str) -> Self {
        self.set_default("key_field", pointer)
    }

    /// Like [`key_field`](Self::key_field), with the last header of this name.
    pub fn key_header(self, name: &str) -> Self {
        self.set_default("key_header", name)
    }

    /// Limits this route's concurrent calls. Default: the setting `open_max` for an async handler,
    /// which is 1,000, or 128 with batches; and `shards`, which is 16, for a blocking one.
    #[doc(alias("concurrency_limit", "open_max"))]
    pub fn concurrency(self, calls: usize) -> Self {
        self.set_default("concurrency", calls)
    }

    /// Limits this route's concurrent calls over all members of the group, as a provider's limit
    /// requires. Members divide it by their demand, so on a broker it needs the setting `state_topic`.
    /// It is also the default of [`concurrency`](Self::concurrency).
    pub fn group_concurrency(self, calls: u32) -> Self {
        self.set_default("group_concurrency", calls)
    }

    /// Limits the rate of this route's messages in each member. The service's `rate_limit` applies
    /// too.
    pub fn rate_limit(mut self, rate: Rate) -> Self {
        self.policy.rate_limit = Some(rate);
        self
    }

    /// Sets how long one of this route's calls may take. Default: the service's `call_timeout`, which
    /// is 30 s.
    #[doc(alias = "timeout")]
    pub fn call_timeout(mut self, timeout: Duration) -> Self {
        self.policy.call_timeout = Some(timeout);
        self
    }

    /// Sets this route's backoff, and when it gives a message up. Default: the service's `failure`.
    /// A policy that only limits the attempts keeps the service's `failure.give_up_after`.
    pub fn failure(mut self, policy: FailurePolicy) -> Self {
        self.policy.failure = Some(policy);
        self
    }

    /// Lets a newer message [interrupt](keylane::ConsumerBuilder::restart_on_newer) the running call
    /// of its key, at most this many times in a row. The handler must take a
    /// [`KeyCall`](crate::KeyCall). Default: 0.
    pub fn restart_on_newer(self, times: u8) -> Self {
        self.set_default("restart_on_newer", times)
    }

    /// Stores this route's dead letters in a topic of its own. Default: the service's setting
    /// `dead_letter_topic`. Either every route has a dead-letter topic, or none.
    pub fn dead_letter_topic(self, topic: &str) -> Self {
        self.set_default("dead_letter_topic", topic)
    }

    /// Replaces a waiting message of this route by [the next one of its
    /// key](keylane::ConsumerBuilder::newest_per_key). Each message counts as a complete state,
    /// unless [`Service::newest_per_key`](crate::Service::newest_per_key) selects the states.
    pub fn newest_per_key(self) -> Self {
        self.set_default("newest_per_key", true)
    }

    /// Splits the route into what the settings need, its decoder, and its handler.
    pub(crate) fn into_parts(
        self,
        topic: &str,
        schemas: &mut Schemas,
    ) -> (Declared, Verify, Bind<S>) {
        let (verify, bind) = (self.prepare)(schemas);
        let Self { shape, defaults, policy, .. } = self;
        (Declared { topic: topic.to_owned(), shape, defaults, policy }, verify, bind)
    }
}

impl<S> fmt::Debug for Route<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Route").field("shape", &self.shape).finish_non_exhaustive()
    }
}
