//! Reads the state topic backwards from its end, as far as a new owner needs.
//!
//! The engine repeats each commit twice a minute, so a queue's last record is near the end. Nothing is
//! read while no queue changes its owner.

use std::ops::Range;
use std::time::{Duration, Instant};

use keylane_source::{Message, Position, QueueId, SeekTo, SourceError, TopicClient};

use super::ledger::{Ledger, Records, Token};
use super::record::Record;
use super::writer::Writer;

/// How long a new owner waits for the topic before it repeats the queue's messages.
pub(super) const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// A search for a record that was never written ends after this many messages or bytes.
const REACH: (u64, usize) = (20_000, 32 << 20);
/// The same for a queue without a token. Its record is not trusted, and only numbers the next owner.
const REACH_WITHOUT_TOKEN: u64 = 1_024;
/// As many messages as a broker returns for one pull, by default.
const STEP: u64 = 32;
/// A broker makes a message readable shortly after it has stored it.
const POLL: Duration = Duration::from_millis(10);

/// The end of the topic at one moment.
pub(super) struct Tail {
    queue: QueueId,
    group: String,
    ledger: Ledger,
    /// The earlier offsets that may have valid records.
    unread: Range<u64>,
    end: u64,
    bytes: usize,
    /// One for all queues, so that they do not each wait for a slow broker.
    deadline: Instant,
}

pub(super) fn bounds(
    client: &mut dyn TopicClient,
    queue: QueueId,
) -> Result<Range<Position>, SourceError> {
    Ok(client.locate(queue, SeekTo::Earliest)?..client.locate(queue, SeekTo::Latest)?)
}

impl Tail {
    /// Writes a marker and finds it, so the tail has every record that was stored before this call.
    pub(super) fn open(
        client: &mut dyn TopicClient,
        writer: &Writer,
        group: &str,
    ) -> Result<Self, SourceError> {
        let deadline = Instant::now() + READ_TIMEOUT;
        let queue = writer.queue(deadline)?;
        let stored = bounds(client, queue)?;
        let marker = writer.store(&Record::Marker {}, deadline)?;
        let mut tail = Self {
            queue,
            group: group.to_owned(),
            ledger: Ledger::default(),
            unread: 0..0,
            end: stored.end.get(),
            bytes: 0,
            deadline,
        };
        let mut rest = stored.end.get()..u64::MAX;
        while !tail.read(client, &mut rest)?.iter().any(|(_, id)| *id == marker) {}
        tail.unread = stored.start.get()..rest.start;
        Ok(tail)
    }

    /// The records of a queue whose slot has this token.
    pub(super) fn find(
        &mut self,
        client: &mut dyn TopicClient,
        queue: &str,
        slot: Token,
    ) -> Result<Option<Records>, SourceError> {
        let reach = if slot == Token::NONE { REACH_WITHOUT_TOKEN } else { REACH.0 };
        while !self.unread.is_empty()
            && self.end.saturating_sub(self.unread.end) < reach
            && self.bytes < REACH.1
            && !self.ledger.has_enough(queue, slot)
        {
            let start = self.unread.end.saturating_sub(STEP).max(self.unread.start);
            let (mut rest, mut records) = (start..self.unread.end, Vec::new());
            while !rest.is_empty() {
                records.extend(self.read(client, &mut rest)?);
            }
            self.unread.end = start;
            for (record, _) in records.into_iter().rev() {
                match record {
                    Record::Queue(record) => self.ledger.add_earlier(record),
                    Record::Marker {} => {}
                    Record::Outsider {} => {
                        self.unread = 0..0;
                        break;
                    }
                }
            }
        }
        Ok(self.ledger.get(queue, slot))
    }

    /// Returns the first records of a range with their ids, and removes their offsets from it.
    fn read(
        &mut self,
        client: &mut dyn TopicClient,
        rest: &mut Range<u64>,
    ) -> Result<Vec<(Record, String)>, SourceError> {
        let from = Position::new(rest.start).expect("it is at most an offset of the broker");
        if Instant::now() >= self.deadline {
            return Err(SourceError::retryable(format!("timed out at offset {from}")));
        }
        let fetch = client.follow(self.queue, from, Duration::ZERO)?;
        if fetch.position < from {
            return Err(SourceError::retryable("it was recreated or truncated"));
        }
        if fetch.position == from {
            std::thread::sleep(POLL);
        }
        let wanted = fetch.messages.iter().filter(|it| rest.contains(&it.offset().get()));
        self.bytes += wanted.clone().map(Message::size).sum::<usize>();
        let records = wanted.filter_map(|it| Record::decode(it, &self.group)).collect();
        rest.start = fetch.position.get();
        Ok(records)
    }
}
