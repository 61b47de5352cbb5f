//! Stores dead letters in order, with one request at a time: a broker runs concurrent ones in any order.
//!
//! Brokers refuse a batch for a retry topic, so it goes directly to the dead-letter topic. It always
//! follows a single letter, which has found a working broker and made it create that topic.

use crossbeam_channel::Receiver;
use keylane_source::{Ack, DeadLetter, QueueId};

use super::outgoing;
use crate::client::{Client, now_ms};
use crate::config::retry_topic;
use crate::wire::reply;
use crate::wire::request::{self, Place, Tries};
use crate::{Error, Outgoing, Route};

/// The most letters that wait for the writer, and so the most in a batch.
pub(super) const WAITING_MAX: usize = 256;
/// With the added properties, a batch stays below a broker's default limit of 4 MiB.
const BATCH_BYTES_MAX: usize = 1 << 20;

pub(super) type Pending = (DeadLetter, Ack);

/// The name and the address of a broker.
type Broker = (String, String);

pub(super) struct Writer {
    client: Client,
    group: String,
    /// The group's retry topic.
    topic: String,
}

impl Writer {
    pub(super) fn new(client: Client, group: String) -> Self {
        Self { client, topic: retry_topic(&group), group }
    }

    /// Returns when the channel is closed and empty.
    pub(super) fn run(&self, letters: &Receiver<Pending>) {
        let mut next = None;
        while let Some((first, ack)) = next.take().or_else(|| letters.recv().ok()) {
            let Some(broker) = self.store_one(&first, ack) else { continue };
            let (mut batch, mut bytes) = (Vec::new(), 0);
            for (letter, ack) in letters.try_iter().take(WAITING_MAX) {
                bytes += letter.message.size();
                if bytes > BATCH_BYTES_MAX || destination(&letter) != destination(&first) {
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

    /// Returns the broker that has stored the letter.
    fn store_one(&self, letter: &DeadLetter, ack: Ack) -> Option<Broker> {
        match self.store(letter) {
            Ok(broker) => {
                ack.done();
                Some(broker)
            }
            Err(error) => {
                let (queue, offset) = (letter.message.queue(), letter.message.offset());
                let place = format!("store dead letter {queue} at {offset}");
                ack.failed(error.doing(place).into());
                None
            }
        }
    }

    /// Returns whether all letters were stored. After a timeout they may be, although it returns false.
    fn store_batch(&self, (broker, address): &Broker, batch: &[Pending]) -> bool {
        let topic = format!("%DLQ%{}", self.group);
        let place = Place { topic: &topic, broker, queue: Some(0) };
        let messages: Vec<Outgoing> = batch.iter().map(|(letter, _)| outgoing(letter)).collect();
        let attempts = batch[0].0.attempts.max(1);
        let sent = request::send_batch(&self.group, place, &messages, attempts, now_ms())
            .map_err(Error::from)
            .and_then(|request| self.client.invoke(address, request, reply::sent));
        match &sent {
            Ok(_) => {}
            // That permission is optional.
            Err(error) if error.is_denied() => log::debug!("a batch for {topic}: {error}"),
            Err(error) => {
                log::warn!("a batch for {topic}: {error}; sending its letters one by one")
            }
        }
        sent.is_ok()
    }

    /// Stores it where the brokers were last, or where they are now.
    fn store(&self, letter: &DeadLetter) -> Result<Broker, Error> {
        let topic = letter.message.queue().topic();
        let known = self.client.known_route(topic)?;
        let failure = match self.store_at(&known, letter) {
            Ok(broker) => return Ok(broker),
            Err(failure) => failure,
        };
        match self.client.route(topic) {
            Ok(route) if route != known => self.store_at(&route, letter),
            _ if failure.code().is_some() && self.lacks_retry_queues() => {
                Err(failure.doing(format_args!(
                    "dead letters pass through {}, which has no writable queue; set the group's \
                     retryQueueNums and that topic's queue count to at least 1",
                    self.topic
                )))
            }
            _ => Err(failure),
        }
    }

    fn lacks_retry_queues(&self) -> bool {
        self.client.route(&self.topic).is_ok_and(|route| route.writable().is_empty())
    }

    fn store_at(&self, route: &Route, letter: &DeadLetter) -> Result<Broker, Error> {
        let queue = letter.message.queue();
        let message = outgoing(letter);
        // One more than is allowed, on every version.
        let made = letter.attempts.max(1);
        let tries = Tries { made, max: made - 1 };
        let mut failure = None;
        for (broker, address) in brokers(route, queue) {
            let place = Place { topic: &self.topic, broker, queue: None };
            let request = request::send(&self.group, place, &message, Some(tries), now_ms());
            match self.client.invoke(address, request, reply::sent) {
                Ok(_) => return Ok((broker.to_owned(), address.to_owned())),
                Err(error) => {
                    log::warn!("dead letter {queue} at {}: {error}", letter.message.offset());
                    failure = Some(error.doing(address));
                }
            }
        }
        Err(failure.unwrap_or_else(|| Error::unreachable("no broker of the topic has a master")))
    }
}

/// The queue's own broker, then the others of its topic: names and addresses.
fn brokers(route: &Route, queue: QueueId) -> Vec<(&str, &str)> {
    let mut brokers: Vec<_> = route.masters().collect();
    brokers.sort_by_key(|(name, _)| Some(*name) != queue.broker());
    brokers
}

/// What the letters of a batch share. A batch has one number of attempts for all its messages.
fn destination(letter: &DeadLetter) -> (Option<&'static str>, u32) {
    (letter.message.queue().broker(), letter.attempts.max(1))
}
