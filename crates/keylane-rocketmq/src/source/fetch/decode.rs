//! Decodes the response to a pull. This runs on the thread that read the response, and does no
//! I/O besides logging.

use std::collections::HashSet;
use std::mem;

use bytes::Bytes;
use keylane_source::{
    EndOffset, Hazard, HeadersBuilder, Message, MessageParts, Offset, Position, ProblemChange,
    ProblemReporter, QueueId,
};

use super::witness::Divergence;
use crate::key::KeyRules;
use crate::wire::code::response;
use crate::wire::message::{self, Stop, Stored};
use crate::wire::reply::{self, Failure};
use crate::wire::{Frame, WireError, properties};
use crate::{Error, KeyFrom, Unreadable};

/// The header that carries the broker's id for a message without `UNIQ_KEY`.
pub(crate) const MESSAGE_ID: &str = keylane_source::origin::BROKER_ID;
/// The header that carries the producer's flag, unless the flag is zero.
pub(crate) const FLAG: &str = "keylane.flag";

/// The header that explains why a body could not be decoded. Such a body is delivered as it is
/// stored.
const UNREADABLE: &str = "keylane.unreadable";

/// Converts the pull responses of one topic into the engine's messages.
#[derive(Debug)]
pub(crate) struct Decoder {
    pub(crate) keys: KeyRules,
    /// The subscribed tags. If this is empty, all tags match.
    pub(crate) tags: HashSet<Bytes>,
    pub(crate) has_sql: bool,
    pub(crate) unreadable: Unreadable,
    /// Receives the messages that cannot be delivered.
    pub(crate) problems: ProblemReporter,
}

/// Returns the reporter for a reader without a consumer, which has only the log.
pub(crate) fn log_problems() -> ProblemReporter {
    ProblemReporter::new(|problem| {
        if let ProblemChange::Occurred(text) = problem.change {
            log::warn!("{text}");
        }
    })
}

/// The decoded response to a pull.
#[derive(Debug)]
pub(crate) enum Pulled {
    /// The broker returned messages. The list is empty if none of them has a subscribed tag.
    Found(Found),
    /// There is no matching message before `position`.
    Nothing { position: Position, end: EndOffset },
    /// An operator reset the group's offset. The broker reports a reset in the response to exactly
    /// one pull.
    Reset { to: Position },
    /// The requested position is outside the queue.
    OutOfRange { begin: Position, end: Position },
    /// The offsets before the requested position hold other messages than this member has read.
    Diverged(Divergence),
}

#[derive(Debug)]
pub(crate) struct Found {
    pub(crate) messages: Vec<Message>,
    pub(crate) position: Position,
    pub(crate) end: EndOffset,
    /// How the next pull treats gaps. `AcceptIfRepeated` means that an unexplained gap starts at
    /// `position`, which must be requested again.
    pub(crate) gaps: Gaps,
    /// The remainder of the response, not yet decompressed. The reader decodes this remainder
    /// first, instead of sending its next pull.
    pub(crate) rest: Option<Box<Frame>>,
    /// The master that stored the last message.
    pub(crate) master: Option<MasterId>,
    /// The position after the whole response, including the undecoded `rest`. Without a `rest`, it
    /// equals `position`.
    pub(crate) reach: Position,
    /// The size of the response's body.
    pub(crate) response_bytes: usize,
    /// Whether a filter selected the messages. If so, the position cannot be derived from the
    /// number of messages.
    pub(crate) is_filtered: bool,
    /// Whether the response shows traffic that is too heavy for a long poll.
    pub(crate) is_heavy: bool,
}

impl Found {
    /// Returns a result without messages, for a filter that matched nothing before `position`.
    fn no_match(position: Position, end: EndOffset, gaps: Gaps) -> Self {
        Self {
            messages: Vec::new(),
            position,
            end,
            gaps,
            rest: None,
            master: None,
            reach: position,
            response_bytes: 0,
            is_filtered: true,
            is_heavy: false,
        }
    }
}

/// Identifies the replica that was the master when a message was stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
#[serde(transparent)]
pub(crate) struct MasterId(u32);

impl MasterId {
    pub(crate) fn of(message: &Stored) -> Self {
        Self(crc32fast::hash(&message.store_host))
    }
}

/// How to treat a *gap*: offsets that the broker skips in the response to an unfiltered pull.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Gaps {
    /// No gap is confirmed in this queue. Stop at a gap, and request its offsets again.
    Unconfirmed,
    /// The previous response had a gap at the requested position. Accept that gap if it recurs.
    AcceptIfRepeated,
    /// A gap was confirmed in this queue. Accept all gaps.
    Accept,
}

/// Returns the offset that an operator reset the group to, if the pull's response reports one.
pub(crate) fn reset_to(frame: &Frame, asked: Position) -> Option<Position> {
    let field = |name| reply::position(frame, name).ok();
    let is_reset = frame.code == response::PULL_OFFSET_MOVED
        && (frame.remark() == "OFFSET_RESET"
            || (field("minOffset")?..=field("maxOffset")?).contains(&asked));
    is_reset.then(|| field("nextBeginOffset"))?
}

impl Decoder {
    pub(crate) fn is_filtered(&self) -> bool {
        self.has_sql || !self.tags.is_empty()
    }

    /// Decodes the response to a pull that started at the position `asked`. `plain_max` limits the
    /// bytes to decompress.
    pub(crate) fn read(
        &self,
        frame: &Frame,
        queue: QueueId,
        asked: Position,
        gaps: Gaps,
        plain_max: usize,
    ) -> Result<Pulled, Error> {
        if let Some(to) = reset_to(frame, asked) {
            return Ok(Pulled::Reset { to });
        }
        match frame.code {
            response::SUCCESS => {
                let found = self.found(frame, queue, asked, gaps, plain_max)?;
                Ok(Pulled::Found(Found { reach: found.reach.max(found.position), ..found }))
            }
            response::PULL_NOT_FOUND | response::PULL_RETRY_IMMEDIATELY => {
                let position = reply::position(frame, "nextBeginOffset")?;
                if position < asked {
                    let error = format!("reading goes back from {asked} to {position}");
                    return Err(WireError::new(error).into());
                }
                Ok(Pulled::Nothing { position, end: end(frame)? })
            }
            response::PULL_OFFSET_MOVED => Ok(Pulled::OutOfRange {
                begin: reply::position(frame, "minOffset")?,
                end: reply::position(frame, "maxOffset")?,
            }),
            _ => Err(Failure::refused(frame).into()),
        }
    }

    /// Converts a response in which the filter has matched nothing into an empty `Found`. Pipelined
    /// pulls can then treat that response like any other.
    pub(crate) fn as_page(&self, pulled: Pulled, asked: Position, gaps: Gaps) -> Pulled {
        match pulled {
            Pulled::Nothing { position, end } if self.is_filtered() && position > asked => {
                Pulled::Found(Found::no_match(position, end, gaps))
            }
            other => other,
        }
    }

    fn found(
        &self,
        frame: &Frame,
        queue: QueueId,
        asked: Position,
        gaps: Gaps,
        plain_max: usize,
    ) -> Result<Found, WireError> {
        let next = reply::position(frame, "nextBeginOffset")?;
        let goes_on = self.unreadable != Unreadable::Stop;
        let message::Decoded { messages: stored, stop } =
            message::decode(frame.body.clone(), plain_max, goes_on);
        if next <= asked || (stored.is_empty() && stop.is_none()) {
            let error = format!("{} messages from {asked} up to {next}", stored.len());
            return Err(WireError::new(error));
        }
        let mut found = Found {
            messages: Vec::with_capacity(stored.len()),
            position: asked,
            end: end(frame)?,
            gaps: if gaps == Gaps::AcceptIfRepeated { Gaps::Unconfirmed } else { gaps },
            rest: None,
            master: stored.last().map(MasterId::of),
            reach: asked,
            response_bytes: frame.body.len(),
            is_filtered: self.is_filtered(),
            is_heavy: false,
        };
        let shared_rule = self.keys.shared_in(queue.topic());
        let mut queue_name = None;
        let mut headers = HeadersBuilder::default();
        for message in stored {
            let offset = checked_offset(&message, queue)?;
            if Position::from(offset) < asked {
                continue; // Already read: a stored batch is returned from its start.
            }
            if Position::from(offset) < found.position {
                let error = format!("offset {offset} behind {}", found.position);
                return Err(WireError::new(error));
            }
            if !self.advance_over_gap(queue, &mut found, offset.into(), gaps, asked) {
                return Ok(found);
            }
            found.position = offset.next();
            let rule = shared_rule
                .unwrap_or_else(|| self.keys.of_retried(queue.topic(), &message.properties));
            let fallback_key = (*rule == KeyFrom::ShardingKeyOrQueue)
                .then(|| &*queue_name.get_or_insert_with(|| queue.to_string().into()));
            let message = self.message(message, queue, offset, rule, fallback_key, &mut headers);
            found.messages.extend(message);
        }
        let nothing_in_front = found.position == asked;
        match stop {
            None => {}
            // If earlier messages were decoded, deliver them first. The next pull then starts at
            // the bad message, and reports the error.
            Some(Stop::Unreadable(error)) if nothing_in_front => {
                return Err(
                    error.inside("stalled at an unreadable message (see the setting `unreadable`)")
                );
            }
            Some(Stop::Damaged(error)) if nothing_in_front => return Err(error),
            Some(Stop::Full(body)) => {
                found.rest = Some(Box::new(Frame { body, ..frame.clone() }));
                found.reach = next;
                return Ok(found);
            }
            Some(_) => return Ok(found),
        }
        if next < found.position {
            let error = format!("messages up to {}, but the next offset is {next}", found.position);
            return Err(WireError::new(error));
        }
        self.advance_over_gap(queue, &mut found, next, gaps, asked);
        Ok(found)
    }

    /// Advances `found` to `to`, across any gap. Returns `false` without advancing if the gap is
    /// unexplained. A gap is accepted if a filter applies, or if the broker has confirmed it.
    fn advance_over_gap(
        &self,
        queue: QueueId,
        found: &mut Found,
        to: Position,
        gaps: Gaps,
        asked: Position,
    ) -> bool {
        let from = found.position;
        if from < to && !self.is_filtered() {
            let asked_again = gaps == Gaps::AcceptIfRepeated && from == asked;
            if !asked_again && found.gaps != Gaps::Accept {
                found.gaps = Gaps::AcceptIfRepeated;
                return false;
            }
            found.gaps = Gaps::Accept;
            let text = format!("{queue}: the broker has no message from {from} up to {to}");
            self.problems.report(
                Hazard::MissingMessages,
                queue.topic(),
                ProblemChange::Occurred(text),
            );
        }
        found.position = to;
        true
    }

    /// Converts a stored message for the engine, or returns `None` to skip it. Tags are checked
    /// again here, because the broker compares only their hashes.
    fn message(
        &self,
        stored: Stored,
        queue: QueueId,
        offset: Offset,
        rule: &KeyFrom,
        fallback_key: Option<&Bytes>,
        headers: &mut HeadersBuilder,
    ) -> Option<Message> {
        headers.clear();
        let mut selection = rule.selection();
        let mut has_id = false;
        let mut tag = None;
        for (name, value) in properties::decode(&stored.properties) {
            // Keep only the first `UNIQ_KEY`, which is the message's own id. For a message sent in
            // a batch, the broker appends the batch's id as a second value, and when the broker
            // copies the message, it keeps only the batch's id.
            if name == properties::UNIQUE_ID.as_bytes() && mem::replace(&mut has_id, true) {
                continue;
            }
            if name == properties::TAGS.as_bytes() {
                tag.get_or_insert(value);
            }
            selection.offer(name, value);
            headers.push(name, Some(value));
        }
        if !self.tags.is_empty() && !tag.is_some_and(|tag| self.tags.contains(tag)) {
            return None;
        }
        if let Some(fault) = &stored.fault
            && self.unreadable == Unreadable::Skip
        {
            let text = format!("{queue}: skipped the unreadable message at {offset}: {fault}");
            let subject = format_args!("unreadable in {}", queue.topic());
            self.problems.report(Hazard::SkippedMessages, subject, ProblemChange::Occurred(text));
            return None;
        }
        let mut push_text = |name: &str, text: String| {
            headers.push(name.as_bytes(), Some(text.as_bytes()));
        };
        if !has_id {
            push_text(MESSAGE_ID, message_id(&stored));
        }
        if let Some(fault) = &stored.fault {
            push_text(UNREADABLE, fault.to_string());
        }
        if stored.flag != 0 {
            push_text(FLAG, stored.flag.to_string());
        }
        let key = selection.key().map(|key| stored.properties.slice_ref(key));
        let key = key.or_else(|| fallback_key.cloned());
        let timestamp_ms = Some(stored.store_timestamp_ms);
        let mut parts = MessageParts::new(key, Some(stored.body), headers.finish(), timestamp_ms);
        parts.broker_redeliveries = u32::try_from(stored.reconsume_times).unwrap_or(0);
        Some(Message::from_parts(queue, offset, parts).detach_if_headers_are_large())
    }
}

/// Returns the message's offset, or an error if the message is not from the requested queue.
fn checked_offset(message: &Stored, queue: QueueId) -> Result<Offset, WireError> {
    let index = i64::from(message.queue_id);
    // A light message queue (LMQ) indexes messages that are stored in other topics.
    let elsewhere =
        queue.topic().as_bytes() != &message.topic[..] || index != i64::from(queue.index());
    if elsewhere && !queue.topic().starts_with("%LMQ%") {
        let topic = String::from_utf8_lossy(&message.topic);
        return Err(WireError::new(format!(
            "a message of {topic}/{index} in the response for {queue}"
        )));
    }
    Offset::from_i64(message.offset)
        .ok_or_else(|| WireError::new(format!("a message at offset {}", message.offset)))
}

fn end(frame: &Frame) -> Result<EndOffset, WireError> {
    Ok(EndOffset::At(reply::position(frame, "maxOffset")?))
}

/// Returns the broker's id for a message: the store host and the commit log offset, in hex.
pub(crate) fn message_id(stored: &Stored) -> String {
    use std::fmt::Write;
    let mut id = String::with_capacity(56);
    for byte in stored.store_host.iter().chain(&stored.commit_log_offset.to_be_bytes()) {
        // Writing to a string cannot fail.
        let _ = write!(id, "{byte:02X}");
    }
    id
}

#[cfg(test)]
mod tests;
