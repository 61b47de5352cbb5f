//! The handover's blocking requests. They use the source's routes and connections.

use std::collections::HashSet;

use keylane_source::{Message, Position, QueueId, SourceError, Watermark};

use crate::client::{PRODUCER_GROUP, Transfers, now_ms};
use crate::filter::Filter;
use crate::key::KeyRules;
use crate::source::fetch::decode::{Decoder, Gaps, Pulled, log_problems};
use crate::topics::{TOOLS_GROUP, is_empty_group, require_durable};
use crate::wire::{reply, request};
use crate::{Client, Error, Outgoing, Unreadable};

const PULL_BYTES: usize = 4 << 20;

/// The result of a pull.
pub(super) struct Page {
    pub(super) messages: Vec<Message>,
    /// The next offset to read. It equals the requested offset if that offset is at or past the
    /// queue's end.
    pub(super) next: u64,
}

/// The requests that the handover makes. An error is fatal if it lasts until an operator acts.
pub(super) trait Requests: Send + Sync {
    /// Returns the value of a slot, or 0 if the slot is unused.
    fn read_slot(&self, slot: QueueId) -> Result<u64, SourceError>;

    fn write_slot(&self, slot: QueueId, value: u64) -> Result<(), SourceError>;

    /// Returns the first queue of a consumed topic, once the source has its route.
    fn first_queue(&self, topic: &str) -> Option<QueueId>;

    /// Returns the client ids of the group's members, as this queue's broker lists them.
    fn members(&self, queue: QueueId) -> Result<Vec<String>, SourceError>;

    fn end(&self, queue: QueueId) -> Result<u64, SourceError>;

    /// Reads messages, with `most` as the limit on their number. `tags` is a tag expression.
    fn pull(&self, queue: QueueId, from: u64, tags: &str, most: usize)
    -> Result<Page, SourceError>;

    /// Stores the messages in order, and returns their offsets.
    fn append(&self, queue: QueueId, messages: &[Outgoing]) -> Result<Vec<u64>, SourceError>;
}

pub(super) struct Brokers {
    client: Client,
    group: String,
    transfers: Transfers,
}

impl Brokers {
    pub(super) fn new(client: Client, group: String) -> Self {
        Self { client, group, transfers: Transfers::default() }
    }

    fn send(&self, queue: QueueId, message: &Outgoing) -> Result<u64, SourceError> {
        let request = request::send(PRODUCER_GROUP, queue.into(), message, None, now_ms());
        let invoke = |request| self.client.at_queue(queue, request, reply::sent);
        let sent = self.transfers.send(queue.topic(), request, invoke).map_err(classify)?;
        require_durable(queue, sent.durability).map(|()| sent.offset.get())
    }
}

impl Requests for Brokers {
    fn read_slot(&self, slot: QueueId) -> Result<u64, SourceError> {
        Ok(self.client.committed(&self.group, slot)?.map_or(0, Watermark::get))
    }

    fn write_slot(&self, slot: QueueId, value: u64) -> Result<(), SourceError> {
        Ok(self.client.commit(&self.group, slot, position(value)?.into())?)
    }

    fn first_queue(&self, topic: &str) -> Option<QueueId> {
        self.client.cached_route(topic)?.readable().first().copied()
    }

    fn members(&self, queue: QueueId) -> Result<Vec<String>, SourceError> {
        match self.client.members(&self.group, queue) {
            Err(error) if is_empty_group(&error) => Ok(Vec::new()),
            members => members.map_err(classify),
        }
    }

    fn end(&self, queue: QueueId) -> Result<u64, SourceError> {
        self.client.max_offset(queue).map(Position::get).map_err(classify)
    }

    fn pull(
        &self,
        queue: QueueId,
        from: u64,
        tags: &str,
        most: usize,
    ) -> Result<Page, SourceError> {
        let filter = Filter::Expression(tags.to_owned()).subscription(queue.topic(), 0);
        let from = position(from)?;
        // Do not pull as the member's group: this pull could consume the only report of an offset
        // reset.
        let request = request::pull(request::Pull {
            group: TOOLS_GROUP,
            queue,
            from,
            messages_max: most,
            bytes_max: PULL_BYTES,
            hold_ms: 0,
            inline: Some(&filter),
        });
        let frame = self.client.at_queue(queue, request, |it| Ok(it.clone())).map_err(classify)?;
        let decoder = Decoder {
            problems: log_problems(),
            keys: KeyRules::default(),
            tags: HashSet::from_iter(filter.tags_set.into_iter().map(Into::into)),
            has_sql: false,
            unreadable: Unreadable::AsStored,
        };
        let pulled = decoder.read(&frame, queue, from, Gaps::Accept, PULL_BYTES);
        let (messages, next) = match pulled
            .map_err(|it| it.context(format_args!("read {queue}")))?
        {
            Pulled::Found(found) => (found.messages, found.position),
            Pulled::Nothing { position, .. } => (Vec::new(), position),
            Pulled::OutOfRange { begin, .. } => (Vec::new(), begin.max(from)),
            Pulled::Diverged(_) => unreachable!("the decoder checks no witness"),
            Pulled::Reset { .. } => {
                return Err(SourceError::retryable(format!("{TOOLS_GROUP} was reset in {queue}")));
            }
        };
        Ok(Page { messages, next: next.get() })
    }

    fn append(&self, queue: QueueId, messages: &[Outgoing]) -> Result<Vec<u64>, SourceError> {
        if messages.len() > 1 {
            match self.client.send_batch_with_receipt(queue, messages) {
                Ok(receipt) => {
                    require_durable(queue, receipt.durability)?;
                    return Ok((receipt.sent.offset.get()..).take(messages.len()).collect());
                }
                // If the broker refuses the batch, it may still accept the messages one by one.
                Err(error) if error.code().is_some() => {}
                Err(error) => return Err(error.into()),
            }
        }
        messages.iter().map(|message| self.send(queue, message)).collect()
    }
}

fn position(number: u64) -> Result<Position, SourceError> {
    Position::new(number).ok_or_else(|| SourceError::retryable(format!("{number} is no offset")))
}

fn classify(error: Error) -> SourceError {
    if error.is_denied() { SourceError::fatal(error.to_string()) } else { error.into() }
}
