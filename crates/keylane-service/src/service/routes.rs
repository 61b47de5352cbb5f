//! The builder of a service that has a handler per topic.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use keylane::Message;

use super::Service;
use crate::intake::Verify;
use crate::launch::Launch;
use crate::plan::{Concurrency, Parts};
use crate::route::{Bind, Route, dispatch};

/// Builds a service that has a handler per topic; see [`Service::route`].
#[must_use]
pub struct Routes<S> {
    parts: Parts,
    decoders: BTreeMap<String, Verify>,
    handlers: Vec<(String, Bind<S>)>,
}

impl Service {
    /// Subscribes to a topic, with a handler of its own. Call the methods that concern all routes
    /// first.
    ///
    /// One consumer serves all routes, and each has its own workers, keys and circuit breaker. So
    /// one route's outage does not delay the others, and its messages wait until it ends.
    ///
    /// ```no_run
    /// use keylane_service::{BoxError, Call, Route, Service};
    ///
    /// async fn notify(cents: i64, _call: Call<()>) -> Result<(), BoxError> {
    ///     Ok(println!("{cents}"))
    /// }
    ///
    /// fn confirm(order: serde_json::Value, _call: Call<()>) -> Result<(), BoxError> {
    ///     Ok(println!("{order}"))
    /// }
    ///
    /// # async fn run() -> Result<(), BoxError> {
    /// Service::from_env("NOTIFY")?
    ///     .route("balance", Route::json(notify))
    ///     .route("orders", Route::json(confirm).key_field("/account").concurrency(8))
    ///     .run(())
    ///     .await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// The start fails if a topic has two routes, if the settings subscribe to a topic without one,
    /// or if they select tenants.
    #[doc(alias("topic", "subscribe"))]
    pub fn route<S: Send + Sync + 'static>(self, topic: &str, route: Route<S>) -> Routes<S> {
        Routes { parts: self.parts, decoders: BTreeMap::new(), handlers: Vec::new() }
            .route(topic, route)
    }
}

impl<S: Send + Sync + 'static> Routes<S> {
    /// Adds the route of another topic.
    pub fn route(mut self, topic: &str, route: Route<S>) -> Self {
        let (declared, verify, bind) = route.into_parts(topic, &mut self.parts.schemas);
        self.parts.routes.push(declared);
        self.decoders.insert(topic.to_owned(), verify);
        self.handlers.push((topic.to_owned(), bind));
        self
    }

    /// Returns a [`Launch`] to await. The calls of all routes share the `state`.
    pub fn run(self, state: S) -> Launch {
        let Self { parts, decoders, handlers } = self;
        let verify: Verify = Arc::new(move |message: &Message| {
            decoders.get(message.topic()).ok_or_else(|| dispatch::no_route(message))?(message)
        });
        Launch::new(parts, (Concurrency::Futures, verify), move |builder, wiring| {
            dispatch::start(builder, &wiring, state, handlers)
        })
    }
}

impl<S> fmt::Debug for Routes<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Routes").field(&self.decoders.keys()).finish()
    }
}
