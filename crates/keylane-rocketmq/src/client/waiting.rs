//! The client's blocking calls. Each request waits for at most the client's timeout.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use crossbeam_channel::bounded;
use keylane_source::{Position, QueueId, Watermark};

use super::{Client, Connection, Reply, Route, Timeout};
use crate::channel::receive;
use crate::wire::reply::{self, Failure};
use crate::wire::request::{self, Request};
use crate::wire::{Frame, code};
use crate::{Error, SendBack};

/// How often a send by sharding key refreshes the topic's route. Java's producers use the same
/// interval.
pub(crate) const ROUTE_AGE_MAX: Duration = Duration::from_secs(30);

impl Client {
    fn wait<T: Send + 'static>(
        &self,
        ask: impl FnOnce(&Self, Box<dyn FnOnce(Result<T, Error>) + Send>),
    ) -> Result<T, Error> {
        let (sender, receiver) = bounded(1);
        ask(self, Box::new(move |answer| drop(sender.send(answer))));
        receive(&receiver, None).unwrap_or_else(|_| Err(Error::closed()))
    }

    pub(crate) fn invoke<T: Send + 'static>(
        &self,
        address: &str,
        request: Request,
        read: fn(&Frame) -> Result<T, Failure>,
    ) -> Result<T, Error> {
        let is_large = request.code == code::PULL_MESSAGE;
        let connection = match is_large && self.0.is_proxied.load(Ordering::Relaxed) {
            true => Connection::Exclusive,
            false => Connection::Shared,
        };
        let frame = self.wait(|client, report| {
            let timeout = Timeout::fixed(client.0.timeout);
            client.call_on(connection, address, request, timeout, Reply::new(report));
        })?;
        Ok(read(&frame)?)
    }

    /// Sends a raw admin request, and returns the response's code and body. For tests.
    #[doc(hidden)]
    pub fn operate(
        &self,
        address: &str,
        code: i32,
        fields: Vec<(&'static str, String)>,
        body: Vec<u8>,
    ) -> Result<(i32, Vec<u8>), Error> {
        let request = Request {
            code,
            one_way: false,
            fields: fields.into_iter().collect(),
            body: body.into(),
        };
        let answer = self.invoke(address, request, |frame| Ok(frame.clone()))?;
        Ok((answer.code, answer.body.to_vec()))
    }

    pub(crate) fn at_queue<T: Send + 'static>(
        &self,
        queue: QueueId,
        request: Request,
        read: fn(&Frame) -> Result<T, Failure>,
    ) -> Result<T, Error> {
        let name = code::name(request.code);
        let address = self.master_of(queue)?;
        self.invoke(&address, request, read).map_err(|error| {
            // The broker may have moved, so the next call refreshes the route.
            self.0.routes.lock().mark_stale(queue.topic());
            error.context(format_args!("{name} of {queue} at {address}"))
        })
    }

    pub(super) fn master_of(&self, queue: QueueId) -> Result<String, Error> {
        let broker = queue.broker().unwrap_or_default();
        let mut route = self.known_route(queue.topic())?;
        if route.master(broker).is_none() {
            route = self.route(queue.topic())?;
        }
        route.master(broker).map(str::to_owned).ok_or_else(|| {
            Error::unreachable(format!("{queue}: broker {broker:?} has no master at present"))
        })
    }

    pub(crate) fn cached_route(&self, topic: &str) -> Option<Arc<Route>> {
        self.0.routes.lock().get(topic)
    }

    /// Returns the cached route. If a request has failed since the last refresh, first tries to
    /// refresh the route from a name server.
    pub(crate) fn known_route(&self, topic: &str) -> Result<Arc<Route>, Error> {
        self.route_within(topic, Duration::MAX)
    }

    /// Like [`known_route`](Self::known_route), but also refreshes a route that is older than
    /// `ROUTE_AGE_MAX`.
    pub(crate) fn recent_route(&self, topic: &str) -> Result<Arc<Route>, Error> {
        self.route_within(topic, ROUTE_AGE_MAX)
    }

    fn route_within(&self, topic: &str, age: Duration) -> Result<Arc<Route>, Error> {
        let Some(known) = self.cached_route(topic) else { return self.route(topic) };
        let is_stale = self.0.routes.lock().is_stale(topic);
        if !self.0.routes.lock().start_refresh(topic, age, Instant::now()) {
            return Ok(known);
        }
        match self.route(topic) {
            Err(error) if is_stale && error.code() == Some(code::response::TOPIC_NOT_EXIST) => {
                self.0.routes.lock().mark_stale(topic);
                Err(error)
            }
            fetched => Ok(fetched.unwrap_or(known)),
        }
    }

    /// Fetches a topic's route from the name servers.
    ///
    /// # Errors
    ///
    /// No name server can be reached, or none knows the topic.
    pub fn route(&self, topic: &str) -> Result<Arc<Route>, Error> {
        let route = self.wait(|client, report| client.ask_route(topic, report))?;
        let route = route.ok_or_else(|| {
            let refused = Failure::Refused {
                code: code::response::TOPIC_NOT_EXIST,
                remark: "no name server knows it".to_owned(),
            };
            Error::from(refused).context(format_args!("route of topic {topic}"))
        })?;
        let route = Arc::new(route);
        self.0.routes.lock().fetched(topic, Arc::clone(&route), Instant::now());
        self.close_obsolete_links();
        Ok(route)
    }

    /// Sends a message back to the broker that holds it, on behalf of a group.
    ///
    /// # Errors
    ///
    /// The request is rejected or times out, or the broker is unreachable.
    #[doc(hidden)]
    pub fn send_back(
        &self,
        group: &str,
        queue: QueueId,
        message: &SendBack<'_>,
    ) -> Result<(), Error> {
        self.at_queue(queue, request::send_back(group, queue, message), reply::done)
    }

    /// Returns the first offset that the broker retains in a queue.
    ///
    /// # Errors
    ///
    /// The request is rejected or times out, or the broker is unreachable.
    #[doc(hidden)]
    pub fn min_offset(&self, queue: QueueId) -> Result<Position, Error> {
        self.at_queue(queue, request::min_offset(queue), reply::offset)
    }

    /// Returns the offset that the next message of a queue will get.
    ///
    /// # Errors
    ///
    /// The request is rejected or times out, or the broker is unreachable.
    #[doc(hidden)]
    pub fn max_offset(&self, queue: QueueId) -> Result<Position, Error> {
        self.at_queue(queue, request::max_offset(queue), reply::offset)
    }

    /// Returns the first offset whose message was stored at or after `timestamp_ms` (Unix time).
    /// Before 5.2, the offset can be slightly lower.
    ///
    /// # Errors
    ///
    /// The request is rejected or times out, or the broker is unreachable.
    #[doc(hidden)]
    pub fn search_offset(&self, queue: QueueId, timestamp_ms: i64) -> Result<Position, Error> {
        let search = |time_ms| request::search_offset(queue, time_ms);
        match self.at_queue(queue, search(timestamp_ms), reply::first_offset_of_time)? {
            Some(first) => Ok(first),
            None => self.at_queue(queue, search(timestamp_ms.saturating_sub(1)), reply::offset),
        }
    }

    /// Returns a group's committed offset for a queue, or `None` if it has never committed one.
    ///
    /// # Errors
    ///
    /// The request is rejected or times out, or the broker is unreachable. A failure is never
    /// reported as `None`.
    pub fn committed(&self, group: &str, queue: QueueId) -> Result<Option<Watermark>, Error> {
        let request = request::query_offset(group, queue);
        let position = self.at_queue(queue, request, reply::committed)?;
        Ok(position.map(Watermark::from))
    }

    /// Stores a watermark for a group.
    ///
    /// # Errors
    ///
    /// The request is rejected or times out, or the broker is unreachable.
    pub fn commit(&self, group: &str, queue: QueueId, watermark: Watermark) -> Result<(), Error> {
        let request = request::update_offset(group, queue, watermark.to_i64());
        self.at_queue(queue, request, reply::done)
    }

    /// Returns the client ids of a group's members, as the broker of this queue lists them.
    ///
    /// # Errors
    ///
    /// The group has no member (code 1), or the broker is unreachable or times out.
    pub fn members(&self, group: &str, queue: QueueId) -> Result<Vec<String>, Error> {
        self.at_queue(queue, request::members(group), reply::members)
    }
}
