//! Stores dead letters in order, with one request at a time: a broker runs concurrent requests in
//! any order.
//!
//! Before each batch, one dead letter is sent alone, and the batch goes to the broker that accepted
//! that dead letter. Brokers refuse a batch for a retry topic, so a group's batch goes directly to
//! `%DLQ%group`, which the broker has created for that first dead letter.

use std::time::Instant;

use crossbeam_channel::Receiver;
use keylane_source::{Ack, DeadLetter, QueueId};

use super::outgoing;
use super::undurable::Undurable;
use crate::batch::lacks_keys;
use crate::client::{Client, PRODUCER_GROUP, Transfers, now_ms};
use crate::config::retry_topic;
use crate::wire::properties::KEYS;
use crate::wire::reply;
use crate::wire::request::{self, Place, Request, Tries};
use crate::{Error, Outgoing, Route};

/// The maximum number of dead letters that wait for the writer, which also limits the size of a
/// batch.
pub(super) const WAITING_MAX: usize = 256;
/// The most bytes of messages per batch. With the added properties, a batch stays below a broker's
/// default limit of 4 MiB.
const BATCH_BYTES_MAX: usize = 1 << 20;

pub(super) type Pending = (DeadLetter, Ack);

/// The name and the address of a broker.
type Broker = (String, String);

/// Where dead letters are stored.
pub(super) enum Destination {
    /// In this group's `%DLQ%` topic, by way of its retry topic.
    Group(String),
    /// In the first queues of this ordinary topic.
    Topic(String),
}

impl Destination {
    fn producer_group(&self) -> &str {
        match self {
            Self::Group(group) => group,
            Self::Topic(_) => PRODUCER_GROUP,
        }
    }

    /// Returns the topic in which the dead letters are finally stored.
    fn topic(&self) -> String {
        match self {
            Self::Group(group) => format!("%DLQ%{group}"),
            Self::Topic(topic) => topic.clone(),
        }
    }

    /// Returns the topic and the queue that a single dead letter is sent to.
    fn entry(&self) -> (String, Option<u32>) {
        match self {
            Self::Group(group) => (retry_topic(group), None),
            Self::Topic(topic) => (topic.clone(), Some(0)),
        }
    }

    /// Returns the topic whose route lists the brokers that can store a dead letter from this
    /// queue.
    fn routed_by(&self, origin: QueueId) -> &str {
        match self {
            Self::Group(_) => origin.topic(),
            Self::Topic(topic) => topic,
        }
    }

    /// Returns the names and addresses of the brokers to try, starting with the message's own
    /// broker.
    fn brokers<'a>(&self, route: &'a Route, origin: QueueId) -> Vec<(&'a str, &'a str)> {
        let mut brokers: Vec<_> = route.masters().collect();
        if let Self::Topic(_) = self {
            brokers.retain(|(name, _)| route.writable().iter().any(|it| it.broker() == Some(name)));
        }
        brokers.sort_by_key(|(name, _)| Some(*name) != origin.broker());
        brokers
    }

    /// Whether the consumer of this queue would receive its own dead letters.
    fn feeds(&self, origin: QueueId) -> bool {
        matches!(self, Self::Topic(topic) if topic == origin.topic())
    }
}

pub(super) struct Writer {
    client: Client,
    destination: Destination,
    transfers: Transfers,
    undurable: Undurable,
}

impl Writer {
    pub(super) fn new(client: Client, destination: Destination) -> Self {
        Self {
            client,
            destination,
            transfers: Transfers::default(),
            undurable: Undurable::default(),
        }
    }

    /// Stores dead letters until the channel is closed and empty.
    pub(super) fn run(&mut self, letters: &Receiver<Pending>) {
        let mut next = None;
        while let Some((first, ack)) = next.take().or_else(|| letters.recv().ok()) {
            let Some(broker) = self.store_one(&first, ack) else { continue };
            let (mut batch, mut bytes) = (Vec::new(), 0);
            for (letter, ack) in letters.try_iter().take(WAITING_MAX) {
                bytes += letter.message.size();
                let fits = bytes <= BATCH_BYTES_MAX && batch_key(&letter) == batch_key(&first);
                // Only a single send shows whether the topic stores a letter without `KEYS`.
                let is_safe = is_keyless(&first) || !is_keyless(&letter);
                if !fits || !is_safe || self.destination.feeds(letter.message.queue()) {
                    next = Some((letter, ack));
                    break;
                }
                batch.push((letter, ack));
            }
            let is_stored = batch.len() > 1 && self.store_batch(&broker, &batch);
            for (letter, ack) in batch {
                if is_stored {
                    ack.done();
                } else {
                    self.store_one(&letter, ack);
                }
            }
        }
    }

    /// Stores and acknowledges one dead letter. Returns the broker that stored it, or `None` on
    /// failure.
    fn store_one(&mut self, letter: &DeadLetter, ack: Ack) -> Option<Broker> {
        match self.store(letter) {
            Ok(broker) => {
                ack.done();
                Some(broker)
            }
            Err(error) => {
                let (queue, offset) = (letter.message.queue(), letter.message.offset());
                let place = format!("store dead letter {queue} at {offset}");
                ack.failed(error.context(place).into());
                None
            }
        }
    }

    /// Returns whether the batch was stored. After a timeout it returns `false`, although the dead
    /// letters may be stored.
    fn store_batch(&mut self, (broker, address): &Broker, batch: &[Pending]) -> bool {
        let topic = self.destination.topic();
        let place = Place { topic: &topic, broker, queue: Some(0) };
        let messages: Vec<Outgoing> = batch.iter().map(|(letter, _)| outgoing(letter)).collect();
        let attempts = batch[0].0.attempts.max(1);
        let sent = request::send_batch(
            self.destination.producer_group(),
            place,
            &messages,
            attempts,
            now_ms(),
        )
        .map_err(Error::from)
        .and_then(|request| self.send(broker, address, &topic, request));
        match &sent {
            Ok(()) => {}
            // Do not warn about a denied batch. For a group's dead-letter topic, the permission is
            // optional, because the dead letters can be sent one by one. For an ordinary topic, the
            // single sends that follow report the denial.
            Err(error) if error.is_denied() => log::debug!("a batch for {topic}: {error}"),
            Err(error) => {
                log::warn!("a batch for {topic}: {error}; sending its letters one by one")
            }
        }
        sent.is_ok()
    }

    fn send(
        &mut self,
        broker: &str,
        address: &str,
        topic: &str,
        request: Request,
    ) -> Result<(), Error> {
        self.undurable.admit(broker, Instant::now())?;
        let invoke = |request| self.client.invoke(address, request, reply::stored);
        let durability = self.transfers.send(topic, request, invoke)?;
        self.undurable.record(broker, durability, Instant::now());
        durability.require()
    }

    /// Stores a dead letter using the cached route. After a failure, retries once if the route has
    /// changed.
    fn store(&mut self, letter: &DeadLetter) -> Result<Broker, Error> {
        let origin = letter.message.queue();
        let topic = self.destination.routed_by(origin).to_owned();
        if self.destination.feeds(origin) {
            return Err(Error::unreachable(format!(
                "it was read from the dead-letter topic {topic}, and would be consumed again"
            )));
        }
        let known = self.client.known_route(&topic)?;
        let failure = match self.store_at(&known, letter) {
            Ok(broker) => return Ok(broker),
            Err(failure) => failure,
        };
        match self.client.route(&topic) {
            Ok(route) if route != known => self.store_at(&route, letter),
            _ => Err(self.explain(failure)),
        }
    }

    /// Adds a suggested fix to the error if the dead letter was refused because the group's retry
    /// topic has no writable queue.
    fn explain(&self, failure: Error) -> Error {
        let Destination::Group(group) = &self.destination else { return failure };
        let topic = retry_topic(group);
        let has_no_queues = || self.client.route(&topic).is_ok_and(|it| it.writable().is_empty());
        if failure.code().is_none() || !has_no_queues() {
            return failure;
        }
        failure.context(format_args!(
            "dead letters pass through {topic}, which has no writable queue; set the group's \
             retryQueueNums and that topic's queue count to at least 1"
        ))
    }

    fn store_at(&mut self, route: &Route, letter: &DeadLetter) -> Result<Broker, Error> {
        let queue = letter.message.queue();
        let message = outgoing(letter);
        // Exceed the retry limit by one, so that every broker version dead-letters the message.
        let made = letter.attempts.max(1);
        let tries = Tries { made, max: made - 1 };
        let mut failure = None;
        let (topic, index) = self.destination.entry();
        for (broker, address) in self.destination.brokers(route, queue) {
            let place = Place { topic: &topic, broker, queue: index };
            let group = self.destination.producer_group();
            let request = request::send(group, place, &message, Some(tries), now_ms());
            match self.send(broker, address, &topic, request) {
                Ok(()) => return Ok((broker.to_owned(), address.to_owned())),
                Err(error) => {
                    log::warn!("dead letter {queue} at {}: {error}", letter.message.offset());
                    failure = Some(error.context(address));
                }
            }
        }
        let topic = self.destination.routed_by(queue);
        let no_broker = || Error::unreachable(format!("topic {topic} has no writable master"));
        Err(failure.unwrap_or_else(no_broker))
    }
}

/// Returns the broker and the number of attempts, which all dead letters of a batch must share.
fn batch_key(letter: &DeadLetter) -> (Option<&'static str>, u32) {
    (letter.message.queue().broker(), letter.attempts.max(1))
}

fn is_keyless(letter: &DeadLetter) -> bool {
    lacks_keys(letter.message.headers().last(KEYS).flatten())
}
