//! Computes origin ids, which identify a message across redeliveries. Users store them, so their
//! computation must never change.

use std::borrow::Cow;

use xxhash_rust::xxh3::{Xxh3Default, xxh3_128};

use crate::headers::HeadersBuilder;
use crate::message::RETRY_PREFIX;
use crate::{DeadLetter, Headers, Message};

/// The header that stores where a message was first stored (see [`first_place`]), if the origin
/// headers cannot hold that location. RocketMQ keeps only one value per header name, and a redrive
/// needs the origin headers to name its destination topic.
pub const FIRST_PLACE: &str = "keylane.first_place";
/// The property with the id that a RocketMQ producer assigns.
pub const UNIQ_KEY: &str = "UNIQ_KEY";
/// The header with the broker's id of a RocketMQ message that was produced without a `UNIQ_KEY`.
pub const BROKER_ID: &str = "keylane.message_id";
/// The headers that record where the message first failed. A redriven message keeps these headers,
/// so that the message can be identified and ordered if it fails again.
pub(crate) const ORIGIN: [&str; 5] = [
    DeadLetter::ORIGIN_TOPIC,
    DeadLetter::ORIGIN_BROKER,
    DeadLetter::ORIGIN_PARTITION,
    DeadLetter::ORIGIN_OFFSET,
    DeadLetter::ORIGIN_TIMESTAMP,
];
pub(crate) const ROCKETMQ_REASON: &str = "keylane.reason";

impl Message {
    /// An id that stays the same across retries, restarts, seeks, dead-lettering and redrives: 32
    /// hexadecimal digits, which fit a `uuid` column. To apply each message once, store the id in
    /// the transaction that applies it, and skip a message whose id is stored.
    ///
    /// It is a hash of the message's content, and of the queue, offset and timestamp at which it
    /// was first stored. So equal messages have different ids, also within a producer's batch. To
    /// recognize a message that a producer has sent twice, use
    /// [`origin_id_from`](Self::origin_id_from).
    ///
    /// With `newest_per_key`, compare versions instead: skipping stored ids can leave an old state.
    ///
    /// ```
    /// use keylane_source::{Message, Offset, QueueId};
    ///
    /// let queue = QueueId::new("deposits", 0);
    /// let deposit = |at| Message::new(queue, Offset::new(at).unwrap()).with_payload("+5");
    /// assert_eq!(deposit(7).origin_id(), deposit(7).with_broker_redeliveries(3).origin_id());
    /// assert_ne!(deposit(7).origin_id(), deposit(8).origin_id());
    /// ```
    #[doc(alias("idempotency_key", "message_id"))]
    pub fn origin_id(&self) -> String {
        // Hash the content too, because the location alone is not unique. A mirror can shift
        // offsets, so that another message with the same timestamp gets this offset. Also, a
        // handler may copy origin headers to its output. The key is left out on RocketMQ, where the
        // key depends on a consumer setting.
        let key = self.key().filter(|_| self.queue().broker().is_none());
        let content = [key, self.payload()].map(Option::unwrap_or_default);
        hash(place(self).iter().map(|part| &**part).chain(content))
    }

    /// Returns an [origin id](Self::origin_id) that also survives a resend by the producer: a hash
    /// of the message's first topic and of the event id in this header. If the header is missing,
    /// empty or 0, returns the usual origin id.
    ///
    /// The header must differ for each event, or a later event is mistaken for a duplicate. For
    /// RocketMQ's `UNIQ_KEY`, the payload is hashed too, but prefer an id of your own: a Go client's
    /// batch can share that value, and Java keeps it when a `Message` object is sent again.
    ///
    /// ```
    /// use keylane_source::{Message, Offset, QueueId};
    ///
    /// let copy = |at| {
    ///     Message::new(QueueId::new("deposits", 0), Offset::new(at).unwrap())
    ///         .with_headers([("id", Some("event-41"))].into_iter().collect())
    /// };
    /// assert_eq!(copy(7).origin_id_from("id"), copy(8).origin_id_from("id"));
    /// ```
    pub fn origin_id_from(&self, header: &str) -> String {
        from_event_id(self, event_id(self, header).as_deref())
    }
}

/// Returns the origin id derived from the event id `id`, or the usual origin id if `id` is `None`.
pub fn from_event_id(message: &Message, id: Option<&[u8]>) -> String {
    // Hash the topic too: topics can number their events independently, and a collision would lose
    // a message.
    id.map_or_else(|| message.origin_id(), |id| hash([first_topic(message), id]))
}

/// Returns the event id in the header `name`, or `None` if it is missing or unset.
pub fn event_id<'a>(message: &'a Message, name: &str) -> Option<Cow<'a, [u8]>> {
    if name != UNIQ_KEY {
        return message.headers().last(name)?.filter(|id| is_set(id)).map(Cow::from);
    }
    let is_producers = |id: &&[u8]| !id.is_empty() && header(message, BROKER_ID) != Some(id);
    let id = header(message, UNIQ_KEY).filter(is_producers)?;
    // When the broker copies a batched message, the copy gets the id of the whole batch. Adding the
    // payload's hash distinguishes the messages of that batch.
    let payload = xxh3_128(message.payload().unwrap_or_default());
    Some([id, &payload.to_le_bytes()].concat().into())
}

/// Returns whether an event id has a `:`-separated part that is neither empty nor 0. Protobuf
/// decodes an unset field as empty or 0, so all messages without an id would otherwise count as
/// duplicates of each other.
pub fn is_set(id: &[u8]) -> bool {
    id.split(|byte| *byte == b':').any(|part| !matches!(part, b"" | b"0"))
}

/// Returns the value for the [`FIRST_PLACE`] header that gives a copy the same origin id as
/// `message`.
pub fn first_place(message: &Message) -> String {
    // The broker is last, because only its name can contain the separator.
    let [topic, broker, index, offset, timestamp] = place(message);
    String::from_utf8_lossy(&[topic, index, offset, timestamp, broker].join(&b' ')).into_owned()
}

/// Returns the headers for a new message in `topic`. They name an origin only if that message is a
/// dead letter, or the redrive of one.
pub(crate) fn without_foreign_origin(headers: Headers, topic: &str) -> Headers {
    let is_origin =
        |name: &[u8]| ORIGIN.iter().chain(&[FIRST_PLACE]).any(|origin| origin.as_bytes() == name);
    if !headers.iter().any(|(name, _)| is_origin(name))
        || headers.first(DeadLetter::ORIGIN_TOPIC).flatten() == Some(topic.as_bytes())
        || [DeadLetter::REASON, ROCKETMQ_REASON].iter().any(|name| headers.get(name).is_some())
    {
        return headers;
    }
    let mut kept = HeadersBuilder::default();
    for (name, value) in headers.iter().filter(|(name, _)| !is_origin(name)) {
        kept.push(name, value);
    }
    kept.finish()
}

fn stored_first_place(message: &Message) -> Option<[&[u8]; 5]> {
    let mut parts = header(message, FIRST_PLACE)?.splitn(5, |byte| *byte == b' ');
    let [topic, index, offset, timestamp, broker] = std::array::from_fn(|_| parts.next());
    Some([topic?, broker?, index?, offset?, timestamp?])
}

/// Returns the message's original topic, broker, partition, offset and timestamp.
fn place(message: &Message) -> [Cow<'_, [u8]>; 5] {
    let number = |number: &dyn ToString| Cow::from(number.to_string().into_bytes());
    let timestamp = || number(&message.timestamp_ms().unwrap_or(-1));
    // Use the first value of each origin header. Each dead-lettering appends new values, and a
    // redrive keeps only the first.
    let of_letter = || {
        let header = |name| header(message, name).map(Cow::from);
        Some([
            header(DeadLetter::ORIGIN_TOPIC)?,
            header(DeadLetter::ORIGIN_BROKER).unwrap_or_default(),
            header(DeadLetter::ORIGIN_PARTITION)?,
            header(DeadLetter::ORIGIN_OFFSET)?,
            header(DeadLetter::ORIGIN_TIMESTAMP).unwrap_or_else(timestamp),
        ])
    };
    let own = || {
        let queue = message.queue();
        let names = [queue.topic(), queue.broker().unwrap_or_default()];
        let [topic, broker] = names.map(|name| Cow::from(name.as_bytes()));
        [topic, broker, number(&queue.index()), number(&message.offset()), timestamp()]
    };
    stored_first_place(message).map(|it| it.map(Cow::from)).or_else(of_letter).unwrap_or_else(own)
}

fn first_topic(message: &Message) -> &[u8] {
    stored_first_place(message)
        .map(|[topic, ..]| topic)
        .filter(|topic| !topic.starts_with(RETRY_PREFIX.as_bytes()))
        .or_else(|| header(message, DeadLetter::ORIGIN_TOPIC))
        .unwrap_or(message.topic().as_bytes())
}

fn header<'a>(message: &'a Message, name: &str) -> Option<&'a [u8]> {
    message.headers().first(name).flatten()
}

fn hash<'a>(parts: impl IntoIterator<Item = &'a [u8]>) -> String {
    let mut hash = Xxh3Default::new();
    for part in parts {
        hash.update(&(part.len() as u64).to_le_bytes());
        hash.update(part);
    }
    format!("{:032x}", hash.digest128())
}
