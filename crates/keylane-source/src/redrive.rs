//! Lists dead letters, and sends them back to the topics on which they failed.
//!
//! The dead-letter topic is only read, so an interrupted redrive loses nothing. To avoid duplicates
//! in the next redrive, store the [ids](Letter::id) that were sent and leave those letters out.
//!
//! ```
//! use keylane_source::redrive::{Query, Redrive};
//! use keylane_source::{SourceError, TopicClient};
//!
//! fn redrive_account(client: &mut dyn TopicClient) -> Result<(), SourceError> {
//!     let letters = Query::new("orders-dead").key("account-7").list(client)?;
//!     let redrive = Redrive::plan(client, letters, None)?; // A dry run ends here.
//!     for (letter, why) in redrive.rejected() {
//!         eprintln!("{}: {why}", letter.id());
//!     }
//!     redrive.send(client, |stored| {
//!         stored.iter().for_each(|letter| println!("sent {}", letter.id()));
//!         Ok(())
//!     })
//! }
//! ```

mod letter;
mod query;
mod readers;
#[cfg(test)]
mod tests;

use std::borrow::Cow;
use std::collections::{HashMap, HashSet};
use std::fmt;
use std::ops::Range;

use bytes::Bytes;

use crate::{Message, Position, QueueId, SourceError, TopicClient, read_range};
pub use letter::Letter;
pub use query::Query;

/// The maximum size of a batch, which also bounds the duplicates after an interrupted redrive.
const BATCH_MESSAGES: usize = 500;
const BATCH_BYTES: usize = 1 << 20;

/// Dead letters that are ready to be sent.
#[derive(Debug)]
#[doc(alias = "replay")]
pub struct Redrive {
    /// The dead letters to send. Each has a destination topic.
    letters: Vec<Letter>,
    rejected: Vec<(Letter, Rejection)>,
    to: Option<String>,
}

/// Why a dead letter cannot be redriven.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Rejection {
    /// The dead letter names no origin topic, and no destination was given.
    NoOrigin,
    /// The dead letter was stored without its payload, and the original message is gone.
    PayloadGone,
    /// Sending the dead letter would overtake a rejected dead letter with the same [routing
    /// key](Letter::routing_key).
    KeyBlocked,
}

impl Redrive {
    /// Prepares to send the dead letters, in this order, to the topic `to` or else to their
    /// origins. Fetches payloads that the sink left out. Writes nothing.
    ///
    /// Every group that reads a destination would receive the messages, and a group that has
    /// already applied them would end on old states. So a destination may have only one group.
    ///
    /// # Errors
    ///
    /// Another group reads a destination, or the client cannot list the groups of a topic on which
    /// the messages have failed. Otherwise as [`plan_for_all_groups`](Self::plan_for_all_groups).
    pub fn plan(
        client: &mut dyn TopicClient,
        letters: Vec<Letter>,
        to: Option<&str>,
    ) -> Result<Self, SourceError> {
        let plan = Self::plan_for_all_groups(client, letters, to)?;
        readers::check(&plan, client)?;
        Ok(plan)
    }

    /// Like [`plan`](Self::plan), whichever groups read the destinations.
    ///
    /// # Errors
    ///
    /// A destination does not exist or is the dead-letter topic itself, or a request fails.
    pub fn plan_for_all_groups(
        client: &mut dyn TopicClient,
        letters: Vec<Letter>,
        to: Option<&str>,
    ) -> Result<Self, SourceError> {
        let mut plan = Self { letters: Vec::new(), rejected: Vec::new(), to: to.map(Into::into) };
        let mut topics = Topics { client, queues: HashMap::new() };
        let mut blocked = HashSet::new();
        for mut letter in letters {
            let Some(topic) = plan.destination(&letter).map(str::to_owned) else {
                plan.rejected.push((letter, Rejection::NoOrigin));
                continue;
            };
            if topic == letter.message().queue().topic() {
                let text = format!("redrive to {topic:?}: that is the dead-letter topic itself");
                return Err(SourceError::fatal(text));
            }
            topics.queues(&topic)?;
            let lane = (topic, letter.routing_key().map(Cow::into_owned));
            if blocked.contains(&lane) {
                plan.rejected.push((letter, Rejection::KeyBlocked));
                continue;
            }
            if let Some(size) = letter.payload_left_out() {
                let Some(payload) = topics.original_payload(&letter, size)? else {
                    blocked.insert(lane);
                    plan.rejected.push((letter, Rejection::PayloadGone));
                    continue;
                };
                letter = Letter::new(letter.message().clone().with_payload(payload));
            }
            plan.letters.push(letter);
        }
        Ok(plan)
    }

    /// The dead letters that [`send`](Self::send) sends, in order.
    pub fn letters(&self) -> &[Letter] {
        &self.letters
    }

    /// The dead letters that cannot be sent.
    pub fn rejected(&self) -> &[(Letter, Rejection)] {
        &self.rejected
    }

    /// The topic that a dead letter goes to.
    pub fn destination<'a>(&'a self, letter: &'a Letter) -> Option<&'a str> {
        self.to.as_deref().or_else(|| letter.origin_topic())
    }

    /// Sends the dead letters in batches of up to 500, and calls `stored` with each confirmed
    /// batch.
    ///
    /// # Errors
    ///
    /// Fails like [`send_accepted`](Self::send_accepted). If the broker has refused a dead letter,
    /// all other dead letters are still sent, and then a fatal error names the first refused dead
    /// letter.
    pub fn send(
        &self,
        client: &mut dyn TopicClient,
        stored: impl FnMut(&[Letter]) -> Result<(), SourceError>,
    ) -> Result<(), SourceError> {
        let refused = self.send_accepted(client, stored)?;
        let Some((first, error)) = refused.first() else { return Ok(()) };
        let key = first.routing_key();
        let key = key.as_deref().map(String::from_utf8_lossy);
        let key = key.map_or_else(|| "no key".to_owned(), |key| format!("key {key:?}"));
        let (count, total, id) = (refused.len(), self.letters.len(), first.id());
        let text =
            format!("redrive: {count} of {total} letters were not sent, first {id} with {key}");
        Err(SourceError::fatal(text).caused_by(error.clone()))
    }

    /// As [`send`](Self::send), but returns the dead letters that were not sent, with the reasons.
    ///
    /// If the broker permanently refuses a letter, for example as too large, the later letters of
    /// its key are left out too, and other keys continue. The letters that precede the refused
    /// letter in its batch may be stored twice.
    ///
    /// # Errors
    ///
    /// Stops at a retryable error of the client, or any error of `stored`. Part of the next batch
    /// may be stored.
    pub fn send_accepted(
        &self,
        client: &mut dyn TopicClient,
        mut stored: impl FnMut(&[Letter]) -> Result<(), SourceError>,
    ) -> Result<Vec<(Letter, SourceError)>, SourceError> {
        let lane = |letter| (self.destination(letter), letter.routing_key());
        let (mut refused, mut blocked) = (Vec::new(), HashSet::new());
        // After a batch was refused, its dead letters are sent one by one to find the cause.
        let (mut next, mut singly_until) = (0, 0);
        while let rest @ [first, ..] = &self.letters[next..] {
            if blocked.contains(&lane(first)) {
                refused
                    .push((first.clone(), SourceError::fatal(Rejection::KeyBlocked.to_string())));
                next += 1;
                continue;
            }
            let mut bytes = 0;
            let most = if next < singly_until { 1 } else { BATCH_MESSAGES };
            let fitting = rest.iter().take(most).take_while(|letter| {
                bytes += letter.message().size();
                bytes <= BATCH_BYTES && !blocked.contains(&lane(letter))
            });
            let batch = &rest[..fitting.count().max(1)];
            match self.publish(client, batch) {
                Ok(()) => stored(batch)?,
                Err(error) if error.is_retryable() => return Err(error),
                Err(_) if batch.len() > 1 => {
                    singly_until = next + batch.len();
                    continue;
                }
                Err(error) => {
                    blocked.insert(lane(first));
                    refused.push((first.clone(), error));
                }
            }
            next += batch.len();
        }
        Ok(refused)
    }

    fn publish(&self, client: &mut dyn TopicClient, batch: &[Letter]) -> Result<(), SourceError> {
        let mut by_topic: HashMap<&str, Vec<Message>> = HashMap::new();
        for letter in batch {
            let topic = self.destination(letter).unwrap_or_default();
            by_topic.entry(topic).or_default().push(letter.restored());
        }
        by_topic.iter().try_for_each(|(topic, messages)| client.publish(topic, messages))
    }
}

/// Wraps a client and caches the queues of each topic.
struct Topics<'a> {
    client: &'a mut dyn TopicClient,
    queues: HashMap<String, Vec<(QueueId, Range<Position>)>>,
}

impl Topics<'_> {
    fn queues(&mut self, topic: &str) -> Result<&[(QueueId, Range<Position>)], SourceError> {
        if !self.queues.contains_key(topic) {
            self.queues.insert(topic.to_owned(), self.client.queues(topic)?);
        }
        Ok(&self.queues[topic])
    }

    /// If the sink left the payload out, fetches it from the original message. A dead letter that
    /// passed through a retry topic has two origins, and only the first may have the payload. So
    /// both origins are tried.
    fn original_payload(
        &mut self,
        letter: &Letter,
        size: usize,
    ) -> Result<Option<Bytes>, SourceError> {
        for (queue, offset) in [letter.origin(), letter.first_origin()].into_iter().flatten() {
            let from = Position::from(offset);
            let queues = match self.queues(queue.topic()) {
                Err(error) if error.is_fatal() => continue,
                queues => queues?,
            };
            if !queues.iter().any(|(known, range)| *known == queue && range.contains(&from)) {
                continue;
            }
            let found = read_range(self.client, queue, from..offset.next()).next().transpose()?;
            // Check that it is the same message, because a recreated topic has another message at
            // that offset.
            let found = found.filter(|message| message.key() == letter.message().key());
            let payload = found.as_ref().and_then(Message::payload);
            if let Some(payload) = payload.filter(|payload| payload.len() == size) {
                return Ok(Some(Bytes::copy_from_slice(payload)));
            }
        }
        Ok(None)
    }
}

impl fmt::Display for Rejection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::NoOrigin => "it names no origin topic, so it needs a destination",
            Self::PayloadGone => "it has no payload, and the original is unreadable or gone",
            Self::KeyBlocked => "an earlier dead letter of its key cannot be sent",
        })
    }
}
