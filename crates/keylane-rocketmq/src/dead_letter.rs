//! Dead letters, stored where Java's consumers store them, or in an ordinary topic.

use std::thread::{self, JoinHandle};

use bytes::Bytes;
use crossbeam_channel::Sender;
use keylane_source::origin::{FIRST_PLACE, first_place};
use keylane_source::{Ack, DeadLetter, DeadLetterSink, Message};

use crate::client::Client;
use crate::config::{RETRY_PREFIX, check_name};
use crate::source::fetch::decode::{FLAG, MESSAGE_ID};
use crate::wire::properties::{
    DELAY, DLQ_ORIGIN_ID, DLQ_ORIGIN_TOPIC, MAX_RECONSUME_TIMES, ORIGIN_ID, RECONSUME_TIME,
    RETRY_TOPIC, TRANSACTION_PREPARED, TRANSFER, UNIQUE_ID, is_plain,
};
use crate::{Access, Config, Error, Outgoing};
use writer::{Destination, Pending, WAITING_MAX, Writer};

mod undurable;
mod writer;

pub(crate) use undurable::Undurable;

/// The property that says why a message was dead-lettered.
pub(crate) const REASON: &str = "keylane.reason";
/// The property that marks a dead letter whose message had no body.
const EMPTY_BODY: &str = "keylane.empty_body";
/// The most bytes of the reason that are kept. Brokers limit a message's properties to 32 KiB in
/// total.
const REASON_MAX: usize = 1024;

/// Stores dead letters in the group's dead-letter topic, `%DLQ%group`, or in an
/// [ordinary topic](Config::dead_letters_in). Create it with [`Config::dead_letters`].
///
/// As in Java's orderly consumer, a letter is sent to the group's retry topic with its retries
/// exhausted, and the broker moves it to the dead-letter topic, which it creates if necessary. The
/// letter goes to the message's own broker, or to another broker of the topic if that fails. Each
/// letter is acknowledged once it is stored as durably as the broker's configuration requires. Any
/// letters that have queued up meanwhile are then sent as one batch, directly to the dead-letter
/// topic. If the broker refuses the batch, the letters are sent one by one.
///
/// All properties are kept. `RETRY_TOPIC` and `DLQ_ORIGIN_TOPIC` name the topic,
/// `ORIGIN_MESSAGE_ID` and `DLQ_ORIGIN_MESSAGE_ID` the message, and `keylane.reason` the reason.
/// The properties `keylane-origin-*` name the queue and offset of the first failure, and two more
/// properties hold the [routing key and tenant](DeadLetter::label_headers). Brokers reject an empty
/// body, so it is replaced by one zero byte and marked with the property `keylane.empty_body`.
///
/// ```no_run
/// use keylane_rocketmq::{Config, RocketMqSource};
///
/// let config = Config::new(["127.0.0.1:9876"], "billing").subscribe("orders", "*");
/// let sink = config.dead_letters()?;
/// let source = RocketMqSource::new(config)?;
/// # Ok::<(), keylane_rocketmq::Error>(())
/// ```
#[doc(alias("dlq"))]
#[derive(Debug)]
pub struct RocketMqDeadLetters {
    /// The thread that stores dead letters, and its input; `None` once the sink is closed.
    writer: Option<(Sender<Pending>, JoinHandle<()>)>,
}

impl Config {
    /// Creates a sink for the group's dead-letter topic, with this configuration's name servers,
    /// credentials and TLS.
    ///
    /// # Errors
    ///
    /// Fails like [`RocketMqDeadLetters::with_access`].
    pub fn dead_letters(&self) -> Result<RocketMqDeadLetters, Error> {
        RocketMqDeadLetters::with_access(&self.name_servers, &self.group, self.access.clone())
    }

    /// Like [`dead_letters`](Self::dead_letters), for an ordinary topic, which must exist.
    ///
    /// # Errors
    ///
    /// Fails like [`RocketMqDeadLetters::to_topic`].
    pub fn dead_letters_in(&self, topic: impl Into<String>) -> Result<RocketMqDeadLetters, Error> {
        RocketMqDeadLetters::to_topic(&self.name_servers, topic, self.access.clone())
    }
}

impl RocketMqDeadLetters {
    /// Creates a sink for the dead letters of this group, where no [`Config`] is at hand. It
    /// connects when the first letter is sent. Requires SUB on the group, and for batches PUB on
    /// the dead-letter topic.
    ///
    /// # Errors
    ///
    /// There is no name server, one is not `host:port`, the group name is invalid, or the keys or
    /// certificates cannot be used.
    pub fn with_access<S: Into<String>>(
        name_servers: impl IntoIterator<Item = S>,
        group: impl Into<String>,
        access: Access,
    ) -> Result<Self, Error> {
        let group = group.into();
        check_name("group", &group, crate::config::GROUP_MAX)?;
        Self::start(Client::with_access(name_servers, access)?, Destination::Group(group))
    }

    /// Creates a sink that stores dead letters in an ordinary topic, which must exist. Requires PUB
    /// on it.
    ///
    /// Use it where a provider discards a group's dead letters, or does not let you read them. The
    /// letters have the same properties, and go to the first queue on the message's own broker, or
    /// else on another broker. A message that was read from this topic is not written back to it.
    ///
    /// ```no_run
    /// use keylane_rocketmq::{Access, RocketMqDeadLetters};
    ///
    /// let sink = RocketMqDeadLetters::to_topic(["127.0.0.1:9876"], "orders-dead", Access::new())?;
    /// # Ok::<(), keylane_rocketmq::Error>(())
    /// ```
    ///
    /// # Errors
    ///
    /// Fails like [`with_access`](Self::with_access), or if the topic name is invalid or names a
    /// retry topic.
    pub fn to_topic<S: Into<String>>(
        name_servers: impl IntoIterator<Item = S>,
        topic: impl Into<String>,
        access: Access,
    ) -> Result<Self, Error> {
        let topic = topic.into();
        check_name("dead-letter topic", &topic, crate::config::TOPIC_MAX)?;
        if topic.starts_with(RETRY_PREFIX) {
            return Err(Error::configuration(format!(
                "dead-letter topic {topic:?}: a retry topic would redeliver the letters"
            )));
        }
        Self::start(Client::with_access(name_servers, access)?, Destination::Topic(topic))
    }

    fn start(client: Client, destination: Destination) -> Result<Self, Error> {
        let mut writer = Writer::new(client, destination);
        let (sender, letters) = crossbeam_channel::bounded(WAITING_MAX);
        let thread = thread::Builder::new().name("keylane-rocketmq-letters".to_owned());
        let thread = thread.spawn(move || writer.run(&letters));
        let failed = |error| Error::unreachable(format!("start the dead-letter thread: {error}"));
        Ok(Self { writer: Some((sender, thread.map_err(failed)?)) })
    }
}

impl DeadLetterSink for RocketMqDeadLetters {
    fn send(&mut self, letter: DeadLetter, ack: Ack) {
        // Without a writer the acknowledgement is dropped, which reports a failure.
        if let Some((sender, _)) = &self.writer {
            drop(sender.send((letter, ack)));
        }
    }

    /// Waits until every dead letter is acknowledged.
    fn close(&mut self) {
        if let Some((sender, thread)) = self.writer.take() {
            drop(sender);
            drop(thread.join());
        }
    }
}

impl Drop for RocketMqDeadLetters {
    fn drop(&mut self) {
        self.close();
    }
}

fn outgoing(letter: &DeadLetter) -> Outgoing {
    let message = &letter.message;
    let payload = message.payload_bytes().cloned().unwrap_or_default();
    let is_empty = payload.is_empty();
    let body = if is_empty { Bytes::from_static(b"\0") } else { payload };
    let dead = with_origin(copy(message, body), message);
    let dead = letter.label_headers().fold(dead, |dead, (name, value)| dead.property(name, value));
    let header = |name: &str| message.headers().first(name).flatten().map(text);
    let topic = header(RETRY_TOPIC).unwrap_or_else(|| message.queue().topic().to_owned());
    let id = header(ORIGIN_ID).or_else(|| header(UNIQUE_ID)).or_else(|| header(MESSAGE_ID));
    let id = id.unwrap_or_default();
    let reason: String = letter.reason.to_string().chars().filter(|c| !c.is_control()).collect();
    let reason = &reason[..reason.floor_char_boundary(REASON_MAX)];
    dead.property(EMPTY_BODY, if is_empty { "true" } else { "" })
        .property(RETRY_TOPIC, &topic)
        .property(ORIGIN_ID, &id)
        .property(DLQ_ORIGIN_TOPIC, &topic)
        .property(DLQ_ORIGIN_ID, &id)
        .property(REASON, reason)
}

/// Records the queue and offset at which the message first failed, so that a redrive keeps the
/// message's queue and order.
fn with_origin(dead: Outgoing, message: &Message) -> Outgoing {
    let queue = message.queue();
    let is_retry = dead.get(RETRY_TOPIC).is_some();
    let dead = match dead.get(DeadLetter::ORIGIN_TOPIC) {
        Some(topic) if is_retry || topic == queue.topic() => return dead,
        // In the next two cases, the origin id computed from the dead letter's origin headers would
        // differ from the message's origin id. The `FIRST_PLACE` header preserves the original id.
        None if is_retry => return dead.property(FIRST_PLACE, first_place(message)),
        Some(_) => dead.property(FIRST_PLACE, first_place(message)),
        None => dead,
    };
    dead.property(DeadLetter::ORIGIN_TOPIC, queue.topic())
        .property(DeadLetter::ORIGIN_BROKER, queue.broker().unwrap_or_default())
        .property(DeadLetter::ORIGIN_PARTITION, queue.index().to_string())
        .property(DeadLetter::ORIGIN_OFFSET, message.offset().to_string())
        .property(DeadLetter::ORIGIN_TIMESTAMP, message.timestamp_ms().unwrap_or(-1).to_string())
}

/// Copies a stored message for sending again, without its dead-letter and scheduled-delivery
/// properties.
pub(crate) fn copy_for_redrive(message: &Message) -> Outgoing {
    let body = message.payload_bytes().filter(|_| message.headers().get(EMPTY_BODY).is_none());
    let mut outgoing = copy(message, body.cloned().unwrap_or_default());
    // Restore the message's own id. A dead letter that was written by release 0.1.7 or earlier can
    // have the id of its batch instead.
    if let (Some(stored), Some(own)) = (outgoing.get(UNIQUE_ID), outgoing.get(DLQ_ORIGIN_ID))
        && producer(stored).is_some_and(|it| producer(own) == Some(it))
    {
        let own = own.to_owned();
        outgoing = outgoing.property(UNIQUE_ID, own);
    }
    let marks = [
        EMPTY_BODY,
        TRANSFER,
        RETRY_TOPIC,
        DLQ_ORIGIN_TOPIC,
        DLQ_ORIGIN_ID,
        "REAL_TOPIC",
        "REAL_QID",
    ];
    outgoing
        .properties
        .retain(|(name, _)| !marks.contains(&&name[..]) && !name.starts_with("TIMER_"));
    outgoing
}

/// Returns the part of a Java message id that identifies the producer: its address, process and
/// class loader. The last 12 digits are a time and a counter.
fn producer(id: &str) -> Option<&str> {
    matches!(id.len(), 32 | 56).then(|| id.get(..id.len() - 12))?
}

/// Returns a message with this body, and with the properties and flag of `message`.
fn copy(message: &Message, body: Bytes) -> Outgoing {
    let mut copy = Outgoing::new(body);
    // Drop the properties that would delay the copy, or that the broker uses for its own
    // bookkeeping.
    let dropped = [DELAY, TRANSACTION_PREPARED, RECONSUME_TIME, MAX_RECONSUME_TIMES];
    for (name, value) in message.headers().iter() {
        let (name, value) = (text(name), text(value.unwrap_or_default()));
        if name == FLAG {
            copy.flag = value.parse().unwrap_or(0);
        } else if !dropped.contains(&&name[..]) && is_plain(&name) && is_plain(&value) {
            copy.properties.push((name, value));
        }
    }
    // Keep the original's id. Without `UNIQ_KEY`, the broker would give each copy a new id.
    match copy.get(MESSAGE_ID).filter(|_| copy.get(UNIQUE_ID).is_none()).map(str::to_owned) {
        Some(id) => copy.property(UNIQUE_ID, id),
        None => copy,
    }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use keylane_source::{DeadLetterReason, Headers, Offset, QueueId};

    fn letter(headers: &[(&'static str, &'static str)], reason: &str) -> DeadLetter {
        let headers: Headers = headers.iter().map(|(name, value)| (*name, Some(*value))).collect();
        let message = Message::new(QueueId::on_broker("t", "a", 1), Offset::ZERO)
            .with_payload("withdraw 5")
            .with_headers(headers);
        DeadLetter::new(message, 4, DeadLetterReason::Listener(reason.into()))
    }

    #[test]
    fn properties_are_kept_and_origins_added() {
        let headers = [
            ("KEYS", "account-9"),
            ("UNIQ_KEY", "U"),
            ("DELAY", "3"),
            ("TRAN_MSG", "true"),
            ("RECONSUME_TIME", "3"),
            ("MAX_RECONSUME_TIMES", "3"),
            ("keylane.flag", "7"),
        ];
        let dead = outgoing(&letter(&headers, "no\u{1} such account"));
        let pair = |name: &str, value: &str| (name.to_owned(), value.to_owned());
        assert_eq!(
            dead.properties,
            [
                pair("KEYS", "account-9"),
                pair("UNIQ_KEY", "U"),
                pair("keylane-origin-topic", "t"),
                pair("keylane-origin-broker", "a"),
                pair("keylane-origin-partition", "1"),
                pair("keylane-origin-offset", "0"),
                pair("keylane-origin-timestamp", "-1"),
                pair("RETRY_TOPIC", "t"),
                pair("ORIGIN_MESSAGE_ID", "U"),
                pair("DLQ_ORIGIN_TOPIC", "t"),
                pair("DLQ_ORIGIN_MESSAGE_ID", "U"),
                pair("keylane.reason", "given up by the listener: no such account"),
            ]
        );
        assert_eq!((dead.body(), dead.flag), (&b"withdraw 5"[..], 7));
        assert_eq!(dead.fault(), None);
    }

    #[test]
    fn a_message_that_was_retried_keeps_its_first_origin() {
        let headers = [("RETRY_TOPIC", "first"), ("ORIGIN_MESSAGE_ID", "O"), ("UNIQ_KEY", "U")];
        let dead = outgoing(&letter(&headers, ""));
        assert_eq!(dead.get("RETRY_TOPIC"), Some("first"));
        assert_eq!(dead.get("DLQ_ORIGIN_TOPIC"), Some("first"));
        assert_eq!(dead.get("ORIGIN_MESSAGE_ID"), Some("O"));
        let unnamed = outgoing(&letter(&[("keylane.message_id", "M")], ""));
        assert_eq!(unnamed.get("ORIGIN_MESSAGE_ID"), Some("M"));
        assert_eq!(["UNIQ_KEY", "keylane.message_id"].map(|it| unnamed.get(it)), [Some("M"); 2]);
    }

    #[test]
    fn a_binary_routing_key_and_an_empty_tenant_can_be_sent() {
        let mut letter = letter(&[("keylane-tenant", "earlier")], "");
        (letter.routing_key, letter.tenant) = (Some(b"\x01\xff"[..].into()), Some("".into()));
        let dead = outgoing(&letter);
        assert_eq!(dead.get("keylane-routing-key"), Some("%01%FF"));
        assert_eq!(dead.get("keylane-tenant"), Some("%"));
        assert_eq!(dead.fault(), None);
    }

    #[test]
    fn a_long_reason_is_cut() {
        let dead = outgoing(&letter(&[], &"é".repeat(2_000)));
        let reason = dead.get("keylane.reason").unwrap();
        assert!(reason.len() <= REASON_MAX && reason.len() > REASON_MAX - 2, "{}", reason.len());
    }
}
