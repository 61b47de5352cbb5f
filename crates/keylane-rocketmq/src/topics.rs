//! Reads and sends without joining a consumer group.

use std::collections::HashSet;
use std::ops::Range;

use keylane_source::{
    EndOffset, Fetch, Message, Position, QueueId, SeekTo, SourceError, TopicClient, Watermark,
};

use crate::batch::lacks_keys;
use crate::client::{PRODUCER_GROUP, Transfers, now_ms};
use crate::dead_letter::copy_for_redrive;
use crate::filter::Filter;
use crate::key::KeyRules;
use crate::source::fetch::decode::{Decoder, Gaps, Pulled, log_problems};
use crate::wire::code::response;
use crate::wire::frame::NO_REMARK;
use crate::wire::properties::KEYS;
use crate::wire::reply;
use crate::wire::request::{self, Pull};
use crate::{Client, Durability, Error, KeyFrom, Unreadable};

/// A group that is built into the broker.
pub(crate) const TOOLS_GROUP: &str = "TOOLS_CONSUMER";
const PULL_MESSAGES: usize = 1_024;
const PULL_BYTES: usize = 4 << 20;
/// The most messages per batch, and the largest size of a batched message. A full batch is then a
/// quarter of a broker's default size limit.
const BATCH: (usize, usize) = (128, 8 << 10);

/// A [`TopicClient`] for RocketMQ, to sample a topic or [redrive](keylane_source::redrive) dead
/// letters.
///
/// A published message's key selects its queue; consumers get the key from its headers.
#[derive(Debug)]
pub struct RocketMqTopics {
    client: Client,
    group: String,
    decoder: Decoder,
    transfers: Transfers,
    /// The topic that may be written while its route is read-only. See
    /// [`write_state_topic`](crate::service::write_state_topic).
    pub(crate) state_topic: Option<String>,
}

impl RocketMqTopics {
    /// Uses this client's connections and credentials.
    pub fn new(client: Client) -> Self {
        let decoder = Decoder {
            problems: log_problems(),
            keys: KeyRules::default(),
            tags: HashSet::new(),
            has_sql: false,
            unreadable: Unreadable::Stop,
        };
        Self {
            client,
            group: TOOLS_GROUP.to_owned(),
            decoder,
            transfers: Transfers::default(),
            state_topic: None,
        }
    }

    /// Sets the group that pull requests name, for access control. It is never joined, and nothing
    /// is committed. Default: the broker's built-in `TOOLS_CONSUMER`.
    ///
    /// Avoid a group that consumes the same topic: a broker reports an offset reset to only one
    /// pull.
    #[must_use]
    pub fn group(mut self, group: impl Into<String>) -> Self {
        self.group = group.into();
        self
    }

    /// Selects the property that is a message's key.
    #[must_use]
    pub fn key_from(mut self, key: KeyFrom) -> Self {
        self.decoder.keys.set_default(key);
        self
    }

    /// Overrides [`key_from`](Self::key_from) for one topic.
    #[must_use]
    pub fn topic_key(mut self, topic: impl Into<String>, key: KeyFrom) -> Self {
        self.decoder.keys.set(topic.into(), key);
        self
    }

    fn send(&self, queue: QueueId, message: &Message) -> Result<Durability, Error> {
        let outgoing = copy_for_redrive(message);
        if let Some(fault) = outgoing.fault() {
            return Err(Error::configuration(format!("send to {queue}: {fault}")));
        }
        // Only a batch stores an empty body uncompressed, but a compaction topic would drop it
        // without an error if it has no key.
        let has_keys = !lacks_keys(outgoing.get(KEYS).map(str::as_bytes));
        let request = match outgoing.body().is_empty() && has_keys {
            true => request::send_batch(PRODUCER_GROUP, queue.into(), &[outgoing], 0, now_ms())
                .map_err(|error| Error::from(error).context(format_args!("send to {queue}")))?,
            false => request::send(PRODUCER_GROUP, queue.into(), &outgoing, None, now_ms()),
        };
        let invoke = |request| self.client.at_queue(queue, request, reply::stored);
        self.transfers.send(queue.topic(), request, invoke)
    }

    /// Sends the messages as one batch. Returns `false` if the broker has refused the batch; it may
    /// still accept the messages one by one.
    fn publish_batch(&self, messages: &[Message]) -> Result<bool, SourceError> {
        let (queue, batch) =
            (messages[0].queue(), Vec::from_iter(messages.iter().map(copy_for_redrive)));
        if self.client.is_compacted(queue)? {
            return Ok(false);
        }
        let request = request::send_batch(PRODUCER_GROUP, queue.into(), &batch, 0, now_ms());
        match self.client.at_queue(queue, request.map_err(Error::from)?, reply::stored) {
            Ok(durability) => require_durable(queue, durability).map(|()| true),
            Err(error) if error.code().is_some() => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    fn publish_each(&self, topic: &str, messages: &[Message]) -> Result<(), SourceError> {
        let route = self.client.known_route(topic)?;
        let is_state_topic = self.state_topic.as_deref() == Some(topic);
        let accepting = if is_state_topic { route.readable() } else { route.writable() };
        for message in messages {
            let key = String::from_utf8_lossy(message.key().unwrap_or_default());
            let own = Some(message.queue()).filter(|queue| accepting.contains(queue));
            if own.is_none() && route.readable().contains(&message.queue()) {
                // Do not fall back to another queue, where the message could overtake dead letters
                // that were redriven earlier.
                return Err(SourceError::retryable(format!("{} is read-only", message.queue())));
            }
            let queue = own.or_else(|| route.queue_for(&key)).ok_or_else(|| {
                SourceError::retryable(format!("send to {topic}: no queue is writable"))
            })?;
            let durability = self.send(queue, message).map_err(|error| match error.code() {
                // For example a message that is too large. A retry cannot help.
                Some(response::MESSAGE_ILLEGAL) => SourceError::fatal(error.to_string()),
                _ => error.into(),
            })?;
            require_durable(queue, durability)?;
        }
        Ok(())
    }

    /// Returns whether the group has an offset in one of these queues. A broker may refuse the
    /// request for a group that does not exist.
    fn has_offsets(&self, group: &str, queues: &[QueueId]) -> Result<bool, Error> {
        for queue in queues {
            match self.client.committed(group, *queue) {
                Ok(Some(_)) => return Ok(true),
                Err(error) if error.code().is_none() => return Err(error),
                Ok(None) | Err(_) => {}
            }
        }
        Ok(false)
    }

    fn pull(&self, queue: QueueId, from: Position, gaps: Gaps) -> Result<Fetch, Error> {
        let everything = Filter::Expression("*".to_owned()).subscription(queue.topic(), 0);
        let request = request::pull(Pull {
            group: &self.group,
            queue,
            from,
            messages_max: PULL_MESSAGES,
            bytes_max: PULL_BYTES,
            hold_ms: 0,
            inline: Some(&everything),
        });
        let frame = self.client.at_queue(queue, request, |frame| Ok(frame.clone()))?;
        let (messages, position, end) = match self
            .decoder
            .read(&frame, queue, from, gaps, PULL_BYTES)?
        {
            Pulled::Found(found) if found.position == from && gaps == Gaps::Unconfirmed => {
                return self.pull(queue, from, Gaps::AcceptIfRepeated);
            }
            Pulled::Found(found) => (found.messages, found.position, found.end),
            Pulled::Nothing { position, end } => (Vec::new(), position, end),
            Pulled::Diverged(_) => unreachable!("the decoder checks no witness"),
            Pulled::OutOfRange { begin, end } => (Vec::new(), begin, EndOffset::At(end)),
            Pulled::Reset { to } => {
                return Err(Error::unreachable(format!("group {} was reset to {to}", self.group)));
            }
        };
        Ok(Fetch::new(queue, messages, position, end))
    }
}

impl TopicClient for RocketMqTopics {
    fn queues(&mut self, topic: &str) -> Result<Vec<(QueueId, Range<Position>)>, SourceError> {
        let client = &self.client;
        let route = client.route(topic)?;
        let is_read = |name| route.brokers().any(|(broker, _)| broker == name);
        if let Some((broker, _)) = route.masters().find(|(name, _)| !is_read(*name)) {
            let text =
                format!("topic {topic} is not readable on {broker}; set its permission to 6");
            return Err(SourceError::fatal(text));
        }
        let range = |&queue| Ok((queue, client.min_offset(queue)?..client.max_offset(queue)?));
        route.readable().iter().map(range).collect()
    }

    fn read(&mut self, queue: QueueId, from: Position) -> Result<Fetch, SourceError> {
        let fetch = self.pull(queue, from, Gaps::Unconfirmed);
        Ok(fetch.map_err(|error| error.context(format_args!("read {queue} at offset {from}")))?)
    }

    /// Returns a damaged message [as it is stored](Unreadable::AsStored), so that the caller can
    /// skip it.
    fn follow(
        &mut self,
        queue: QueueId,
        from: Position,
        _: std::time::Duration,
    ) -> Result<Fetch, SourceError> {
        let usual = std::mem::replace(&mut self.decoder.unreadable, Unreadable::AsStored);
        let fetch = self.read(queue, from);
        self.decoder.unreadable = usual;
        fetch
    }

    fn publish(&mut self, topic: &str, messages: &[Message]) -> Result<(), SourceError> {
        let route = self.client.known_route(topic)?;
        // Batch only messages without properties, because properties can give a message a type that
        // brokers reject in a batch.
        let is_plain = |it: &Message| {
            it.headers().is_empty()
                && it.size() <= BATCH.1
                && route.writable().contains(&it.queue())
        };
        let runs = messages.chunk_by(|a, b| a.queue() == b.queue() && is_plain(a) && is_plain(b));
        for batch in runs.flat_map(|run| run.chunks(BATCH.0)) {
            if batch.len() == 1 || !self.publish_batch(batch)? {
                self.publish_each(topic, batch)?;
            }
        }
        Ok(())
    }

    fn queue_ids(&mut self, topic: &str) -> Result<Vec<QueueId>, SourceError> {
        Ok(self.client.route(topic).map_err(to_source_error)?.readable().to_vec())
    }

    fn locate(&mut self, queue: QueueId, to: SeekTo) -> Result<Position, SourceError> {
        let position = match to {
            SeekTo::Position(position) => Ok(position),
            SeekTo::Earliest => self.client.min_offset(queue),
            SeekTo::Latest => self.client.max_offset(queue),
            SeekTo::TimestampMs(timestamp_ms) => self.client.search_offset(queue, timestamp_ms),
            other => return Err(SourceError::fatal(format!("unknown position {other:?}"))),
        };
        position.map_err(to_source_error)
    }

    fn committed(
        &mut self,
        group: &str,
        queues: &[QueueId],
    ) -> Result<Vec<Option<Watermark>>, SourceError> {
        queues
            .iter()
            .map(|queue| self.client.committed(group, *queue).map_err(to_source_error))
            .collect()
    }

    fn commit(&mut self, group: &str, offsets: &[(QueueId, Watermark)]) -> Result<(), SourceError> {
        let commit = |&(queue, watermark)| self.client.commit(group, queue, watermark);
        offsets.iter().try_for_each(commit).map_err(to_source_error)
    }

    fn members(&mut self, group: &str, queue: QueueId) -> Result<Vec<String>, SourceError> {
        match self.client.members(group, queue) {
            Err(error) if is_empty_group(&error) => Ok(Vec::new()),
            members => members.map_err(to_source_error),
        }
    }

    fn reading_groups(&mut self, topic: &str) -> Result<Vec<String>, SourceError> {
        let route = self.client.route(topic).map_err(to_source_error)?;
        let mut groups = HashSet::new();
        for (broker, address) in route.masters() {
            match self.client.invoke(address, request::groups(topic), reply::groups) {
                Ok(found) => groups.extend(found),
                Err(error) if error.code() == Some(response::REQUEST_CODE_NOT_SUPPORTED) => {
                    return Err(SourceError::fatal("a proxy does not list the groups of a topic"));
                }
                Err(error) => {
                    let error = error.context(format_args!("list its groups on {broker}"));
                    return Err(to_source_error(error));
                }
            }
        }
        // For each subscriber, 5.3.3 lists the topic's name instead of the group's.
        if groups.contains(topic) && !self.has_offsets(topic, route.readable())? {
            groups.remove(topic);
        }
        let is_built_in = |group: &str| group == TOOLS_GROUP || group.starts_with("CID_RMQ_SYS_");
        Ok(groups.into_iter().filter(|group| !is_built_in(group)).collect())
    }
}

/// Converts an error. A missing topic or permission is fatal, because it lasts until an operator
/// acts.
fn to_source_error(error: Error) -> SourceError {
    match error.is_denied() || error.code() == Some(response::TOPIC_NOT_EXIST) {
        true => SourceError::fatal(error.to_string()),
        false => error.into(),
    }
}

/// Returns whether a request for the members failed because the group is empty. That case has only
/// the generic error code: a broker explains it in the remark, and a proxy throws a
/// `NullPointerException`.
///
/// The proxy's `NullPointerException` has no text on Java 8, or once the JVM has compiled the code
/// that throws it. A missing remark therefore also means that the group is empty. No other failure
/// of this request lacks a remark: a proxy serves the request from memory, and a broker always
/// sends a remark.
pub(crate) fn is_empty_group(error: &Error) -> bool {
    let text = error.to_string();
    let signs = ["no consumer for this group", "NullPointerException", "getAllClientId"];
    let is_silent = error.code() == Some(response::SYSTEM_ERROR) && text.ends_with(NO_REMARK);
    is_silent || (error.code().is_some() && signs.iter().any(|sign| text.contains(sign)))
}

pub(crate) fn require_durable(queue: QueueId, durability: Durability) -> Result<(), SourceError> {
    Ok(durability.require().map_err(|error| error.context(format_args!("send to {queue}")))?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::reply::Failure;

    #[test]
    fn only_the_errors_of_an_empty_group_count_as_one() {
        for (code, remark, expected) in [
            (1, "no consumer for this group, g", true),
            (1, r#"Cannot invoke "ConsumerGroupInfo.getAllClientId()""#, true),
            (1, NO_REMARK, true),
            (2, NO_REMARK, false),
            (1, "connect to broker-a failed", false),
        ] {
            let error = Error::from(Failure::Refused { code, remark: remark.into() });
            assert_eq!(is_empty_group(&error.context("a request")), expected, "{code} {remark}");
        }
    }
}
