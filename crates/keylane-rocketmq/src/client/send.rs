//! Sending messages.

use keylane_source::{Position, QueueId};

use super::{Client, now_ms};
use crate::batch::{Feature, NEEDS_KEYS, PROPERTIES_MAX, lacks_keys};
use crate::wire::properties::{KEYS, SHARDING_KEY};
use crate::wire::{reply, request};
use crate::{Error, Outgoing};

/// The producer group of the messages that this client sends. Brokers use it only for transactions.
pub(crate) const PRODUCER_GROUP: &str = "keylane";

/// Where a message was stored.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Sent {
    /// The message id that the broker assigned.
    pub message_id: String,
    /// The queue.
    pub queue: QueueId,
    /// The message's offset, or for a batch that of its first message.
    pub offset: Position,
}

/// Where a message was stored, and how durably.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Receipt {
    /// Where the master stored the message.
    pub sent: Sent,
    /// Whether the message was flushed and replicated.
    pub durability: Durability,
}

/// Whether a stored message is as durable as the broker's configuration requires.
///
/// In every case the master has the message, so sending it again may duplicate it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
#[doc(alias = "SendStatus")]
pub enum Durability {
    /// `SEND_OK`. A broker that flushes and replicates asynchronously always reports this.
    AsConfigured,
    /// `FLUSH_DISK_TIMEOUT`: a power failure may lose the message.
    FlushTimedOut,
    /// `FLUSH_SLAVE_TIMEOUT`: a failover may lose the message.
    ReplicationTimedOut,
    /// `SLAVE_NOT_AVAILABLE`: a failover may lose the message.
    ReplicaUnavailable,
}

impl Durability {
    /// Fails unless the message is as durable as configured.
    pub(crate) fn require(self) -> Result<(), Error> {
        let cause = match self {
            Self::AsConfigured => return Ok(()),
            Self::FlushTimedOut => "the master has not flushed it in time",
            Self::ReplicationTimedOut => "no slave has confirmed it in time",
            Self::ReplicaUnavailable => "the master is a SYNC_MASTER, and no slave is available",
        };
        Err(Error::timeout(format!("stored, but not durably: {cause}")))
    }
}

impl Receipt {
    fn if_durable(self) -> Result<Self, Error> {
        match self.durability.require() {
            Ok(()) => Ok(self),
            Err(error) => Err(error.context(format_args!("send to {}", self.sent.queue))),
        }
    }
}

impl Client {
    /// Sends a message to a queue.
    ///
    /// # Errors
    ///
    /// The body is empty, which brokers accept only in a batch; a property cannot be encoded; or
    /// the request fails. After a timeout the message may have been stored. It is also a timeout if
    /// the master has not flushed or replicated the message as its configuration requires.
    pub fn send(&self, queue: QueueId, message: &Outgoing) -> Result<Sent, Error> {
        Ok(self.send_with_receipt(queue, message)?.if_durable()?.sent)
    }

    /// Sends a message to a queue, and reports its [`Durability`].
    ///
    /// # Errors
    ///
    /// Fails like [`send`](Self::send), except if the message is stored but not durable.
    pub fn send_with_receipt(&self, queue: QueueId, message: &Outgoing) -> Result<Receipt, Error> {
        check(queue, std::slice::from_ref(message))?;
        if message.body().is_empty() {
            let error =
                format!("send to {queue}: an empty body, which brokers accept only in a batch");
            return Err(Error::configuration(error));
        }
        let request = request::send(PRODUCER_GROUP, queue.into(), message, None, now_ms());
        Ok(stored(queue, self.at_queue(queue, request, reply::sent)?))
    }

    /// Sends a message to the [queue](crate::Route::queue_for) of its
    /// [sharding key](Outgoing::sharding_key). A failed send is not retried on another queue.
    ///
    /// # Errors
    ///
    /// Fails like [`send`](Self::send), or if the message has no sharding key or the topic has no
    /// writable queue.
    pub fn send_sharded(&self, topic: &str, message: &Outgoing) -> Result<Receipt, Error> {
        let key = message.get(SHARDING_KEY).ok_or_else(|| {
            Error::configuration(format!("send to {topic}: Outgoing::sharding_key is not set"))
        })?;
        let queue = self.recent_route(topic)?.queue_for(key);
        let unwritable = || Error::unreachable(format!("send to {topic}: no queue is writable"));
        self.send_with_receipt(queue.ok_or_else(unwritable)?, message)?.if_durable()
    }

    /// Sends messages to a queue atomically, in this order.
    ///
    /// # Errors
    ///
    /// Fails like [`send`](Self::send), or if the batch exceeds the broker's limit (by default
    /// 4 MiB). It also fails if a message has a delay, a transaction, a priority or a lite topic,
    /// which brokers ignore in a batch.
    ///
    /// A compaction topic drops the messages of a batch that have no [key](Outgoing::key), so such
    /// a batch fails too. That needs the topic's settings, which a client cannot read through a
    /// proxy or without the permission GET.
    pub fn send_batch(&self, queue: QueueId, messages: &[Outgoing]) -> Result<Sent, Error> {
        Ok(self.send_batch_with_receipt(queue, messages)?.if_durable()?.sent)
    }

    /// Sends a batch, and reports its [`Durability`].
    ///
    /// # Errors
    ///
    /// Fails like [`send_batch`](Self::send_batch), except if the batch is stored but not durable.
    pub fn send_batch_with_receipt(
        &self,
        queue: QueueId,
        messages: &[Outgoing],
    ) -> Result<Receipt, Error> {
        check(queue, messages)?;
        if let Some(fault) = messages.iter().find_map(fault_in_batch) {
            return Err(Error::configuration(format!("send to {queue}: {fault}")));
        }
        let is_keyless = |message: &Outgoing| lacks_keys(message.get(KEYS).map(str::as_bytes));
        if messages.iter().any(is_keyless) && self.is_compacted(queue)? {
            let topic = queue.topic();
            return Err(Error::configuration(format!(
                "send to {queue}: {topic:?} {NEEDS_KEYS}; set Outgoing::key"
            )));
        }
        let request = request::send_batch(PRODUCER_GROUP, queue.into(), messages, 0, now_ms())
            .map_err(|error| Error::from(error).context(format_args!("send to {queue}")))?;
        let sent = self.at_queue(queue, request, reply::sent);
        Ok(stored(queue, sent.inspect_err(|_| self.0.keyless_topics.forget(queue))?))
    }
}

/// Returns the reason why the message cannot be part of a batch, if there is one.
fn fault_in_batch(message: &Outgoing) -> Option<String> {
    let mut length = 0;
    for (name, value) in &message.properties {
        if let Some(feature) = Feature::of(name.as_bytes(), value.as_bytes(), now_ms) {
            return Some(format!("a message in a batch cannot have {feature}: send it alone"));
        }
        length += name.len() + value.len() + 2;
    }
    (length > PROPERTIES_MAX).then(|| {
        format!(
            "a message has {length} bytes of properties: at most {PROPERTIES_MAX} fit in a batch"
        )
    })
}

fn check(queue: QueueId, messages: &[Outgoing]) -> Result<(), Error> {
    match messages.iter().find_map(Outgoing::fault) {
        None if messages.is_empty() => {
            Err(Error::configuration(format!("send to {queue}: an empty batch")))
        }
        None => Ok(()),
        Some(fault) => Err(Error::configuration(format!("send to {queue}: {fault}"))),
    }
}

fn stored(queue: QueueId, sent: reply::Sent) -> Receipt {
    let reply::Sent { message_id, queue: index, offset, durability } = sent;
    let queue = QueueId::on_broker(queue.topic(), queue.broker().unwrap_or_default(), index);
    Receipt { sent: Sent { message_id, queue, offset }, durability }
}
