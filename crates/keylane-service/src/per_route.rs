//! A value that each route has for itself.

use std::collections::BTreeMap;

use keylane::Message;

/// A value per route, and a common one for a service without routes and for any other topic.
pub(crate) struct PerRoute<T> {
    common: T,
    routes: BTreeMap<String, T>,
}

impl<T> PerRoute<T> {
    pub(crate) fn new(common: T, routes: impl IntoIterator<Item = (String, T)>) -> Self {
        Self { common, routes: routes.into_iter().collect() }
    }

    pub(crate) fn common(&self) -> &T {
        &self.common
    }

    /// Returns each route's topic and value.
    pub(crate) fn routes(&self) -> impl Iterator<Item = (&str, &T)> {
        self.routes.iter().map(|(topic, value)| (topic.as_str(), value))
    }

    /// Returns the values that apply to subscribed topics.
    pub(crate) fn in_use(&self) -> impl Iterator<Item = &T> {
        self.routes.values().chain(self.routes.is_empty().then_some(&self.common))
    }

    /// Returns whether the topic has a route, or the service has no routes.
    pub(crate) fn covers(&self, topic: &str) -> bool {
        self.routes.is_empty() || self.routes.contains_key(topic)
    }

    pub(crate) fn of_topic(&self, topic: &str) -> &T {
        self.routes.get(topic).unwrap_or(&self.common)
    }

    #[inline]
    pub(crate) fn of(&self, message: &Message) -> &T {
        if self.routes.is_empty() { &self.common } else { self.of_topic(message.topic()) }
    }

    pub(crate) fn map<U>(&self, convert: impl Fn(&T) -> U) -> PerRoute<U> {
        let routes = self.routes().map(|(topic, value)| (topic.to_owned(), convert(value)));
        PerRoute::new(convert(&self.common), routes)
    }
}
